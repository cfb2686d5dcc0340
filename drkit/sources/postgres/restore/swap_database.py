"""Replacing a live database with a verified staging database, in one transaction.

``drkit undo`` has loaded the backup into the *staging* database, under a temporary name. The live one is not dropped,
but kept under another name. A restore replaces an empty database that does not fit the dump in the same way.

The transaction renames both, and gives the new one its owner, privileges and settings. A client therefore finds either
database complete, and a crash leaves nothing to repair. While a rename waits for the sessions of a database to end, its
lock keeps new ones out. A second session ends them during that time.
"""

from __future__ import annotations

import hashlib
from concurrent.futures import wait
from contextlib import AbstractContextManager

from drkit.cluster.sql.session import SqlSession, quote_identifier, quote_literal, try_statement
from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.sources.postgres import system_catalog
from drkit.sources.postgres.client.database_access import DatabaseServer
from drkit.sources.postgres.details import DatabaseProperties
from drkit.sources.postgres.leftover_marks import mark_leftover
from drkit.sources.postgres.restore.staging_database import (
    database_exists,
    has_own_staging,
    publish_staging,
    require_verified,
    staging_name,
    staging_server,
    terminate_stale_sessions,
)
from drkit.sources.postgres.restore.target_database import (
    TargetDatabase,
    database_session,
    fetch_one,
    maintenance_session,
    read_live_properties,
    retry_on_failover,
)

MAX_NAME_BYTES = 63
_POLL_SECONDS = 0.1

# These change their owner one by one, because REASSIGN OWNED would also give away the original database.
# Sequences come last, because that of a column can change its owner only together with its table.
_OWNED_OBJECTS = """
select case o.type when 'statistics object' then 'statistics' else o.type end, o.identity
  from pg_catalog.pg_shdepend, pg_catalog.pg_identify_object(classid, objid, 0) o
 where dbid = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
   and deptype = 'o' and pg_catalog.pg_get_userbyid(refobjid) = {}
   and o.type not in ('extension', 'default acl', 'user mapping',
                      'event trigger', 'subscription', 'foreign-data wrapper')
   and (classid, objid) not in (select d.classid, d.objid from pg_catalog.pg_depend d where d.deptype = 'e')
 order by o.type <> 'schema', o.type = 'sequence'"""


def kept_name(database: str, restore_id: str) -> str:
    """Return the name under which a replaced database is kept: ``drkit_before_TIME_shop``. Backups leave it out.

    Args:
        restore_id: its part before the first hyphen is the time. Any other short label will do too.
    """
    restore_time, _, _ = restore_id.partition("-")
    prefix = f"drkit_before_{restore_time}_"

    if len((prefix + database).encode()) <= MAX_NAME_BYTES:
        return prefix + database
    return prefix + hashlib.sha256(database.encode()).hexdigest()[:16]


def is_kept_name(name: str, database: str) -> bool:
    """Return whether any restore could have given this name to the database that it has replaced."""
    restore_time, _, _ = name.removeprefix("drkit_before_").partition("_")
    return name == kept_name(database, restore_time)


def find_owner(server: DatabaseServer) -> str | None:
    """Return the owner of the database, or None if the database does not exist."""
    query = "select pg_catalog.pg_get_userbyid(datdba) from pg_catalog.pg_database where datname = "
    with maintenance_session(server) as session:
        row = session.execute(query + quote_literal(server.database)).fetchone()

    if not row:
        return None
    (owner,) = row
    return str(owner)


def drop_database(session: SqlSession, name: str) -> str:
    """Disconnect the clients of a database and drop it. Return why PostgreSQL has refused that, or an empty string."""
    clients = f"from pg_stat_activity where datname = {quote_literal(name)} and usename is not null"
    try_statement(session, f"select pg_terminate_backend(pid) {clients}")
    return try_statement(session, f"drop database if exists {quote_identifier(name)}")


