"""Staging databases: a dump is loaded under a temporary name and renamed once it is verified.

Clients therefore never see a partially loaded database, and an interrupted restore leaves only a staging database,
which the next restore replaces. A target database that already exists and is empty is loaded in a single transaction
instead. If PostgreSQL refuses that, it is loaded in several, and holds a *marker* until it is verified: an empty schema
or type. That is not the mark of ``mark_verified``, a comment without which no staging database is renamed.

A ``DatabaseServer`` names a PostgreSQL server and one database on it. The functions that look for, drop or rename a
staging database take the one with the final name.

Sessions can outlive the attempt that opened them: a command in a pod runs until the API server notices that its client
exited, and PostgreSQL waits two hours by default (``tcp_keepalives_idle``). Each session therefore carries the restore
id in its ``application_name``. Only one attempt of a restore runs at a time, so it can safely terminate sessions with
its own id. Other sessions are only reported.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from contextlib import closing

from drkit.cluster.sql.connection import APPLICATION_NAME
from drkit.cluster.sql.session import (
    DUPLICATE_DATABASE,
    OBJECT_IN_USE,
    SqlSession,
    StatementFailed,
    quote_identifier,
    quote_literal,
    try_statement,
)
from drkit.common.errors import TargetNotEmpty, VerificationFailed
from drkit.sources.postgres.client.database_access import DatabaseServer
from drkit.sources.postgres.leftover_marks import add_to_comment, read_comment
from drkit.sources.postgres.source_settings import neutralize_session

_VERIFIED_COMMENT = "drkit: verified"
"""WAL is replayed in order, so a promoted replica that has this comment also has all verified data."""
_MARKER = "drkit_unverified"
# Dropping the marker must not fire the restored event triggers. They are disabled one by one, because before version
# 17 no setting suspends one that is enabled ALWAYS.
_REMOVE_MARKER = f"""do $$ declare
    triggers name[] := array(
        select evtname from pg_event_trigger where evtenabled = 'A' and pg_has_role(evtowner, 'usage'));
    item name;
begin
    foreach item in array triggers loop execute format('alter event trigger %I disable', item); end loop;
    drop schema if exists {_MARKER};
    drop type if exists public.{_MARKER};
    foreach item in array triggers loop execute format('alter event trigger %I enable always', item); end loop;
end $$"""  # noqa: S608 - a constant
_IN_USE_ATTEMPTS = 5
"""In each attempt PostgreSQL waits five seconds for other sessions to exit (``CountOtherDBBackends``)."""

_SESSIONS = "from pg_catalog.pg_stat_activity where pid <> pg_catalog.pg_backend_pid() and datname = "
_MAX_LISTED_SESSIONS = 3


def staging_name(database: str) -> str:
    """Return the name of the staging database. It is deterministic and fits PostgreSQL's 63-byte limit."""
    return f"drkit_unverified_{hashlib.sha256(database.encode()).hexdigest()[:16]}"


def staging_server(server: DatabaseServer) -> DatabaseServer:
    """Return the same server with the staging database selected."""
    return server.with_database(staging_name(server.database))


def database_exists(session: SqlSession, database: str) -> bool:
    """Return whether the server has a database with this name."""
    query = f"select 1 from pg_catalog.pg_database where datname = {quote_literal(database)}"  # noqa: S608 - quoted
    return session.execute(query).fetchone() is not None


def has_own_staging(session: SqlSession, server: DatabaseServer) -> bool:
    """Return whether the staging database exists, and belongs to the session's user or to a superuser.

    The owner matters, because any role with CREATEDB could create a database of that name to receive the data.
    """
    query = """select 1 from pg_catalog.pg_database join pg_catalog.pg_roles r on r.oid = datdba
        where (rolsuper or rolname = current_user) and datname = """
    return session.execute(query + quote_literal(staging_name(server.database))).fetchone() is not None


def drop_staging(session: SqlSession, server: DatabaseServer) -> None:
    """Drop the staging database if it exists.

    Raises:
        TargetNotEmpty: another restore is using it.
    """
    statement = f"drop database if exists {quote_identifier(staging_name(server.database))}"

    def drop() -> None:
        _drop_subscriptions(session, staging_server(server))
        session.execute(statement)

    _run_exclusively(session, server, drop)


