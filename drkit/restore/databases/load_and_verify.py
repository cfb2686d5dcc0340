"""Restoring one database: create roles, create, load, analyze, verify, rename, and restore properties.

Every step is idempotent. After a failover it is retried on the new primary a limited number of times.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.common import process
from drkit.common.errors import TargetNotEmpty, VerificationFailed
from drkit.points.archive_reader import stream_archive, unpack_dump
from drkit.postgres import fingerprints, roles, system_catalog
from drkit.postgres.database_access import CUSTOM_FORMAT
from drkit.postgres.sql_session import (
    DUPLICATE_OBJECT,
    INVALID_PARAMETER_VALUE,
    UNTRANSLATABLE_CHARACTER,
    WRONG_OBJECT_TYPE,
    StatementFailed,
    quote_identifier,
    quote_literal,
)
from drkit.restore.databases.failover_retry import retry_on_failover, wait_for_replicas
from drkit.restore.databases.staging_database import (
    database_exists,
    drop_staging,
    in_use_hint,
    mark_verified,
    rename_staging,
    staging_name,
    staging_server,
    terminate_stale_sessions,
)
from drkit.restore.databases.target_database import (
    MAX_LISTED_OBJECTS,
    database_session,
    fetch_one,
    maintenance_session,
    require_empty,
    server_major,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.common.progress import Task
    from drkit.postgres.database_access import DatabaseServer, DumpLoader, RestoreDestination
    from drkit.postgres.sql_session import ManagedSession, SqlSession
    from drkit.restore.databases.target_database import TargetDatabase
    from drkit.vault.vault import Vault, VaultReader


_LOCK_KEY = 0x64726B6974
"""The key of the advisory lock under which a database is restored: ``drkit`` in ASCII."""
_LOCK_ATTEMPTS = 5
_ROLE_ATTEMPTS = 3


def missing_roles(destination: RestoreDestination, needed: Iterable[str]) -> set[str]:
    """Return the needed roles that do not exist on the server."""

    def step(server: DatabaseServer, _: int) -> set[str]:
        with maintenance_session(server) as session:
            return set(needed) - _list_roles(session)

    return retry_on_failover(destination, step)


def create_roles(destination: RestoreDestination, script: str, only: Iterable[str] | None) -> list[str]:
    """Create the missing roles of a globals script and return their names."""
    names = None if only is None else set(only)

    def step(server: DatabaseServer, _: int) -> list[str]:
        for _attempt in range(_ROLE_ATTEMPTS - 1):
            with maintenance_session(server) as session:
                try:
                    return _create_missing_roles(session, script, names)
                except StatementFailed as error:
                    # The operator may be creating the same roles concurrently.
                    if error.sqlstate != DUPLICATE_OBJECT:
                        raise
        with maintenance_session(server) as session:
            return _create_missing_roles(session, script, names)

    return retry_on_failover(destination, step)


def _create_missing_roles(session: SqlSession, script: str, only: set[str] | None) -> list[str]:
    statements = roles.missing_role_statements(script, _list_roles(session), only)
    session.execute("begin")
    for statement in statements:
        session.execute(statement)
    session.execute("commit")
    wait_for_replicas(session)
    return roles.created_roles(statements)


def _list_roles(session: SqlSession) -> set[str]:
    return {str(name) for (name,) in session.execute("select rolname from pg_catalog.pg_roles")}


def create_database(database: TargetDatabase) -> list[str]:
    """Create a staging database with the original's encoding and locale, unless the target database exists.

    Returns:
        Warnings about differences from the original.
    """

    def step(server: DatabaseServer, _: int) -> list[str]:
        with maintenance_session(server) as session:
            drop_staging(session, server)
            return [] if database_exists(session, server.database) else _create_staging(session, server, database)

    return retry_on_failover(database.destination, step)


def _create_staging(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> list[str]:
    name, encoding = staging_name(server.database), database.source.details["encoding"]
    try:
        session.execute(system_catalog.create_database_statement(name, encoding, database.source.details["properties"]))
    except StatementFailed as error:
        if error.sqlstate not in (WRONG_OBJECT_TYPE, INVALID_PARAMETER_VALUE):
            raise
        session.execute(
            f"create database {quote_identifier(name)} template template0 encoding {quote_literal(encoding)}"
        )
        return [f"{server.database} uses the server's default locale instead of the original one: {error}"]
    return []


def rename_database(database: TargetDatabase) -> None:
    """Give the staging database its final name.

    Raises:
        TargetNotEmpty: the name has been taken in the meantime.
        VerificationFailed: the staging database is not the one that was verified.
    """

    def step(server: DatabaseServer, _: int) -> None:
        with maintenance_session(server) as session:
            rename_staging(session, server)
            wait_for_replicas(session)

    retry_on_failover(database.destination, step)


def _staging_or_final(server: DatabaseServer) -> DatabaseServer:
    with maintenance_session(server) as session:
        return staging_server(server) if database_exists(session, staging_name(server.database)) else server


def restore_properties(database: TargetDatabase, *, resumed: bool = False) -> list[str]:
    """Restore the database's owner, privileges, settings and comment, unless it already has its own.

    Args:
        resumed: an earlier attempt started this step.

    Returns:
        Warnings about differences from the original. Missing privileges do not fail the restore.
    """
    return retry_on_failover(
        database.destination,
        lambda server, attempt: _apply_properties(server, database, resumed=resumed or attempt > 1),
    )


def _apply_properties(server: DatabaseServer, database: TargetDatabase, *, resumed: bool) -> list[str]:
    original, name = database.source.details["properties"], server.database
    with database_session(server) as session, maintenance_session(server) as outside:
        current = system_catalog.read_properties(session)
        statements = system_catalog.property_statements(name, original, current, resumed=resumed)
        if current["owner"] == fetch_one(session, "select current_user")[0]:
            statements.append(f"alter database {quote_identifier(name)} owner to {quote_identifier(original['owner'])}")
        refused = []
        for statement in statements:
            try:
                _execute_in_encoding(statement, session, outside)
            except StatementFailed as error:
                refused.append(str(error))
        remaining = system_catalog.diff_properties(original, system_catalog.read_properties(session))
        wait_for_replicas(session)
    reasons = f" ({'; '.join(refused)})" if refused else ""
    return [f"properties of database {name}: {text}{reasons}" for text in remaining]


def _execute_in_encoding(statement: str, session: SqlSession, outside: SqlSession) -> None:
    """Run a statement inside the database, so that its text is stored in that database's encoding.

    If the encoding cannot represent the statement, for example the database's own name, use the ``outside`` session.
    """
    try:
        session.execute(statement)
    except StatementFailed as error:
        if error.sqlstate != UNTRANSLATABLE_CHARACTER:
            raise
        outside.execute(statement)


@contextmanager
def _lock_database(server: DatabaseServer) -> Iterator[ManagedSession]:
    """Hold the database's advisory lock, or raise ``TargetNotEmpty`` if another restore holds it."""
    with database_session(server) as session:
        for _ in range(_LOCK_ATTEMPTS):  # give the server time to notice a killed drkit process
            terminate_stale_sessions(session, server)
            if fetch_one(session, f"select pg_catalog.pg_try_advisory_lock({_LOCK_KEY})")[0]:
                break
            process.pause(1.0)
        else:
            raise TargetNotEmpty(
                f"{server.display_name} is being restored by another drkit", in_use_hint(session, server)
            )
        yield session


