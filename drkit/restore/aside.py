"""Staging databases: a dump is loaded under a temporary name and renamed once it is verified.

Clients therefore never see a partially loaded database, and an interrupted restore leaves only a staging database,
which the next restore replaces. A target database that already exists and is empty is loaded in a single transaction
instead.

Sessions can outlive the attempt that opened them: a command in a pod runs until the API server notices that its client
is gone, and PostgreSQL waits two hours by default (``tcp_keepalives_idle``). Each session therefore carries the restore
id in its ``application_name``. Only one attempt of a restore runs at a time, so it can safely terminate sessions with
its own id. Other sessions are only reported.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from drkit.errors import TargetNotEmpty, VerificationFailed
from drkit.postgres.quoting import identifier, literal
from drkit.postgres.session import DUPLICATE_DATABASE, OBJECT_IN_USE, StatementFailed
from drkit.restore import remains

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.postgres.destination import Server
    from drkit.postgres.session import Session

_PROVEN = "drkit: verified"
"""WAL is replayed in order, so a promoted replica that has this comment also has all verified data."""
_LOOKS = 5
"""In each attempt PostgreSQL waits five seconds for other sessions to exit (``CountOtherDBBackends``)."""


def working_name(database: str) -> str:
    """Return the name of the staging database. It is deterministic and fits PostgreSQL's 63-byte limit."""
    return f"drkit_unverified_{hashlib.sha256(database.encode()).hexdigest()[:16]}"


def of(server: Server) -> Server:
    """Return the same server with the staging database selected."""
    return server.of(working_name(server.database))


def exists(session: Session, database: str) -> bool:
    """Return whether the server has a database with this name."""
    query = f"select 1 from pg_catalog.pg_database where datname = {literal(database)}"  # noqa: S608 - quoted
    return session.execute(query).fetchone() is not None


def remove(session: Session, server: Server) -> None:
    """Drop the staging database if it exists.

    Raises:
        TargetNotEmpty: another restore is using it.
    """
    statement = f"drop database if exists {identifier(working_name(server.database))}"
    _alone(session, server, lambda: session.execute(statement))


def _alone(session: Session, server: Server, act: Callable[[], object]) -> None:
    """Terminate this restore's stale sessions, then run an operation that needs the staging database unused.

    Raises:
        TargetNotEmpty: another client is connected.
    """
    staging = of(server)
    for attempts_left in range(_LOOKS, 0, -1):
        terminated = remains.end(session, staging)
        try:
            act()
        except StatementFailed as error:
            if error.sqlstate != OBJECT_IN_USE:
                raise
            if not terminated or attempts_left == 1:
                raise TargetNotEmpty(
                    f"{server.shown} is being restored by another drkit: {error}", remains.hint(session, staging)
                ) from error
        else:
            return


def mark_proven(session: Session, server: Server) -> None:
    """Mark the staging database as verified, unless it has already been renamed."""
    staging = working_name(server.database)
    if exists(session, staging):
        session.execute(f"comment on database {identifier(staging)} is {literal(_PROVEN)}")


def publish(session: Session, server: Server) -> None:
    """Give the staging database its final name, unless it has already been renamed.

    Raises:
        TargetNotEmpty: the final name is taken, or a client is connected to the staging database.
        VerificationFailed: the staging database is not marked as verified.
    """
    staging = working_name(server.database)
    if not exists(session, staging):
        return
    _see_proven(session, server, staging)
    try:
        _alone(session, server, lambda: _rename(session, server, staging))
    except StatementFailed as error:
        if error.sqlstate != DUPLICATE_DATABASE:
            raise
        raise TargetNotEmpty(
            f"{server.shown} was created by another client during the restore; the restored data is in {staging}",
            "drop or rename the conflicting database, then: drkit restore … --resume",
        ) from error


def _see_proven(session: Session, server: Server, database: str) -> None:
    query = "select pg_catalog.shobj_description(oid, 'pg_database') from pg_catalog.pg_database where datname = "
    row = session.execute(query + literal(database)).fetchone()
    if row is None or row[0] != _PROVEN:
        raise VerificationFailed(
            f"{server.shown}: staging database {working_name(server.database)} is not the one that was verified: "
            "a failover or another restore has replaced it",
            "start again without --resume",
        )


def _rename(session: Session, server: Server, working: str) -> None:
    session.execute("begin")
    try:
        session.execute(f"alter database {identifier(working)} rename to {identifier(server.database)}")
        # Check again: up to the rename, a restore on another machine could have swapped in an empty database.
        _see_proven(session, server, server.database)
        session.execute(f"comment on database {identifier(server.database)} is null")
    except (StatementFailed, VerificationFailed):
        session.execute("rollback")
        raise
    session.execute("commit")
