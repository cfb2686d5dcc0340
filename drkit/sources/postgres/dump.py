"""Stream a database with pg_dump, and take its fingerprint from that stream.

The *fingerprint* has the row counts, checksums and sequence positions with which a restored database is compared.
The dump and its fingerprint must describe the same moment, so both use one snapshot:

1. drkit's own session starts a transaction, exports its snapshot, and locks the relations (see ``dump_locks``).
2. That session reads the system catalog. This gives an independent list of the tables and sequences that the dump
   must contain.
3. pg_dump starts in the same snapshot. A thread forwards its output, and counts the rows as they pass.
4. After pg_dump has ended, the session adds large objects, materialized views and generated columns to the
   fingerprint, and ends its transaction.

The backup calls ``start_dump`` for steps 1 to 3, and reads from ``fileno`` until EOF. It then calls ``finish`` for
step 4, ``details``, and ``close``.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

from drkit.cluster.sql.redaction import public_messages
from drkit.cluster.sql.session import (
    DEADLOCK,
    LOCK_NOT_AVAILABLE,
    SERIALIZATION_FAILURE,
    UNDEFINED_SCHEMA,
    UNDEFINED_TABLE,
    ManagedSession,
    StatementFailed,
)
from drkit.common import process
from drkit.common.errors import SourceFailed, SourceInterrupted
from drkit.common.streams import FilteredStream, background_stream, widen_pipe
from drkit.common.text_format import join_truncated
from drkit.sources.postgres import dump_format, extensions, fingerprints, system_catalog
from drkit.sources.postgres.client.database_access import CUSTOM_FORMAT, DumpProcess, DumpSource
from drkit.sources.postgres.client.programs import describe_outdated_dump, major_version
from drkit.sources.postgres.database_settings import describe_unreadable_settings
from drkit.sources.postgres.details import (
    DumpDetails,
    DumpSnapshot,
    DumpVersions,
    Fingerprint,
    SequenceState,
    TableFingerprint,
)
from drkit.sources.postgres.dump_format import DumpReader, InvalidDump, Toc, UnsupportedDump
from drkit.sources.postgres.dump_locks import can_lock_schemas, has_room_for_locks, list_replaced_names, lock_names
from drkit.sources.postgres.fingerprints import fingerprint_generated_columns, fingerprint_views
from drkit.sources.postgres.load.schema_privileges import read_schemas
from drkit.sources.postgres.source_settings import read_source_settings

_log = logging.getLogger(__name__)

LOCK_SECONDS = 10
"""How long drkit and pg_dump wait for a lock."""

_BLOCK_BYTES = 256 * 1024
_GATHER_BYTES = 60_000
_GATHER_SECONDS = 0.003
_MAX_LISTED = 10
_BUSY_STATES = (LOCK_NOT_AVAILABLE, UNDEFINED_TABLE, UNDEFINED_SCHEMA, SERIALIZATION_FAILURE, DEADLOCK)
"""The errors that another session's locks or DDL cause."""
_SETVAL = re.compile(rb", (?P<last_value>-?\d+), (?P<is_called>true|false)\);\s*$")
"""The end of a statement such as ``SELECT pg_catalog.setval('public.orders_id_seq', 42, true);``."""

_HINTS = {
    "row-level security": "back up as a superuser, or run: ALTER ROLE … BYPASSRLS",
    "permission denied for large object": "back up as a superuser, or as the owner of all large objects",
    "permission denied": "back up as the owner or a superuser, or run: GRANT pg_read_all_data TO …",
    "may lack SELECT privilege": "back up as the owner or a superuser, or run: GRANT pg_read_all_data TO …",
    "out of shared memory": "a dump locks every table: raise max_locks_per_transaction and restart the server",
    "too many connections": "a dump needs two connections: raise the connection limit",
    "conflict with recovery": "set hot_standby_feedback = on and raise max_standby_streaming_delay on the standby",
    "invalid byte sequence": "rename the objects whose names are not valid in UTF-8",
}
"""The next step for each cause of a failed dump. The first match applies."""

_EXPORT_SNAPSHOT = """select pg_export_snapshot(), clock_timestamp()::text,
       txid_snapshot_xmin(txid_current_snapshot()), pg_is_in_recovery()"""


class TablesBusy(SourceInterrupted):
    """Another session locked or changed a table while the dump started. Retry with a new snapshot."""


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
            error_type = TablesBusy if error.sqlstate in _BUSY_STATES else SourceFailed
            raise error_type(f"{access.display_name}: {process.tail(str(error))}", _find_hint(str(error))) from error
        raise


