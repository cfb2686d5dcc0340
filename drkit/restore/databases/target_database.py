"""Connections to a target database, its preflight checks, and retries on the new primary after a failover."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed, SourceFailed, TargetNotEmpty
from drkit.common.text_format import join_truncated
from drkit.postgres import system_catalog
from drkit.postgres.programs import client_major, major_version
from drkit.postgres.source_settings import neutralize_session
from drkit.postgres.sql_session import StatementFailed
from drkit.restore.databases.staging_database import database_exists

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.database_access import DatabaseServer, RestoreDestination
    from drkit.postgres.sql_session import ManagedSession, Row, SqlSession


MAX_LISTED_OBJECTS = 5


@dataclass(frozen=True)
class TargetDatabase:
    """A database of the target and the source to restore into it."""

    destination: RestoreDestination
    source: SourceEntry

    @property
    def major(self) -> int:
        """The major version of the server that was dumped."""
        return major_version(self.source.details["versions"]["postgresql"])


def check_database(database: TargetDatabase, *, must_be_empty: bool) -> None:
    """Check that the dump can be restored into the database, without changing anything.

    Raises:
        TargetNotEmpty: the database contains objects.
        PreflightFailed: the server is unreachable or too old, or an extension, a privilege or disk space is missing.
    """
    server = current_server(database.destination)
    with maintenance_session(server) as session:
        _check_versions(session, server, database)
        exists = database_exists(session, server.database)
        if not exists:
            _require_createdb(session, server)
    if exists:
        with database_session(server) as session:
            _check_encoding(session, server, database)
            if must_be_empty:
                require_empty(session, server)


def _check_versions(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    major = server_major(session)
    if major < database.major:
        raise PreflightFailed(
            f"{server.display_name} is PostgreSQL {major}, the dump is from {database.major}",
            f"restore into PostgreSQL {database.major} or newer",
        )
    details = database.source.details
    server.check_can_load(max(major, client_major(details)), details["dump_format"], details.get("disk_bytes"))
    available = {str(name) for (name,) in session.execute("select name from pg_catalog.pg_available_extensions")}
    missing = sorted(set(details["versions"]["extensions"]) - available)
    if missing:
        raise PreflightFailed(
            f"{server.display_name} is missing the extensions {', '.join(missing)}",
            "install their packages on that server",
        )


def _require_createdb(session: SqlSession, server: DatabaseServer) -> None:
    allowed, user = fetch_one(
        session,
        "select rolsuper or rolcreatedb, rolname from pg_catalog.pg_roles where rolname = current_user",
    )
    if not allowed:
        raise PreflightFailed(
            f"{server.display_name}: the database does not exist and {user} may not create it",
            f'run: create database "{server.database}"; or: alter role "{user}" createdb',
        )


def require_empty(session: SqlSession, server: DatabaseServer) -> None:
    """Raise ``TargetNotEmpty`` if the database contains user objects."""
    objects = system_catalog.list_user_objects(session)
    if objects:
        listed = join_truncated([f"{kind} {name}" for kind, name in objects], MAX_LISTED_OBJECTS)
        raise TargetNotEmpty(
            f"{server.display_name} is not empty: {listed}; nothing was changed",
            "restore into an empty database, or continue an interrupted restore with --resume",
        )


def _check_encoding(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    actual = str(fetch_one(session, "select pg_catalog.getdatabaseencoding()")[0])
    expected = database.source.details["encoding"]
    if actual not in (expected, "UTF8"):
        raise PreflightFailed(
            f"{server.display_name} has the encoding {actual}, the dump is in {expected}",
            f"create the database with encoding {expected} or UTF8, or drop it and let the restore create it",
        )


def server_major(session: SqlSession) -> int:
    """Return the server's major version."""
    return int(fetch_one(session, "select current_setting('server_version_num')::int / 10000")[0])


def fetch_one(session: SqlSession, query: str) -> Row:
    """Run a query that always returns a row, and return that row."""
    row = session.execute(query).fetchone()
    assert row is not None  # noqa: S101 - guaranteed by the caller's query
    return row


def current_server(destination: RestoreDestination) -> DatabaseServer:
    """Return the server that currently hosts the database, or raise ``PreflightFailed``."""
    try:
        return destination.server()
    except SourceFailed as error:
        raise PreflightFailed(error.message, error.hint, transient=error.transient) from error


@contextmanager
def database_session(server: DatabaseServer) -> Iterator[ManagedSession]:
    """Open a session to the database. A failed statement raises ``RestoreFailed``."""
    try:
        session = server.connect()
    except SourceFailed as error:
        raise PreflightFailed(error.message, error.hint, transient=error.transient) from error
    with _translate_errors(server, session):
        yield session


@contextmanager
def maintenance_session(server: DatabaseServer) -> Iterator[ManagedSession]:
    """Open a session to the server, whether or not the target database exists."""
    first_error: DrkitError | None = None
    for database in server.maintenance_databases:
        try:
            session = server.with_database(database).connect()
        except SourceFailed as error:
            first_error = first_error or PreflightFailed(error.message, error.hint, transient=error.transient)
            continue
        with _translate_errors(server, session):
            yield session
        return
    assert first_error is not None  # noqa: S101 - every connection attempt failed
    raise first_error


@contextmanager
def _translate_errors(server: DatabaseServer, session: ManagedSession) -> Iterator[None]:
    try:
        neutralize_session(session)
        yield
    except StatementFailed as error:
        raise RestoreFailed(
            f"{server.display_name}: {error}", "fix the cause, then: drkit restore … --resume", transient=error.lost
        ) from error
    finally:
        session.close()
