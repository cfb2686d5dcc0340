"""Connections to a target database, and the preflight checks for restoring into it."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.errors import DrkitError, PreflightFailed, RestoreFailed, SourceFailed, TargetNotEmpty
from drkit.observe.text import few
from drkit.postgres import catalog
from drkit.postgres.session import StatementFailed
from drkit.restore import aside

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.destination import Destination, Server
    from drkit.postgres.session import OwnSession, Row, Session

SHOWN_OBJECTS = 5


@dataclass(frozen=True)
class Place:
    """A database of the target and the source to restore into it."""

    at: Destination
    source: SourceEntry

    @property
    def major(self) -> int:
        """The major version of the server that was dumped."""
        return int(str(self.source.details["versions"]["postgresql"]).partition(".")[0])


def preflight(place: Place, *, must_be_empty: bool) -> None:
    """Check that the dump can be restored into the database, without changing anything.

    Raises:
        TargetNotEmpty: the database contains objects.
        PreflightFailed: the server is unreachable or too old, or an extension, a privilege or disk space is missing.
    """
    server = found(place.at)
    with maintenance(server) as session:
        _see_versions(session, server, place)
        exists = aside.exists(session, server.database)
        if not exists:
            _see_right(session, server)
    if exists:
        with connected(server) as session:
            _see_encoding(session, server, place)
            if must_be_empty:
                see_empty(session, server)


def _see_versions(session: Session, server: Server, place: Place) -> None:
    major = major_of(session)
    if major < place.major:
        raise PreflightFailed(
            f"{server.shown} is PostgreSQL {major}, the dump is from {place.major}",
            f"restore into PostgreSQL {place.major} or newer",
        )
    details = place.source.details
    server.check(max(major, place.major), details["dump_format"], details.get("disk_bytes"))
    available = {str(name) for (name,) in session.execute("select name from pg_catalog.pg_available_extensions")}
    missing = sorted(set(details["versions"]["extensions"]) - available)
    if missing:
        raise PreflightFailed(
            f"{server.shown} is missing the extensions {', '.join(missing)}", "install their packages on that server"
        )


def _see_right(session: Session, server: Server) -> None:
    allowed, user = one(
        session,
        "select rolsuper or rolcreatedb, rolname from pg_catalog.pg_roles where rolname = current_user",
    )
    if not allowed:
        raise PreflightFailed(
            f"{server.shown}: the database does not exist and {user} may not create it",
            f'run: create database "{server.database}"; or: alter role "{user}" createdb',
        )


def see_empty(session: Session, server: Server) -> None:
    """Raise ``TargetNotEmpty`` if the database contains user objects."""
    objects = catalog.user_objects(session)
    if objects:
        listed = few([f"{kind} {name}" for kind, name in objects], SHOWN_OBJECTS)
        raise TargetNotEmpty(
            f"{server.shown} is not empty: {listed}; nothing was changed",
            "restore into an empty database, or continue an interrupted restore with --resume",
        )


def _see_encoding(session: Session, server: Server, place: Place) -> None:
    actual, expected = str(one(session, "select pg_catalog.getdatabaseencoding()")[0]), place.source.details["encoding"]
    if actual not in (expected, "UTF8"):
        raise PreflightFailed(
            f"{server.shown} has the encoding {actual}, the dump is in {expected}",
            f"create the database with encoding {expected} or UTF8, or drop it and let the restore create it",
        )


def major_of(session: Session) -> int:
    """Return the server's major version."""
    return int(one(session, "select current_setting('server_version_num')::int / 10000")[0])


def one(session: Session, query: str) -> Row:
    """Run a query that always returns a row, and return that row."""
    row = session.execute(query).fetchone()
    assert row is not None  # noqa: S101 - guaranteed by the caller's query
    return row


def found(at: Destination) -> Server:
    """Return the server that currently hosts the database, or raise ``PreflightFailed``."""
    try:
        return at.server()
    except SourceFailed as error:
        raise PreflightFailed(error.message, error.hint, passes=error.passes) from error


@contextmanager
def connected(server: Server) -> Iterator[OwnSession]:
    """Open a session to the database. A failed statement raises ``RestoreFailed``."""
    try:
        session = server.connect()
    except SourceFailed as error:
        raise PreflightFailed(error.message, error.hint, passes=error.passes) from error
    with _telling(server, session):
        yield session


@contextmanager
def maintenance(server: Server) -> Iterator[OwnSession]:
    """Open a session to the server, whether or not the target database exists."""
    first_error: DrkitError | None = None
    for database in server.doors:
        try:
            session = server.of(database).connect()
        except SourceFailed as error:
            first_error = first_error or PreflightFailed(error.message, error.hint, passes=error.passes)
            continue
        with _telling(server, session):
            yield session
        return
    assert first_error is not None  # noqa: S101 - every connection attempt failed
    raise first_error


@contextmanager
def _telling(server: Server, session: OwnSession) -> Iterator[None]:
    try:
        yield
    except StatementFailed as error:
        raise RestoreFailed(
            f"{server.shown}: {error}", "fix the cause, then: drkit restore … --resume", passes=error.lost
        ) from error
    finally:
        session.close()