def _drop_subscriptions(session: SqlSession, staging: DatabaseServer) -> None:
    """Drop the subscriptions that keep an unused database from being dropped, but not their slots on the publisher."""
    query = "select subname from pg_subscription join pg_database d on d.oid = subdbid where datname = "
    names = [quote_identifier(name) for (name,) in session.execute(query + quote_literal(staging.database)).fetchall()]
    if not names or _other_applications(session, staging):
        return

    with closing(staging.connect()) as inside:
        neutralize_session(inside)
        for name in names:
            inside.execute(f"alter subscription {name} disable")
            inside.execute(f"alter subscription {name} set (slot_name = none)")
            inside.execute(f"drop subscription {name}")


def _other_applications(session: SqlSession, server: DatabaseServer) -> list[str]:
    """Return the application name of each client in the database that is not this restore."""
    query = f"select coalesce(application_name, '') {_SESSIONS}{quote_literal(server.database)} and usename is not null"
    return [name for (name,) in session.execute(query).fetchall() if name != server.application]


def _in_use_error(session: SqlSession, server: DatabaseServer, error: StatementFailed) -> TargetNotEmpty:
    staging = staging_server(server)
    if any(name.startswith(APPLICATION_NAME) for name in _other_applications(session, staging)):
        return TargetNotEmpty(
            f"{server.display_name} is being restored by another drkit: {error}", in_use_hint(session, staging)
        )

    sessions = describe_sessions(session, staging)
    action = f"close the sessions {sessions}" if sessions else "remove its replication slots and prepared transactions"
    return TargetNotEmpty(f"{server.display_name}: the staging database is in use: {error}", action)


def admit_granted_roles(session: SqlSession, database: str) -> None:
    """Let only superusers and roles with a grant connect to a new staging database.

    It was created with a connection limit of 0, which would also keep out the temporary role that loads it.
    """
    is_superuser = bool(session.execute("select 1 where current_setting('is_superuser')::bool").fetchall())
    if not is_superuser:  # only a superuser's staging database has the limit
        return

    session.execute(f"revoke connect on database {quote_identifier(database)} from public")
    session.execute(f"alter database {quote_identifier(database)} connection limit -1")


def admit_all_roles(session: SqlSession, database: str) -> None:
    """Let every role connect to a former staging database, as to any new database."""
    session.execute(f"alter database {quote_identifier(database)} connection limit -1")
    session.execute(f"grant connect on database {quote_identifier(database)} to public")


def mark_unverified(session: SqlSession) -> None:
    """Mark an existing database as holding a load that is not verified yet, and that a resumed restore may drop."""
    # The marker is a schema or a type, because the user may have the privilege to create only one of the two.
    refusal = try_statement(session, f"create schema if not exists {_MARKER}")
    if refusal and not find_marker(session):
        session.execute(f"create type public.{_MARKER} as enum ()")


def find_marker(session: SqlSession) -> int:
    """Return the id of the transaction that ran ``mark_unverified`` in the database, or 0 without a marker."""
    row = session.execute(
        f"select xmin::text from pg_namespace where nspname = '{_MARKER}'"  # noqa: S608 - a constant
        f" union select xmin::text from pg_type where typname = '{_MARKER}'"
    ).fetchone()
    if not row:
        return 0

    (transaction_id,) = row
    return int(transaction_id)


def remove_marker(session: SqlSession) -> None:
    """Remove the marker of ``mark_unverified``, if the database has it."""
    if find_marker(session):
        session.execute(_REMOVE_MARKER)


def _run_exclusively(session: SqlSession, server: DatabaseServer, operation: Callable[[], object]) -> None:
    """Terminate this restore's stale sessions, then run an operation that needs the staging database unused.

    Raises:
        TargetNotEmpty: another client is connected.
    """
    staging = staging_server(server)

    for attempt in range(1, _IN_USE_ATTEMPTS + 1):
        terminated = terminate_stale_sessions(session, staging)
        try:
            operation()
        except StatementFailed as error:
            if error.sqlstate != OBJECT_IN_USE:
                raise

            # Another attempt helps only if a terminated session may still be exiting.
            if not terminated or attempt == _IN_USE_ATTEMPTS:
                raise _in_use_error(session, server, error) from error
        else:
            return


