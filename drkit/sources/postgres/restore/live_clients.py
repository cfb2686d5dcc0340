"""What is connected to a live database that an undo replaces: clients, logical replication slots and subscriptions.

A client that keeps running may have cached rows that the restored database does not have. Slots and subscriptions stay
with the previous database. The preview and the last lines of an undo name each, and say what to do.
"""

from __future__ import annotations

from typing import NamedTuple

from drkit.cluster.sql.connection import APPLICATION_NAME
from drkit.cluster.sql.session import quote_identifier, quote_literal
from drkit.common.text_format import join_truncated
from drkit.sources.postgres.client.database_access import DatabaseServer
from drkit.sources.postgres.restore.target_database import maintenance_session

_MAX_LISTED = 10

# Without pg_read_all_stats, the type and the address of another role's session are null.
_CLIENTS = """
select distinct usename::text, coalesce(application_name, ''), coalesce(pg_catalog.host(client_addr), '')
  from pg_catalog.pg_stat_activity
 where datname = {} and usename is not null and coalesce(backend_type, 'client backend') = 'client backend'
   and pid <> pg_catalog.pg_backend_pid()"""
_ENABLED_SUBSCRIPTIONS = """
select subname from pg_catalog.pg_subscription join pg_catalog.pg_database d on d.oid = subdbid
 where subenabled and datname = {}"""
_LOGICAL_SLOTS = "select slot_name from pg_catalog.pg_replication_slots where database = {}"


class DatabaseClient(NamedTuple):
    """The sessions that have the same role, program and address."""

    role: str
    application: str
    address: str
    """An IP address. Empty for a Unix socket, or if drkit's user may not see it."""

    def __str__(self) -> str:
        application = f" ({self.application})" if self.application else ""
        origin = f" from {self.address}" if self.address else ""
        return f"{self.role}{application}{origin}"


def list_clients(server: DatabaseServer) -> list[DatabaseClient]:
    """Return the clients of the server's database other than drkit, sorted. A missing database has none."""
    with maintenance_session(server) as session:
        rows = session.execute(_CLIENTS.format(quote_literal(server.database))).fetchall()

    clients = (DatabaseClient(*(str(value or "") for value in row)) for row in rows)
    return sorted(client for client in clients if client.application.partition(" ")[0] != APPLICATION_NAME)


def forecast_left_behind(server: DatabaseServer) -> list[str]:
    """Return the preview's warnings about the clients, slots and subscriptions of a database that will be replaced."""
    name = server.database
    subscriptions, slots = _list_replication(server, name)

    warnings = []
    if clients := list_clients(server):
        warnings.append(
            f"connected to {name}: {_format_clients(clients)}; stop each client that runs outside the cluster, and"
            " start it after the undo: it may have cached rows that the backup does not have"
        )
    warnings += [
        f"subscription {subscription} will keep writing to the previous {name}; disable it before the undo"
        for subscription in subscriptions
    ]
    warnings += [
        f"replication slot {slot} will stay with the previous {name}, and its consumer will get no further changes;"
        " after the undo, drop the slot and set up its consumer again"
        for slot in slots
    ]
    return warnings


def describe_disconnected(database: str, clients: list[DatabaseClient]) -> str:
    """Return the warning for the clients that were still connected when their database was replaced."""
    return (
        f"restart these clients of {database}, which drkit could not stop: {_format_clients(clients)};"
        " they may have cached rows that the restored database does not have"
    )


def describe_replication_left_behind(server: DatabaseServer, kept: str) -> list[str]:
    """Return a warning for each subscription and logical replication slot that has followed the renamed database."""
    subscriptions, slots = _list_replication(server, kept)

    warnings = [
        f"subscription {name} still writes to {kept}, and {server.database} does not get these rows;"
        f" run in {kept}: ALTER SUBSCRIPTION {quote_identifier(name)} DISABLE"
        for name in subscriptions
    ]
    warnings += [
        f"replication slot {name} belongs to {kept} and holds back WAL; set up its consumer again,"
        f" and run: SELECT pg_drop_replication_slot({quote_literal(name)})"
        for name in slots
    ]
    return warnings


def _list_replication(server: DatabaseServer, database: str) -> tuple[list[str], list[str]]:
    """Return the names of a database's enabled subscriptions, and those of its slots."""
    with maintenance_session(server) as session:
        subscriptions = session.execute(_ENABLED_SUBSCRIPTIONS.format(quote_literal(database))).fetchall()
        slots = session.execute(_LOGICAL_SLOTS.format(quote_literal(database))).fetchall()

    return [str(name) for (name,) in subscriptions], [str(name) for (name,) in slots]


def _format_clients(clients: list[DatabaseClient]) -> str:
    return join_truncated([str(client) for client in clients], _MAX_LISTED)