class DatabaseDump:
    """A running dump, created by ``start_dump``. The caller must ``close`` it."""

    def __init__(self, access: DumpSource, session: ManagedSession, cleanup: ExitStack, *, checksums: bool) -> None:
        self.access = access
        self._session = session
        self._cleanup = cleanup
        self._checksums = checksums
        self._fingerprint = Fingerprint()
        self._warnings: list[str] = []
        self._gaps: dict[str, str] = {}

        # The owner of a database can lock its catalogs too, so even the first query needs a lock timeout.
        timeouts = f"set statement_timeout = 0; set lock_timeout = '{LOCK_SECONDS}s'"
        session.execute(timeouts)
        self._output_settings = system_catalog.read_output_settings(session)
        fingerprints.prepare_session(session)  # it overwrites the output settings and the timeouts
        session.execute(timeouts)

        self.server = system_catalog.read_server_facts(session, time.time())
        self._client_version = self.server.version  # until the dump's header names pg_dump's version
        self._is_privileged = can_lock_schemas(session)  # a superuser on a primary
        self._locks_everything = has_room_for_locks(session)
        if not self._locks_everything:
            _log.info("dumping %s with fewer locks and one job: the server's lock table is too small", access.database)

        snapshot_id = self._take_snapshot()

        self._tables = system_catalog.list_tables(session)
        self._sequences = system_catalog.list_sequences(session)
        self._roles = system_catalog.list_required_roles(session)
        self._owners = system_catalog.list_owners(session)
        self._schemas = read_schemas(session)
        self._properties = system_catalog.read_properties(session)
        self._settings = read_source_settings(session)
        self._extensions = extensions.read_extension_facts(session)
        self._find_omissions()

        self._producer = self._start_pg_dump(snapshot_id)
        self._stream = self._start_inspection()

    def fileno(self) -> int:
        """Return the file descriptor from which the caller reads the dump."""
        return self._stream.fileno()

    def finish(self) -> None:
        """Wait for pg_dump and complete the fingerprint. Raises ``SourceFailed`` if either fails."""
        self._stream.finish()

        try:
            self._fingerprint = self._complete_fingerprint()
            self._session.execute("rollback")
        except StatementFailed as error:
            raise SourceFailed(f"{self.access.display_name}: taking the fingerprint failed: {error}") from error

    def details(self) -> dict[str, Any]:
        """Return the ``DumpDetails`` for the descriptor, as JSON data. Valid after ``finish``."""
        server = self.server
        versions = DumpVersions(postgresql=server.version, pg_dump=self._client_version, extensions=server.extensions)

        return DumpDetails(
            fingerprint=self._fingerprint,
            versions=versions,
            extensions=self._extensions,
            schemas=self._schemas,
            roles=self._roles,
            owners=self._owners,
            encoding=server.encoding,
            disk_bytes=server.disk_bytes,
            properties=self._properties,
            session=self._output_settings,
            settings=self._settings,
            warnings=[f"{self.access.display_name}: {warning}" for warning in self._list_warnings()],
            gaps=self._list_gaps(),
            clock_offset_seconds=round(server.clock_offset_seconds),  # a signature must not depend on float formatting
            server_identity=server.identity or self.access.address,
            snapshot=self._snapshot,
            dump_format=CUSTOM_FORMAT,
        ).document()

    def abort(self) -> None:
        """Make the dump fail now, for a server that disappeared silently. Thread-safe."""
        self._producer.abort()
        self._session.cancel()

    def close(self) -> None:
        """Stop pg_dump if it still runs, and end the session, which releases the locks."""
        self._cleanup.close()

    def _take_snapshot(self) -> str:
        """Export a snapshot, lock its names to their objects, and return the snapshot's id."""
        session = self._session
        if system_catalog.is_replay_paused(session):
            raise SourceFailed(
                f"{self.access.display_name}: WAL replay is paused on this standby, so the backup would be stale",
                "resume replay (select pg_wal_replay_resume()), or back up the primary",
            )

        # A privileged session locks catalog rows and creates a temporary function. Both count as writes.
        access_mode = "read write" if self._is_privileged else "read only"
        session.execute(f"begin isolation level repeatable read, {access_mode}")
        ((snapshot_id, taken_at, xmin, is_standby),) = session.execute(_EXPORT_SNAPSHOT)
        self._snapshot = DumpSnapshot() if is_standby else DumpSnapshot(time=str(taken_at), xmin=int(xmin))

        replaced = lock_names(session, schemas=self._is_privileged, everything=self._locks_everything)
        self._require_unchanged(replaced)
        return str(snapshot_id)

    def _require_unchanged(self, replaced: list[str]) -> None:
        """Raise ``TablesBusy`` if relations have changed between the snapshot and their locks."""
        label = self.access.display_name
        if replaced:
            raise TablesBusy(f"{label}: relations were replaced as the dump started: {', '.join(replaced)}")

        if rewritten := system_catalog.list_rewritten_tables(self._session):
            raise TablesBusy(f"{label}: tables were truncated or rewritten as the dump started: {', '.join(rewritten)}")

    def _find_omissions(self) -> None:
        if undumped := system_catalog.list_undumped_objects(self._session):
            names = join_truncated(undumped, _MAX_LISTED)
            self._gaps["objects"] = f"pg_dump leaves out {names}; recreate them after a restore"

        if unreadable := describe_unreadable_settings(self._session):
            names = join_truncated(unreadable, _MAX_LISTED)
            self._gaps["settings"] = f"these settings are too long or not valid text, and were left out: {names}"

    def _start_pg_dump(self, snapshot_id: str) -> DumpProcess:
        arguments = [
            f"--snapshot={snapshot_id}",
            f"--lock-wait-timeout={LOCK_SECONDS * 1000}",
            "--no-password",
            # Without these two options, the database's own settings would choose the role and the encoding.
            f"--role={system_catalog.current_role(self._session)}",
            f"--encoding={self.server.encoding}",
            # Hashes and collations can send a row to another partition on the target.
            "--load-via-partition-root",
        ]
        if not self._locks_everything:
            arguments.append("--jobs=1")  # each further job would lock the tables again

        try:
            return self._cleanup.enter_context(self.access.dump(self.server.major, arguments))
        except SourceFailed as error:
            raise self._classify_error(error) from None

    def _start_inspection(self) -> FilteredStream:
        """Run ``_inspect`` in a thread, and return the stream that it writes."""
        # The thread gets its own descriptor: stopping pg_dump closes the pipe, while the thread may still be reading.
        incoming = os.dup(self._producer.fileno())

        # The stream takes over the cleanup so far, because pg_dump must stop before the thread can be joined.
        stop_producer = self._cleanup.pop_all().close
        inspection = background_stream(partial(self._inspect, incoming), stop_producer, self._finish_producer)
        return self._cleanup.enter_context(inspection)

    def _finish_producer(self) -> None:
        try:
            self._producer.finish()
        except SourceFailed as error:
            raise self._classify_error(error) from None

    def _inspect(self, incoming: int, write: Callable[[bytes], None]) -> dict[str, Any]:
        """Forward the dump to ``write``, and return the ``tables`` and ``sequences`` for its ``Fingerprint``.

        A dump that drkit cannot parse, as from a newer pg_dump, is forwarded all the same, and the result is empty.
        This runs in a thread. ``self._stream`` raises its errors in ``finish``, and returns its result as ``details``.
        """
        blocks = _forward_blocks(incoming, write)

        try:
            reader = DumpReader(blocks)
            toc = reader.read_toc()
            self._client_version = toc.client_version

            if not self._locks_everything:  # by now, pg_dump has locked the tables
                self._require_unchanged(list_replaced_names(self._session))

            return {"tables": self._count_rows(toc, reader), "sequences": self._read_sequences(toc)}
        except UnsupportedDump as error:  # the only InvalidDump that does not fail the backup
            self._warnings.append(
                f"{error}: this version of drkit can only extract the dump (--output), for pg_restore"
            )
            return {}
        except StatementFailed as error:
            raise SourceFailed(f"{self.access.display_name}: {process.tail(str(error))}") from error
        except InvalidDump as error:
            raise SourceFailed(f"{self.access.display_name}: pg_dump's output is incomplete: {error}") from error
        finally:
            # Reading the blocks is what forwards them, so read those that the inspection did not need.
            for _ in blocks:
                pass

    def _count_rows(self, toc: Toc, reader: DumpReader) -> dict[str, TableFingerprint]:
        """Return the fingerprint of each table in the catalog. Raise ``InvalidDump`` if the dump has missed one."""
        totals = {table.name: fingerprints.new_totals(table, checksums=self._checksums) for table in self._tables}
        names_by_oid = {b"%d" % table.oid: table.name for table in self._tables if not table.unlogged_on_standby}

        names_by_entry = {}
        for entry in toc.entries:
            if entry.kind == dump_format.TABLE_DATA and entry.oid in names_by_oid:
                names_by_entry[entry.id] = names_by_oid[entry.oid]

        totals_by_entry = {entry_id: totals[name] for entry_id, name in names_by_entry.items()}
        dumped_entries = reader.count_rows(totals_by_entry)

        dumped_names = {name for entry_id, name in names_by_entry.items() if entry_id in dumped_entries}
        if missing := set(names_by_oid.values()) - dumped_names:
            raise InvalidDump(f"tables are missing: {', '.join(sorted(missing))}")

        return fingerprints.table_fingerprints(self._tables, totals)

    def _read_sequences(self, toc: Toc) -> dict[str, SequenceState]:
        """Return the dumped state of each sequence in the catalog. Raise ``InvalidDump`` if the dump has missed one."""
        # The entry that sets a sequence depends on the entry that creates it, which has the sequence's OID.
        oids_by_entry = {entry.id: entry.oid for entry in toc.entries}
        statements_by_oid = {}
        for entry in toc.entries:
            if entry.kind == dump_format.SEQUENCE_SET and entry.dependencies:
                oid = oids_by_entry.get(entry.dependencies[0])
                statements_by_oid[oid] = entry.definition

        states = {}
        for sequence in self._sequences:
            statement = statements_by_oid.get(b"%d" % sequence.oid, b"")
            setval = _SETVAL.search(statement)
            if setval is None:
                raise InvalidDump(f"sequence {sequence.name} is missing")

            states[sequence.name] = SequenceState(
                last_value=int(setval["last_value"]),
                is_called=setval["is_called"] == b"true",
                increment=sequence.increment,
            )

        return states

    def _complete_fingerprint(self) -> Fingerprint:
        if inspected := self._stream.details():
            fingerprint = Fingerprint(**inspected)
        else:
            _log.info("reading the tables of %s for its fingerprint: drkit cannot read the dump", self.access.database)
            fingerprint = fingerprints.take_fingerprint(self._session, checksums=True)

        return fingerprint.replace(
            large_objects=fingerprints.count_large_objects(self._session),
            materialized_views=fingerprint_views(self._session, can_switch_role=self._is_privileged),
            generated_columns=fingerprint_generated_columns(self._session, can_switch_role=self._is_privileged),
        )

    def _list_gaps(self) -> dict[str, str]:
        unlogged = [table.name for table in self._tables if table.unlogged_on_standby]
        if not unlogged:
            return self._gaps

        names = join_truncated(unlogged, _MAX_LISTED)
        return {**self._gaps, "unlogged": f"a standby has no rows of unlogged tables; these will be empty: {names}"}

    def _list_warnings(self) -> list[str]:
        warnings = list(self._warnings)

        server_major = self.server.major
        client_major = major_version(self._client_version)
        if client_major != server_major:
            warnings.append(
                f"PostgreSQL {server_major} was dumped with pg_dump {client_major},"
                f" so a restore needs pg_restore {client_major};"
                f" install the matching programs (Debian: postgresql-client-{server_major})"
            )

        if outdated := describe_outdated_dump(self._client_version, self.server.version):
            warnings.append(outdated)

        return warnings

    def _classify_error(self, error: SourceFailed) -> SourceFailed:
        """Redact an error of pg_dump. Return it as ``TablesBusy`` if a retry may help, or else with a hint."""
        error.replace_message(public_messages(error.message))

        if "LOCK TABLE" in error.message and "timeout" in error.message:
            return TablesBusy(f"{self.access.display_name}: tables stayed locked by other sessions\n{error.message}")
        if not self._locks_everything and "does not exist" in error.message:
            return TablesBusy(f"{self.access.display_name}: tables were changed as the dump started\n{error.message}")

        error.hint = error.hint or _find_hint(error.message)
        return error


def _find_hint(message: str) -> str:
    for cause, hint in _HINTS.items():
        if cause in message:
            return hint

    return ""


def _forward_blocks(incoming: int, write: Callable[[bytes], None]) -> Iterator[bytes]:
    """Copy and yield blocks. Close the input as soon as that ends, so that its writer cannot stay blocked."""
    widen_pipe(incoming)
    with os.fdopen(incoming, "rb", buffering=0) as pipe:
        while block := pipe.read(_BLOCK_BYTES):
            write(block)
            yield block

            # pg_dump writes 4 kB at a time, and each block has a fixed cost. A pause lets a larger block gather.
            if len(block) < _GATHER_BYTES:
                time.sleep(_GATHER_SECONDS)
