"""Where backups are stored.

``base.py`` has the ``Vault`` interface, and ``borg.py`` implements it on a Borg repository. ``points/`` builds recovery
points from a vault's archives, and ``copies/`` keeps locked copies of them in S3. Commands start at ``site.py``.
"""