@dataclass(frozen=True)
class DumpOrigin:
    """The inputs for reading a dump from its vault."""

    vault: Vault
    opened: AbstractContextManager[VaultReader] | None
    """The archive, if it is already open."""
    staging: Path
    """The directory in which a directory-format dump may be unpacked."""
    task: Task


def load_dump(database: TargetDatabase, origin: DumpOrigin, *, sessions: int, resumed: bool) -> None:
    """Load the dump into the staging database or, if the target database exists, in a single transaction.

    Args:
        sessions: the number of parallel sessions that load rows.
        resumed: an earlier attempt started this step, and may have finished it without recording that.
    """

    def step(server: DatabaseServer, attempt: int) -> None:
        is_retry = attempt > 1
        _load(
            server,
            database,
            replace(origin, opened=None) if is_retry else origin,
            sessions,
            resumed=resumed or is_retry,
        )
        with maintenance_session(server) as session:
            wait_for_replicas(session)

    retry_on_failover(database.destination, step)


def _load(
    server: DatabaseServer, database: TargetDatabase, origin: DumpOrigin, sessions: int, *, resumed: bool
) -> None:
    with maintenance_session(server) as session:
        has_staging = database_exists(session, staging_name(server.database))
        in_place = not has_staging and database_exists(session, server.database)
        if not in_place:
            if resumed or not has_staging:
                drop_staging(session, server)
                _create_staging(session, server, database)
            try:
                _load_staging(staging_server(server), database, origin, sessions)
            except TargetNotEmpty:  # the staging database belongs to another restore, so keep it
                raise
            except BaseException:
                with suppress(Exception):  # otherwise the next restore drops it
                    drop_staging(session, server)
                raise
    if in_place:  # after closing the maintenance session, which may use the same database
        _load_in_place(server, database, origin, resumed=resumed)


