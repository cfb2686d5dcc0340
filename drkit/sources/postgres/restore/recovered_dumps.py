"""The dumps of a PostgreSQL server that was recovered from its WAL, as sources of a point on this machine.

``point_in_time`` calls these functions while the recovered server runs in a sandbox, as a *scratch server*. They write
unencrypted files into the point's directory, and the rest of the restore reads those in place of archives in a vault.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psycopg
from psycopg import sql

from drkit.cluster.sql.connection import libpq_environment
from drkit.cluster.sql.redaction import public_reason
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.stall_timer import note_progress
from drkit.common.streams import MemoryStream
from drkit.sources.postgres import final_backup
from drkit.sources.postgres.client.database_access import LocalDumpProcess, NetworkDatabase
from drkit.sources.postgres.cnpg_databases import LIST_DATABASES
from drkit.sources.postgres.details import DATABASE_TRAITS, GLOBALS_TRAITS, DumpDetails, GlobalsDetails
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.role_script import read_role_script
from drkit.sources.postgres.scratch.server import ScratchServer
from drkit.sources.postgres.wal.recovery import RecoveredServer
from drkit.steps.recovered_points import RECOVERED
from drkit.vault.base import ArchiveInput
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import OK, SourceEntry

_BLOCK_BYTES = 1024 * 1024
_LIST_UNLOGGED_TABLES = (
    "select oid::regclass::text from pg_class where relkind = 'r' and relpersistence = 'u' order by 1 limit 10"
)


def reopen_databases(server: RecoveredServer) -> None:
    """Make the databases writable again, if a move had set them to read-only."""
    with server.scratch.dsn(server.login).connect() as session:
        final_backup.reopen_all(session)


def list_databases(server: RecoveredServer) -> list[str]:
    """Return the names of all databases that have data, also of those that accept no connections."""
    with server.scratch.dsn(server.login).connect() as session:
        return [name for name, _is_open in session.execute(LIST_DATABASES)]


def dump_database(server: RecoveredServer, source: str, name: str, directory: Path, *, checksums: bool) -> SourceEntry:
    """Dump the database ``name`` as the source ``source``. Its ``warnings`` name what a recovery cannot bring back.

    This first allows connections to the database, and rolls back its prepared transactions.
    """
    scratch = server.scratch
    try:
        with scratch.dsn(server.login).connect() as session:  # closing a database often precedes its removal
            session.execute(sql.SQL("alter database {} allow_connections true").format(sql.Identifier(name)))
        server.roll_back_prepared(name)

        with scratch.dsn(name).connect() as session:
            unlogged = ", ".join(table for (table,) in session.execute(_LIST_UNLOGGED_TABLES))
    except psycopg.Error as error:
        raise SourceFailed(f"the recovered database failed: {public_reason(str(error))}") from None

    database = _RecoveredDatabase(scratch.dsn(name), (), scratch=scratch)
    with open_dump(database, checksums=checksums) as dump:
        entry = _save_source(dump, source, "database.dump", directory)
        details = DumpDetails.model_validate(dump.details())

    if not server.has_own_locales:  # the substitutes for its locales print amounts of money as the locale C does
        details = details.replace(session=details.session | {"lc_monetary": "C"})

    warnings = []
    if unlogged:
        warnings.append(f"{source}: unlogged tables are empty; only dumps (--point) have them: {unlogged}")

    return entry.replace(details=details.replace(warnings=warnings).document())


def dump_roles(server: RecoveredServer, source: str, directory: Path) -> SourceEntry:
    """Dump the roles with their passwords. The entry's ``warnings`` name what was left out."""
    options = ("--globals-only", "--no-tablespaces", "--encoding=SQL_ASCII", f"--database={server.login}")
    with _run_client(server.scratch, server.login, "pg_dumpall", options) as output:
        roles = read_role_script(output.fileno(), passwords=True)
        output.finish()

    with MemoryStream(roles.sql, {}) as script:
        entry = _save_source(script, source, "globals.sql", directory)
    return entry.replace(details=GlobalsDetails(gaps=roles.describe_gaps()).document())


@dataclass(frozen=True, kw_only=True)
class _RecoveredDatabase(NetworkDatabase):
    """A database of a scratch server, dumped by a sandboxed client."""

    scratch: ScratchServer

    @contextmanager
    def dump(self, major: int, arguments: Sequence[str]) -> Iterator[LocalDumpProcess]:  # noqa: ARG002 - the client matches
        options = ["--format=custom", "--compress=0", *arguments]
        with _run_client(self.scratch, self.database, "pg_dump", options) as output:
            yield output


@contextmanager
def _run_client(
    scratch: ScratchServer, database: str, program: str, options: Sequence[str]
) -> Iterator[LocalDumpProcess]:
    with libpq_environment(scratch.dsn(database)) as (env, _):
        child = process.spawn([*scratch.client(program), *options], env=env)

    try:
        yield LocalDumpProcess(child, f"the recovered database {database}", program)
    finally:
        process.stop(child)


def _save_source(stream: ArchiveInput, source: str, file_name: str, directory: Path) -> SourceEntry:
    """Write a stream durably to a file, and return an entry whose ``archive`` is that file's path."""
    path = directory / archive_names.slug(source)
    digest = hashlib.sha256()
    size = 0

    with path.open("xb") as file:
        while block := os.read(stream.fileno(), _BLOCK_BYTES):
            size += file.write(block)
            digest.update(block)
            note_progress(len(block))

        file.flush()
        os.fsync(file.fileno())

    stream.finish()

    kind, _, _ = source.partition("/")
    return SourceEntry(
        name=source,
        kind=kind,
        traits=DATABASE_TRAITS if kind == "database" else GLOBALS_TRAITS,
        vault=RECOVERED,
        status=OK,
        archive=str(path),
        file=file_name,
        size=size,
        sha256=digest.hexdigest(),
    )