def mark_verified(session: SqlSession, server: DatabaseServer) -> None:
    """Mark the staging database as verified, unless it has already been renamed."""
    staging = staging_name(server.database)
    if database_exists(session, staging):
        add_to_comment(session, staging, _VERIFIED_COMMENT)


def rename_staging(session: SqlSession, server: DatabaseServer) -> None:
    """Give the staging database its final name, unless it has already been renamed.

    Raises:
        TargetNotEmpty: the final name is taken, or a client is connected to the staging database.
        VerificationFailed: the staging database is not marked as verified.
    """
    staging = staging_name(server.database)
    if not database_exists(session, staging):
        return

    require_verified(session, server, staging)

    try:
        _run_exclusively(session, server, lambda: _rename(session, server))
    except StatementFailed as error:
        if error.sqlstate != DUPLICATE_DATABASE:
            raise
        raise TargetNotEmpty(
            f"{server.display_name} was created by another client during "
            f"the restore; the restored data is in {staging}",
            "drop or rename the conflicting database",
        ) from error


def require_verified(session: SqlSession, server: DatabaseServer, database: str) -> None:
    """Raise ``VerificationFailed`` unless a database has the mark of ``mark_verified``."""
    if not read_comment(session, database).endswith(_VERIFIED_COMMENT):
        raise VerificationFailed(
            f"{server.display_name}: staging database {staging_name(server.database)} "
            "is not the one that was verified: "
            "a failover or another restore has replaced it",
            "start again without --resume",
            explains_resume=True,
        )


def _rename(session: SqlSession, server: DatabaseServer) -> None:
    session.execute("begin")
    try:
        publish_staging(session, server)
    except (StatementFailed, VerificationFailed):
        session.execute("rollback")
        raise

    session.execute("commit")


def publish_staging(session: SqlSession, server: DatabaseServer) -> None:
    """Rename the staging database and open it to clients, in the caller's transaction."""
    name = quote_identifier(server.database)
    session.execute(f"alter database {quote_identifier(staging_name(server.database))} rename to {name}")

    # Check again: up to the rename, a restore on another machine could have swapped in an empty database.
    require_verified(session, server, server.database)

    session.execute(f"comment on database {name} is null")
    admit_all_roles(session, server.database)


def application_name(restore_id: str) -> str:
    """Return the ``application_name`` of a restore's sessions.

    The id must be shorter than 50 characters, because PostgreSQL truncates the name at 63.
    """
    return f"{APPLICATION_NAME} {restore_id}"


def terminate_stale_sessions(session: SqlSession, server: DatabaseServer) -> int:
    """Signal this restore's other sessions in the database to terminate, and return their number.

    The sessions exit asynchronously. No other step of the restore may be using the database. Nothing is terminated if
    the server's application name carries no restore id.
    """
    if server.application == APPLICATION_NAME:
        return 0

    clause = f"{_SESSIONS}{quote_literal(server.database)} and application_name = {quote_literal(server.application)}"
    return len(session.execute(f"select pg_catalog.pg_terminate_backend(pid) {clause}").fetchall())


def describe_sessions(session: SqlSession, server: DatabaseServer) -> str:
    """List the other visible sessions in the database, for messages."""
    query = f"select pid, coalesce(application_name, ''), count(*) over () {_SESSIONS}{quote_literal(server.database)}"
    rows = session.execute(f"{query} order by pid limit {_MAX_LISTED_SESSIONS}").fetchall()
    if not rows:
        return ""

    listed = ", ".join(f"{pid} ({name})" if name else str(pid) for pid, name, _ in rows)
    _, _, total = rows[0]
    unlisted = total - len(rows)

    return f"{listed} and {unlisted} more" if unlisted else listed


def in_use_hint(session: SqlSession, server: DatabaseServer) -> str:
    """Return the hint for a database that another restore is using."""
    return (
        f"wait for the other restore to finish; its sessions in {server.database} are "
        f"{describe_sessions(session, server) or 'not visible'}. "
        "If it was interrupted, wait for them to time out or run: select pg_terminate_backend(PID)"
    )
