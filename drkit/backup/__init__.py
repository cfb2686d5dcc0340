"""Backup: store sources in vaults, and seal them as a recovery point.

Start at ``run.py`` and ``create_point.py``. ``docs/design/architecture.md`` follows a backup through the other files.
"""
