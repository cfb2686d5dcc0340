"""Giving Borg a consistent snapshot in the place of each SQLite database, and leaving out the database's logs.

The item keeps the name, owner, mode and times of the live file. A database that cannot be copied is stored as it is,
together with its logs. Then ``changes.py`` judges it like any other store.

The databases that are in use are copied before Borg reads the first file, so that each row finds the file it refers to.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from posixpath import basename, dirname
from typing import NamedTuple

from drkit.sources.volumes.agent.controller import Controller
from drkit.sources.volumes.agent.scan import IN_USE_NANOSECONDS, open_regular, read_head, status_of
from drkit.sources.volumes.agent.sqlite_files import LOG_SUFFIXES
from drkit.sources.volumes.agent.sqlite_snapshot import LiveDatabase, NoCopy, has_hot_journal
from drkit.vault.borg_internals.creating import FoundFile

_EXCLUDED_STATUS = "x"
_MAX_EARLY_SNAPSHOTS = 100
"""Each one keeps a file open."""


class _Snapshot(NamedTuple):
    """An open copy of a database. ``directory`` and ``database`` are the statuses of what it was made from."""

    handle: int
    directory: os.stat_result
    database: os.stat_result


class SqliteBackup:
    """The databases of one run of Borg.

    Attributes:
        copied: the databases that were stored in a consistent state.
        copied_late: those of them that Borg had to reach first, because they seemed idle.
        not_copied: the reason for each of the others.
        without_logs: those of the others that had no log, and so are consistent unless they have changed.
    """

    def __init__(self, databases: Sequence[str], scratch: Path, controller: Controller) -> None:
        self.copied: set[str] = set()
        self.not_copied: dict[str, str] = {}
        self.without_logs: set[str] = set()

        self._databases = databases
        self._snapshots: dict[str, _Snapshot] = {}
        self._logs = logs_of(databases)
        self._scratch = scratch
        self._controller = controller

        self.paths = {*databases, *self._logs}
        """The files for which Borg has to call ``store``."""

    @property
    def copied_late(self) -> set[str]:
        return self.copied - self._snapshots.keys()

    @contextmanager
    def snapshots_first(self) -> Iterator[None]:
        """Copy the databases that are in use, and keep the copies during the block. ``store`` retries any failure."""
        with ExitStack() as copies:
            for path in list(filter(_is_in_use, self._databases))[:_MAX_EARLY_SNAPSHOTS]:
                with suppress(OSError, NoCopy):
                    self._snapshots[path] = self._take_snapshot(path, copies)

            yield

    def _take_snapshot(self, path: str, copies: ExitStack) -> _Snapshot:
        name = basename(path)

        with ExitStack() as stack:
            directory = os.open(dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, directory)
            handle = stack.enter_context(open_regular(name, directory))

            copy = copies.enter_context(self._live_database(handle, directory, name).copy())
            return _Snapshot(copy, directory=os.fstat(directory), database=os.fstat(handle))

    def _live_database(self, handle: int, directory: int, name: str) -> LiveDatabase:
        return LiveDatabase(handle, directory=directory, name=name, scratch=self._scratch, controller=self._controller)

    def store(self, file: FoundFile) -> str | None:
        """Store a database, or pass over a log. Return Borg's status letter."""
        if file.path in self._logs:
            return _EXCLUDED_STATUS

        # A commit to the write-ahead log does not change the database's file, so Borg's cache would not notice it.
        has_wal = bool(read_head(f"{file.name}-wal", 1, file.directory))
        needs_log = has_wal or has_hot_journal(file.name, file.directory)
        use_cache = not needs_log and file.path not in self._snapshots  # the file may be newer than its snapshot

        with ExitStack() as copies:
            status = file.store(lambda handle: self._open_copy(file, handle, copies), use_cache=use_cache)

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

        # The snapshot was opened by its path, in which the application could have put a symlink.
        if snapshot := self._snapshots.get(file.path):
            is_same_directory = os.path.samestat(snapshot.directory, os.fstat(file.directory))
            if is_same_directory and os.path.samestat(snapshot.database, os.fstat(handle)):
                return snapshot.handle
            del self._snapshots[file.path]

        try:
            return copies.enter_context(self._live_database(handle, file.directory, file.name).copy())
        except NoCopy as error:
            self.not_copied[file.path] = str(error)
            return handle


def _is_in_use(database: str) -> bool:
    """Return whether a database or one of its logs was written in the last minutes."""
    statuses = filter(None, map(status_of, [database, *logs_of([database])]))
    return any(time.time_ns() - status.st_ctime_ns < IN_USE_NANOSECONDS for status in statuses)


def logs_of(databases: Sequence[str]) -> set[str]:
    """Return the paths that the logs of these databases have if they exist."""
    return {database + suffix for database in databases for suffix in LOG_SUFFIXES}.difference(databases)
