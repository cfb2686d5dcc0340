"""Downloading the database programs that this machine does not have, in the version of the source, and without root.

- ``catalog.py`` says which packages make up a version.
- ``consent.py`` has the user's answer, without which nothing is downloaded.
- ``store.py`` keeps the installations, which a process of its own creates with ``unpack.py``.
"""