def _load_staging(server: DatabaseServer, database: TargetDatabase, origin: DumpOrigin, sessions: int) -> None:
    with _lock_database(server) as session:
        major = _client_major(session, database)
        if database.source.details["dump_format"] == CUSTOM_FORMAT:
            _stream_dump(server.load_in_sections(major, database.source.size, sessions), database, origin)
        else:
            with unpack_dump(origin.vault, database.source, origin.staging, origin.task, origin.opened) as dump:
                server.load_directory(major, dump, f"--jobs={sessions}")


def _load_in_place(server: DatabaseServer, database: TargetDatabase, origin: DumpOrigin, *, resumed: bool) -> None:
    """Load the dump in a single transaction, so that an interruption leaves the database empty."""
    with _lock_database(server) as session:
        if resumed and system_catalog.list_user_objects(session) and not _differences(session, database):
            return
        require_empty(session, server)
        major = _client_major(session, database)
        if database.source.details["dump_format"] == CUSTOM_FORMAT:
            _stream_dump(server.load_in_transaction(major, database.source.size), database, origin)
        else:
            with unpack_dump(origin.vault, database.source, origin.staging, origin.task, origin.opened) as dump:
                server.load_directory(major, dump, "--single-transaction")


def _stream_dump(loader: AbstractContextManager[DumpLoader], database: TargetDatabase, origin: DumpOrigin) -> None:
    with loader as load:
        stream_archive(origin.vault, database.source, load.write, origin.task, origin.opened)
        load.finish()


def _client_major(session: SqlSession, database: TargetDatabase) -> int:
    return max(server_major(session), database.major)


def analyze_database(database: TargetDatabase) -> None:
    """Collect statistics, without which the first queries after a restore take minutes."""

    def step(server: DatabaseServer, _: int) -> None:
        with database_session(_staging_or_final(server)) as session:
            session.execute("set client_min_messages = error")
            session.execute("analyze")

    retry_on_failover(database.destination, step)


def verify_database(database: TargetDatabase) -> None:
    """Compare the database's fingerprint with the one recorded at backup time.

    Raises:
        VerificationFailed: the fingerprints differ.
    """

    def step(server: DatabaseServer, _: int) -> None:
        restored = _staging_or_final(server)
        with database_session(restored) as session:
            mismatches = _differences(session, database)
            if not mismatches:
                mark_verified(session, server)
                wait_for_replicas(session)
        if mismatches:
            raise VerificationFailed(
                f"{restored.display_name} differs from the backup of {database.source.name}: "
                f"{'; '.join(mismatches[:MAX_LISTED_OBJECTS])}",
                "do not use this database; check the recovery point: drkit verify --deep",
            )

    retry_on_failover(database.destination, step)


def _differences(session: ManagedSession, database: TargetDatabase) -> list[str]:
    fingerprints.prepare_session(session)
    expected = database.source.details["proof"]
    content = any("checksum" in table for table in expected["tables"].values())
    return fingerprints.diff_fingerprints(
        expected, {**fingerprints.take_fingerprint(session, content=content), **fingerprints.read_sequences(session)}
    )
