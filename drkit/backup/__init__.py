"""Making backups, and all that keeps them usable: verification, retention, locked copies and the recovery key.

Start at ``run.py`` and ``create_point.py``. ``docs/design/architecture.md`` follows a backup through the other files.
"""
