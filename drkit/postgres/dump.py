"""Stream a database with pg_dump, and take its fingerprint in the same snapshot."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from drkit.common import process
from drkit.common.errors import SourceFailed, StartAgain
from drkit.postgres import fingerprints, system_catalog
from drkit.postgres.sql_session import LOCK_NOT_AVAILABLE, UNDEFINED_TABLE, StatementFailed

if TYPE_CHECKING:
    from drkit.postgres.database_access import DumpProcess, DumpSource
    from drkit.postgres.sql_session import ManagedSession


_LOCK_SECONDS = 10
_LOCK_BATCH_SIZE = 500


class TablesBusy(StartAgain):
    """Another session locked or changed a table while the dump started. Retry with a new snapshot."""


@dataclass(frozen=True)
class DumpFacts:
    """The metadata of a dump, as stored in the descriptor."""

    proof: fingerprints.Fingerprint
    versions: dict[str, Any]
    roles: list[str]
    encoding: str
    disk_bytes: int
    properties: system_catalog.Properties
    session: dict[str, str]
    """The session settings that affect the dump's text."""
    clock_offset_seconds: float
    server_identity: str


@dataclass
class DatabaseDump:
    """A running dump, created by ``start_dump``. The caller must ``close`` it."""

    access: DumpSource
    server: system_catalog.ServerFacts
    content: bool
    _session: ManagedSession
    _settings: dict[str, str]
    _producer: DumpProcess | None = None
    _cleanup: ExitStack = field(default_factory=ExitStack)
    _counter: threading.Thread | None = None
    _fingerprint: fingerprints.Fingerprint = field(default_factory=dict)
    _roles: list[str] = field(default_factory=list)
    _properties: system_catalog.Properties = field(default_factory=dict)
    _count_error: Exception | None = None

    def fileno(self) -> int:
        assert self._producer is not None  # noqa: S101 - set by _begin()
        return self._producer.fileno()

    def finish(self) -> None:
        """Wait for pg_dump and the row counts. Raises ``SourceFailed`` if either failed."""
        assert self._producer is not None  # noqa: S101 - set by _begin()
        try:
            self._producer.finish()
        except SourceFailed as error:
            # A failed count aborts the transaction, and with it the snapshot: then the count has the real cause.
            if self._count_error is None or "SET TRANSACTION SNAPSHOT" not in error.message:
                raise self._classify_error(error) from None
        assert self._counter is not None  # noqa: S101 - set by _begin()
        self._counter.join()
        if self._count_error is not None:
            raise SourceFailed(
                f"{self.access.display_name}: counting rows failed: {self._count_error}"
            ) from self._count_error

    def facts(self) -> DumpFacts:
        """Return the metadata for the descriptor. Valid after ``finish``."""
        return DumpFacts(
            proof=self._fingerprint,
            versions={"postgresql": self.server.version, "extensions": self.server.extensions},
            roles=self._roles,
            encoding=self.server.encoding,
            disk_bytes=self.server.disk_bytes,
            properties=self._properties,
            session=self._settings,
            clock_offset_seconds=self.server.clock_offset_seconds,
            server_identity=self.server.identity or self.access.address,
        )

    def abort(self) -> None:
        """Make the dump fail now, for a server that disappeared silently. Thread-safe."""
        self._session.cancel()
        if self._producer is not None:
            self._producer.abort()

    def close(self) -> None:
        self._cleanup.close()
        self._session.cancel()
        if self._counter is not None:
            self._counter.join()
        self._session.close()

    def _begin(self) -> None:
        """Export a snapshot, lock all tables, and start pg_dump and the row counts."""
        if system_catalog.is_replay_paused(self._session):
            raise SourceFailed(
                f"{self.access.display_name}: WAL replay is paused on this standby, so the backup would be stale",
                "resume replay (select pg_wal_replay_resume()), or back up the primary",
            )
        self._session.execute("begin isolation level repeatable read, read only")
        row = self._session.execute("select pg_catalog.pg_export_snapshot()").fetchone()
        assert row is not None  # noqa: S101 - a function call has one row
        self._fingerprint = fingerprints.read_sequences(self._session)
        self._roles = system_catalog.list_required_roles(self._session)
        self._properties = system_catalog.read_properties(self._session)
        self._lock_tables(system_catalog.list_tables(self._session))
        if rewritten := system_catalog.list_rewritten_tables(self._session):
            raise TablesBusy(
                f"{self.access.display_name}: tables were truncated or rewritten "
                f"as the dump started: {', '.join(rewritten)}"
            )
        arguments = [f"--snapshot={row[0]}", f"--lock-wait-timeout={_LOCK_SECONDS * 1000}", "--no-password"]
        # Otherwise the database's own settings choose both.
        arguments += [f"--role={system_catalog.current_role(self._session)}", f"--encoding={self.server.encoding}"]
        try:
            self._producer = self._cleanup.enter_context(self.access.dump(self.server.major, arguments))
        except SourceFailed as error:
            raise self._classify_error(error) from None
        self._counter = threading.Thread(target=self._count, name=f"count {self.access.display_name}", daemon=True)
        self._counter.start()

    def _lock_tables(self, names: list[str]) -> None:
        """Take ACCESS SHARE locks like pg_dump, so that a DROP waits until the rows are counted."""
        self._session.execute(f"set local lock_timeout = '{_LOCK_SECONDS}s'")
        for offset in range(0, len(names), _LOCK_BATCH_SIZE):
            batch = ", ".join(f"only {name}" for name in names[offset : offset + _LOCK_BATCH_SIZE])
            self._session.execute(f"lock table {batch} in access share mode")
        self._session.execute("set local lock_timeout = 0")

    def _count(self) -> None:
        try:
            self._fingerprint = {
                **self._fingerprint,
                **fingerprints.take_fingerprint(self._session, content=self.content),
            }
        except Exception as error:  # noqa: BLE001 - re-raised by finish()
            self._count_error = error

    def _classify_error(self, error: SourceFailed) -> SourceFailed:
        if "LOCK TABLE" in error.message and "timeout" in error.message:
            return TablesBusy(f"{self.access.display_name}: tables stayed locked by other sessions\n{error.message}")
        return error


def start_dump(access: DumpSource, *, content: bool) -> DatabaseDump:
    """Start dumping a database.

    Args:
        content: include a checksum of each table in the fingerprint.

    Raises:
        TablesBusy: concurrent DDL interfered; a retry may succeed.
        SourceFailed: the database cannot be reached or dumped.
        PreflightFailed: no compatible pg_dump is installed.
    """
    session = access.connect()
    dump: DatabaseDump | None = None
    try:
        settings = system_catalog.read_output_settings(session)
        fingerprints.prepare_session(session)
        server = system_catalog.read_server_facts(session, time.time())
        dump = DatabaseDump(access, server, content, session, settings)
        dump._begin()  # noqa: SLF001 - this function is its constructor
    except BaseException as error:
        if dump is not None:
            dump.close()
        else:
            session.close()
        if isinstance(error, StatementFailed):
            busy = error.sqlstate in (LOCK_NOT_AVAILABLE, UNDEFINED_TABLE)
            raise (TablesBusy if busy else SourceFailed)(
                f"{access.display_name}: {process.tail(str(error))}"
            ) from error
        raise
    return dump
