"""Stream a database with pg_dump, and take its fingerprint from that stream.

The system catalog, read in the dump's snapshot, is an independent list of the tables and sequences that the stream
must contain.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from drkit.cluster.sql.redaction import public_messages
from drkit.cluster.sql.session import (
    DEADLOCK,
    LOCK_NOT_AVAILABLE,
    SERIALIZATION_FAILURE,
    UNDEFINED_SCHEMA,
    UNDEFINED_TABLE,
    ManagedSession,
    RowTotals,
    StatementFailed,
)
from drkit.common import process
from drkit.common.errors import SourceFailed, SourceInterrupted
from drkit.common.streams import background_stream, widen_pipe
from drkit.common.text_format import join_truncated
from drkit.sources.postgres import dump_format, extensions, fingerprints, system_catalog
from drkit.sources.postgres.client.database_access import DumpProcess, DumpSource, LocalDumpProcess
from drkit.sources.postgres.client.programs import describe_outdated_dump, major_version
from drkit.sources.postgres.database_settings import describe_unreadable_settings
from drkit.sources.postgres.details import DumpDetails, DumpVersions, Fingerprint, SequenceState, TableFingerprint
from drkit.sources.postgres.dump_format import DumpReader, InvalidDump, Toc, UnsupportedDump
from drkit.sources.postgres.dump_locks import can_lock_schemas, has_room_for_locks, list_replaced_names, lock_names
from drkit.sources.postgres.fingerprints import fingerprint_generated_columns, fingerprint_views
from drkit.sources.postgres.load.schema_privileges import read_schemas
from drkit.sources.postgres.source_settings import read_source_settings

_BLOCK = 256 * 1024
_GATHER_BYTES = 60_000
_GATHER_SECONDS = 0.003
_BUSY_STATES = (LOCK_NOT_AVAILABLE, UNDEFINED_TABLE, UNDEFINED_SCHEMA, SERIALIZATION_FAILURE, DEADLOCK)
_SETVAL = re.compile(rb", (-?\d+), (true|false)\);\s*$")

_HINTS = {
    "row-level security": "back up as a superuser, or run: ALTER ROLE … BYPASSRLS",
    "permission denied for large object": "back up as a superuser, or as the owner of all large objects",
    "permission denied": "back up as the owner or a superuser, or run: GRANT pg_read_all_data TO …",
    "may lack SELECT privilege": "back up as the owner or a superuser, or run: GRANT pg_read_all_data TO …",
    "out of shared memory": "a dump locks every table: raise max_locks_per_transaction and restart the server",
    "too many connections": "a dump needs two connections, or four with staging: raise the connection limit",
    "conflict with recovery": "set hot_standby_feedback = on and raise max_standby_streaming_delay on the standby",
    "invalid byte sequence": "rename the objects whose names are not valid in UTF-8",
}
"""The next step for each cause of a failed dump. The first match applies."""

LOCK_SECONDS = 10
_EXPORT_SNAPSHOT = """select pg_export_snapshot(), clock_timestamp()::text,
       txid_snapshot_xmin(txid_current_snapshot()), pg_is_in_recovery()"""


class TablesBusy(SourceInterrupted):
    """Another session locked or changed a table while the dump started. Retry with a new snapshot."""


class DatabaseDump:
    """A running dump, created by ``start_dump``. The caller must ``close`` it."""

    def __init__(self, access: DumpSource, session: ManagedSession, cleanup: ExitStack, *, checksums: bool) -> None:
        self.access = access
        self._session = session
        self._cleanup = cleanup
        self._checksums = checksums
        self._fingerprint = Fingerprint()
        self._warnings: list[str] = []
        # The owner of a database can lock its catalogs too.
        timeouts = f"set statement_timeout = 0; set lock_timeout = '{LOCK_SECONDS}s'"
        session.execute(timeouts)
        self._output_settings = system_catalog.read_output_settings(session)
        fingerprints.prepare_session(session)
        session.execute(timeouts)
        self.server = system_catalog.read_server_facts(session, time.time())
        self._client_version = self.server.version
        self._is_privileged = can_lock_schemas(session)
        self._locks_all = has_room_for_locks(session)
        snapshot = self._take_snapshot()
        self._tables = system_catalog.list_tables(session)
        self._sequences = system_catalog.list_sequences(session)
        self._roles = system_catalog.list_required_roles(session)
        self._owners = system_catalog.list_owners(session)
        self._schemas = read_schemas(session)
        self._properties = system_catalog.read_properties(session)
        self._settings = read_source_settings(session)
        self._extensions = extensions.read_extension_facts(session)
        if undumped := system_catalog.list_undumped_objects(session):
            self._warnings.append(f"pg_dump leaves out {join_truncated(undumped, 10)}; recreate them after a restore")
        if unreadable := describe_unreadable_settings(session):
            names = join_truncated(unreadable, 10)
            self._warnings.append(f"these settings are too long or not valid text, and were left out: {names}")
        self._producer = self._start_pg_dump(snapshot)
        # The program's pipe is closed when it is stopped, while the thread may still be reading.
        incoming = os.dup(self._producer.fileno())
        stop_producer = cleanup.pop_all().close
        self._stream = cleanup.enter_context(
            background_stream(partial(self._inspect, incoming), stop_producer, self._finish_producer)
        )

    def fileno(self) -> int:
        return self._stream.fileno()

    def finish(self) -> None:
        """Wait for pg_dump and complete the fingerprint. Raises ``SourceFailed`` if either fails."""
        self._stream.finish()
        try:
            from_stream = self._stream.details()
            rows = (
                Fingerprint(**from_stream)
                if from_stream
                else fingerprints.take_fingerprint(self._session, checksums=True)
            )
            self._fingerprint = rows.replace(
                large_objects=fingerprints.count_large_objects(self._session),
                materialized_views=fingerprint_views(self._session, can_switch_role=self._is_privileged),
                generated_columns=fingerprint_generated_columns(self._session, can_switch_role=self._is_privileged),
            )
            self._session.execute("rollback")
        except StatementFailed as error:
            raise SourceFailed(f"{self.access.display_name}: taking the fingerprint failed: {error}") from error

    def details(self) -> dict[str, Any]:
        """Return the metadata for the descriptor. Valid after ``finish``."""
        server = self.server
        warnings = list(self._warnings)
        if unlogged := [table.name for table in self._tables if table.unlogged_on_standby]:
            warnings.append(f"a standby has no rows of unlogged tables; these will be empty: {', '.join(unlogged)}")
        if (client := major_version(self._client_version)) != server.major:
            warnings.append(
                f"PostgreSQL {server.major} was dumped with pg_dump {client}, so a restore needs pg_restore {client};"
                f" install the matching programs (Debian: postgresql-client-{server.major})"
            )
        if outdated := describe_outdated_dump(self._client_version, server.version):
            warnings.append(outdated)
        return DumpDetails(
            fingerprint=self._fingerprint,
            versions=DumpVersions(
                postgresql=server.version, pg_dump=self._client_version, extensions=server.extensions
            ),
            extensions=self._extensions,
            schemas=self._schemas,
            roles=self._roles,
            owners=self._owners,
            encoding=server.encoding,
            disk_bytes=server.disk_bytes,
            properties=self._properties,
            session=self._output_settings,
            settings=self._settings,
            warnings=[f"{self.access.display_name}: {warning}" for warning in warnings],
            clock_offset_seconds=round(server.clock_offset_seconds),  # a signature must not depend on float formatting
            server_identity=server.identity or self.access.address,
            snapshot=self._snapshot,
            dump_format=self.access.dump_format,
        ).document()

    def abort(self) -> None:
        """Make the dump fail now, for a server that disappeared silently. Thread-safe."""
        self._producer.abort()
        self._session.cancel()

    def close(self) -> None:
        self._cleanup.close()

    def _take_snapshot(self) -> str:
        """Export a snapshot, and lock its names to their objects."""
        session = self._session
        label = self.access.display_name
        if system_catalog.is_replay_paused(session):
            raise SourceFailed(
                f"{label}: WAL replay is paused on this standby, so the backup would be stale",
                "resume replay (select pg_wal_replay_resume()), or back up the primary",
            )
        session.execute(f"begin isolation level repeatable read, read {'write' if self._is_privileged else 'only'}")
        ((snapshot, taken, xmin, is_standby),) = session.execute(_EXPORT_SNAPSHOT)
        self._snapshot = {} if is_standby else {"time": str(taken), "xmin": int(xmin)}
        self._require_unchanged(lock_names(session, schemas=self._is_privileged, everything=self._locks_all))
        return str(snapshot)

    def _require_unchanged(self, replaced: list[str]) -> None:
        label = self.access.display_name
        if replaced:
            raise TablesBusy(f"{label}: relations were replaced as the dump started: {', '.join(replaced)}")
        if rewritten := system_catalog.list_rewritten_tables(self._session):
            raise TablesBusy(f"{label}: tables were truncated or rewritten as the dump started: {', '.join(rewritten)}")

    def _start_pg_dump(self, snapshot: str) -> DumpProcess:
        arguments = [f"--snapshot={snapshot}", f"--lock-wait-timeout={LOCK_SECONDS * 1000}", "--no-password"]
        # Otherwise the database's own settings choose both.
        arguments += [f"--role={system_catalog.current_role(self._session)}", f"--encoding={self.server.encoding}"]
        # Hashes and collations can send a row to another partition on the target.
        arguments.append("--load-via-partition-root")
        if not self._locks_all:
            arguments.append("--jobs=1")  # each further job would lock the tables again
        try:
            return self._cleanup.enter_context(self.access.dump(self.server.major, arguments))
        except SourceFailed as error:
            raise self._classify_error(error) from None

    def _finish_producer(self) -> None:
        try:
            self._producer.finish()
        except SourceFailed as error:
            raise self._classify_error(error) from None

    def _inspect(self, incoming: int, write: Callable[[bytes], None]) -> dict[str, Any]:
        """Forward the dump and return its tables and sequences, or nothing for an unknown format."""
        blocks = _forward_blocks(incoming, write)
        directory = self._producer.directory if isinstance(self._producer, LocalDumpProcess) else None
        try:
            reader = DumpReader(blocks if directory is None else dump_format.file_blocks(directory / "toc.dat"))
            toc = reader.read_toc()
            self._client_version = toc.client_version
            if not self._locks_all:  # by now, pg_dump has locked the tables
                self._require_unchanged(list_replaced_names(self._session))
            return {"tables": self._count_rows(toc, reader, directory), "sequences": self._read_sequences(toc)}
        except UnsupportedDump as error:
            self._warnings.append(
                f"{error}: this version of drkit can only extract the dump (--output), for pg_restore"
            )
            return {}
        except StatementFailed as error:
            raise SourceFailed(f"{self.access.display_name}: {process.tail(str(error))}") from error
        except InvalidDump as error:
            raise SourceFailed(f"{self.access.display_name}: pg_dump's output is incomplete: {error}") from error
        finally:
            for _ in blocks:
                pass

    def _count_rows(self, toc: Toc, reader: DumpReader, directory: Path | None) -> dict[str, TableFingerprint]:
        totals = {table.name: fingerprints.new_totals(table, checksums=self._checksums) for table in self._tables}
        expected = {b"%d" % table.oid: table.name for table in self._tables if not table.unlogged_on_standby}
        data = (entry for entry in toc.entries if entry.kind == dump_format.TABLE_DATA)
        names = {entry.id: expected[entry.oid] for entry in data if entry.oid in expected}
        by_id = {number: totals[name] for number, name in names.items()}
        dumped_ids = reader.count_rows(by_id) if directory is None else _count_files(toc, directory, by_id)
        if missing := set(expected.values()).difference(names.get(number) for number in dumped_ids):
            raise InvalidDump(f"tables are missing: {', '.join(sorted(missing))}")
        return fingerprints.table_fingerprints(self._tables, totals)

    def _read_sequences(self, toc: Toc) -> dict[str, SequenceState]:
        oids = {entry.id: entry.oid for entry in toc.entries}
        dumped = {
            oids.get(entry.dependencies[0]): entry.definition
            for entry in toc.entries
            if entry.kind == dump_format.SEQUENCE_SET and entry.dependencies
        }
        states = {}
        for name, step, oid in self._sequences:
            state = _SETVAL.search(dumped.get(b"%d" % oid, b""))
            if state is None:
                raise InvalidDump(f"sequence {name} is missing")
            states[name] = SequenceState(int(state[1]), state[2] == b"true", step)
        return states

    def _classify_error(self, error: SourceFailed) -> SourceFailed:
        error.replace_message(public_messages(error.message))
        if "LOCK TABLE" in error.message and "timeout" in error.message:
            return TablesBusy(f"{self.access.display_name}: tables stayed locked by other sessions\n{error.message}")
        if not self._locks_all and "does not exist" in error.message:
            return TablesBusy(f"{self.access.display_name}: tables were changed as the dump started\n{error.message}")
        error.hint = error.hint or _find_hint(error.message)
        return error


def _find_hint(message: str) -> str:
    return next((hint for cause, hint in _HINTS.items() if cause in message), "")


def _forward_blocks(incoming: int, write: Callable[[bytes], None]) -> Iterator[bytes]:
    """Copy and yield blocks. Close the input as soon as that ends, so that its writer cannot stay blocked."""
    widen_pipe(incoming)
    with os.fdopen(incoming, "rb", buffering=0) as pipe:
        while block := pipe.read(_BLOCK):
            write(block)
            yield block
            if len(block) < _GATHER_BYTES:  # pg_dump writes 4 kB at a time, and each block has a fixed cost
                time.sleep(_GATHER_SECONDS)


def _count_files(toc: Toc, directory: Path, totals: Mapping[int, RowTotals]) -> set[int]:
    for entry in toc.entries:
        if entry.id in totals:
            dump_format.add_rows(dump_format.file_blocks(directory / entry.file_name), totals[entry.id])
    return set(totals)


def start_dump(access: DumpSource, *, checksums: bool) -> DatabaseDump:
    """Start dumping a database.

    Args:
        checksums: include a checksum of each table in the fingerprint.

    Raises:
        TablesBusy: concurrent DDL interfered; a retry may succeed.
        SourceFailed: the database cannot be reached or dumped.
        PreflightFailed: no compatible pg_dump is installed.
    """
    session = access.connect()
    cleanup = ExitStack()
    cleanup.callback(session.close)
    cleanup.callback(session.cancel)
    try:
        return DatabaseDump(access, session, cleanup, checksums=checksums)
    except BaseException as error:
        cleanup.close()
        if isinstance(error, StatementFailed):
            kind = TablesBusy if error.sqlstate in _BUSY_STATES else SourceFailed
            raise kind(f"{access.display_name}: {process.tail(str(error))}", _find_hint(str(error))) from error
        raise