def drop_if_empty(server: DatabaseServer, name: str) -> bool:
    """Drop a database that has no objects, and return whether that was done."""
    with database_session(server.with_database(name)) as session:
        if system_catalog.list_user_objects(session):
            return False

    with maintenance_session(server) as session:
        return not drop_database(session, name)


def swap_database(database: TargetDatabase, kept: str) -> bool:
    """Swap the staging database in, and return whether an old one has got the name ``kept``. Idempotent."""

    def step(server: DatabaseServer, _: int) -> bool:
        with _session_outside(server) as session, _session_outside(server) as second:
            if has_own_staging(session, server):
                _swap(session, second, server, database, kept)
            return database_exists(session, kept)

    return retry_on_failover(database.destination, step)


def _session_outside(server: DatabaseServer) -> AbstractContextManager[SqlSession]:
    """Connect to another database, because a session cannot rename its own."""
    if server.database == "postgres":
        return database_session(server.with_database("template1"))
    return maintenance_session(server.with_database("postgres"))


def _swap(session: SqlSession, second: SqlSession, server: DatabaseServer, database: TargetDatabase, kept: str) -> None:
    require_verified(session, server, staging_name(server.database))

    properties = database.details.properties.replace(comment=None)
    if database.keeps_properties and database_exists(session, server.database):
        properties = _hand_over(server, properties.owner)

    terminate_stale_sessions(session, staging_server(server))

    session.execute("begin")  # after an error, the end of the session rolls it back
    if database_exists(session, server.database):
        _rename_live(session, second, server, kept)
        mark_leftover(session, kept, database.setup_ids)
    publish_staging(session, server)
    _set_properties(session, server.database, properties)
    session.execute("commit")


def _hand_over(server: DatabaseServer, original_owner: str) -> DatabaseProperties:
    """Give the staged objects of the original's owner to the live database's owner. Return the live properties."""
    properties = read_live_properties(server)
    owner = properties.owner

    with database_session(staging_server(server)) as session:
        # A superuser has access anyway, and must not become the owner of another role's functions.
        if owner != original_owner and not _is_superuser(session, owner):
            for kind, name in session.execute(_OWNED_OBJECTS.format(quote_literal(original_owner))).fetchall():
                session.execute(f"alter {kind} {name} owner to {quote_identifier(owner)}")

    return properties


def _is_superuser(session: SqlSession, role: str) -> bool:
    query = "select rolsuper from pg_catalog.pg_roles where rolname = "
    (is_superuser,) = fetch_one(session, query + quote_literal(role))
    return bool(is_superuser)


def _rename_live(session: SqlSession, second: SqlSession, server: DatabaseServer, kept: str) -> None:
    """Rename the live database in one session, while the second one disconnects its clients."""
    (oid,) = fetch_one(session, "select oid from pg_database where datname = " + quote_literal(server.database))  # noqa: S608 - quoted
    clients = f"from pg_stat_activity where datid = {int(oid)} and usename is not null"
    rename = f"alter database {quote_identifier(server.database)} rename to {quote_identifier(kept)}"

    refusal = ""
    session.execute("set local lock_timeout = '10s'")
    with process.thread_pool(1, "rename") as pool:
        renaming = pool.submit(session.execute, rename)
        while wait([renaming], _POLL_SECONDS).not_done:
            refusal = try_statement(second, f"select pg_terminate_backend(pid) {clients}")

    if renaming.exception() and refusal:
        raise RestoreFailed(
            f"{server.display_name} was not replaced, because its clients cannot be disconnected: {refusal}",
            "stop them, or grant pg_signal_backend to the user of the dsn",
        )
    renaming.result()


def _set_properties(session: SqlSession, name: str, original: DatabaseProperties) -> None:
    """Set what clients depend on. A later step adds the comment, and reports what was refused here."""
    owner = f"alter database {quote_identifier(name)} owner to {quote_identifier(original.owner)}"
    for statement in (owner, *system_catalog.property_statements(name, original, current=DatabaseProperties())):
        session.execute("savepoint property")
        if try_statement(session, statement):  # it returns the reason for a refusal
            session.execute("rollback to savepoint property")
