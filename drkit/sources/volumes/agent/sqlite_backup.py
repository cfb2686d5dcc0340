"""Giving Borg a consistent snapshot in the place of each SQLite database, and leaving out the database's logs.

The item keeps the name, owner, mode and times of the live file. A database that cannot be copied is stored as it is,
together with its logs. Then ``changes.py`` judges it like any other store.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from drkit.sources.volumes.agent.controller import Controller
from drkit.sources.volumes.agent.scan import read_head
from drkit.sources.volumes.agent.sqlite_files import LOG_SUFFIXES
from drkit.sources.volumes.agent.sqlite_snapshot import LiveDatabase, NoCopy, has_hot_journal
from drkit.vault.borg_internals.creating import FoundFile

_EXCLUDED_STATUS = "x"


class SqliteBackup:
    """The databases of one run of Borg.

    Attributes:
        copied: the databases that were stored in a consistent state.
        not_copied: the reason for each of the others.
        without_logs: those of the others that had no log, and so are consistent unless they have changed.
    """

    def __init__(self, databases: Sequence[str], scratch: Path, controller: Controller) -> None:
        self.copied: set[str] = set()
        self.not_copied: dict[str, str] = {}
        self.without_logs: set[str] = set()

        self._databases = set(databases)
        self._logs = logs_of(databases)
        self._scratch = scratch
        self._controller = controller

        self.paths = self._databases | self._logs
        """The files for which Borg has to call ``store``."""

    def store(self, file: FoundFile) -> str | None:
        """Store a database, or pass over a log. Return Borg's status letter."""
        if file.path in self._logs:
            return _EXCLUDED_STATUS

        # A commit to the write-ahead log does not change the database's file, so Borg's cache would not notice it.
        has_wal = bool(read_head(f"{file.name}-wal", 1, file.directory))
        needs_log = has_wal or has_hot_journal(file.name, file.directory)

        with ExitStack() as copies:
            status = file.store(lambda handle: self._open_copy(file, handle, copies), use_cache=not needs_log)

        # Borg reads the content under the first name only, and the logs may be beside another one.
        if file.has_other_names:
            self.not_copied[file.path] = "it has hard links"

        if file.path not in self.not_copied:
            self.copied.add(file.path)
            return status

        stored_logs = [suffix for suffix in LOG_SUFFIXES if file.store_neighbor(suffix)]
        if not stored_logs:
            self.without_logs.add(file.path)
        return status

    def _open_copy(self, file: FoundFile, handle: int, copies: ExitStack) -> int:
        """Return the open file that Borg is to read: a snapshot, or else the database itself."""
        if file.has_other_names:
            return handle

        database = LiveDatabase(
            handle, directory=file.directory, name=file.name, scratch=self._scratch, controller=self._controller
        )
        try:
            return copies.enter_context(database.copy())
        except NoCopy as error:
            self.not_copied[file.path] = str(error)
            return handle


def logs_of(databases: Sequence[str]) -> set[str]:
    """Return the paths that the logs of these databases have if they exist."""
    return {database + suffix for database in databases for suffix in LOG_SUFFIXES}.difference(databases)
