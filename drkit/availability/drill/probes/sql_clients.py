"""Clients for the probe kinds ``sql-read`` and ``sql-write``.

Each request is one statement in autocommit mode. It returns the address and timeline of the PostgreSQL server that ran
it, so that the judge can detect two primaries. Every promotion increments the timeline.

A write is *in doubt* from when it is sent until PostgreSQL acknowledges it or reports an error that rolled it back. If
the request fails in between, the row may exist, and the outcome is recorded as unknown.

These clients run in the prober, the child process that sends the requests of a drill. ``ProbeClient`` and
``ProbeConnection`` in ``client.py`` document their members.
"""

from __future__ import annotations

import errno
import os
import re
import select
from collections.abc import Callable, Mapping
from typing import Any

import psycopg
from psycopg import waiting
from psycopg.abc import RV, PQGen

from drkit.availability.drill.probes.client import Dialer, ProbeReply, RequestFailed, TunnelAddresses, sanitize_reason
from drkit.availability.drill.probes.database import TABLE
from drkit.availability.drill.probes.prober_config import ProbeAddress, SqlRequest
from drkit.availability.drill.record import FailureKind
from drkit.cluster.sql import connection
from drkit.cluster.sql.session import quote_literal

APPLICATION_NAME = "drkit-drill"
_DEFAULT_PORT = 5432
_SERVER_ADDRESS = "pg_catalog.host(pg_catalog.inet_server_addr())"
_TIMELINE = "pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8)"
SERVER_COLUMNS = f"{_SERVER_ADDRESS}, case when pg_catalog.pg_is_in_recovery() then null else {_TIMELINE} end"
"""PostgreSQL's address and, on a primary, its timeline: the first eight hex digits of the WAL file name."""

_LOGIN_SQLSTATES = {
    "53300": r"too many (clients|connections)|connection slots are reserved",
    "57P03": r"^the database system is ",
    "28P01": r"^password authentication failed for user",
    "28000": r"pg_hba\.conf|^role .* (does not exist|is not permitted)",
    "3D000": r"^database .* does not exist",
}
"""Patterns of messages, by SQLSTATE. libpq gives only the message of a rejected login."""
_LOGIN_REJECTION = re.compile(r"(?:FATAL|ERROR):  (?P<message>.*)")
_POOLER_SQLSTATE = "08P01"
"""PgBouncer's code for its own errors."""
_POOLER_FULL = "no more connections"
_POOLER_REJECTION = re.compile(r"config error|authentication failed")
_TOO_MANY_CONNECTIONS = "53300"
_SERVER_LOST_SQLSTATES = ("08", "57P", "25006")
"""Connection exception, server stopping or starting, read-only transaction (PostgreSQL, appendix "Error Codes")."""
_UNDECIDED_SQLSTATES = ("08", "40003")
"""A connection exception (class 08) or "statement completion unknown" may be reported after the commit."""
_LIBPQ_REASONS = {
    "closed": r"server closed the connection|EOF detected|unexpected eof|has been closed|socket closed",
    "no TLS": r"does not support SSL",
}
"""Patterns of libpq's own messages, by the short reason that is recorded."""
_CERTIFICATE_REASONS = {
    "certificate: not valid for this host": r"does not match host name",
    "certificate: not trusted": r"certificate verify failed",
}
"""The same for a certificate that libpq rejects. No failover explains these errors."""
_ERRNO_BY_MESSAGE = {os.strerror(number): number for number in errno.errorcode}

# Read the table too: a PostgreSQL server that has lost its disk can still return its own address.
_READ_STATEMENT = (
    f"select {SERVER_COLUMNS} from (select pg_catalog.count(*) from (select from {TABLE} limit 1) as few) as seen"  # noqa: S608 - constants
)


class _Session(psycopg.AsyncConnection[tuple[Any, ...]]):
    async def wait(self, gen: PQGen[RV], *_: Any, **__: Any) -> RV:
        """Abandon a statement at once on a timeout.

        psycopg would cancel it in PostgreSQL. That takes seconds if PostgreSQL is down, and it would release a commit
        that waits for synchronous replication, which is what a drill wants to observe.
        """
        return await waiting.wait_async(gen, self.fileno(), interval=1.0)


class SqlProbeClient:
    """A client that runs one statement per request.

    Args:
        statement: returns the SQL for a row number.
    """

    reconnects = False

    def __init__(
        self, request: SqlRequest, tunnels: TunnelAddresses, statement: Callable[[int | None], str], *, writes: bool
    ) -> None:
        self.writes = writes
        self._statement = statement
        self._dsn = request.dsn

        parameters = connection.parse_dsn(request.dsn, "dsn").parameters  # registers the password for redaction
        address = request.connect
        if address is None:
            address = ProbeAddress(host=parameters["host"], port=int(parameters.get("port", _DEFAULT_PORT)))
        self._dialer = Dialer(address, tunnels)

    async def open(self) -> SqlProbeConnection:
        with self._dialer.attempt() as (host, port):
            try:
                session = await _Session.connect(
                    self._dsn,
                    hostaddr=host,
                    port=port,
                    application_name=APPLICATION_NAME,
                    client_encoding="UTF8",
                    gssencmode="disable",  # looking for Kerberos credentials would block the event loop
                    autocommit=True,
                    prepare_threshold=None,  # a pooler in transaction mode may not keep prepared statements
                )
            except psycopg.Error as error:
                raise _convert_error(error) from error

        return SqlProbeConnection(session, self._statement, writes=self.writes)


class SqlProbeConnection:
    """A PostgreSQL session."""

    def __init__(self, session: _Session, statement: Callable[[int | None], str], *, writes: bool) -> None:
        self._session = session
        self._statement = statement
        self._writes = writes
        self.in_doubt = False

    @property
    def ended(self) -> bool:
        # libpq notices a closed connection only when it is used, so ask the kernel whether the peer has hung up.
        poller = select.poll()
        poller.register(self._session, select.POLLRDHUP)
        return bool(poller.poll(0))

    async def request(self, row: int | None) -> ProbeReply:
        """Run the statement in autocommit mode."""
        # Set before the statement is sent, because a timeout can cancel this call at any await.
        self.in_doubt = self._writes

        try:
            cursor = await self._session.execute(self._statement(row))
            [(server_address, hex_timeline)] = await cursor.fetchall()

            timeline = None if hex_timeline is None else int(hex_timeline, 16)
            reply = ProbeReply(server=sanitize_reason(server_address or ""), timeline=timeline)
        except psycopg.Error as error:
            self.in_doubt = self._writes and not _is_rolled_back(error)
            raise _convert_error(error) from error
        except (TypeError, ValueError) as error:  # not one row with an address and a timeline
            raise RequestFailed("unexpected response") from error

        self.in_doubt = False
        return reply

    def close(self) -> None:
        self._session.pgconn.finish()


def _is_rolled_back(error: psycopg.Error) -> bool:
    """Return whether the error proves that the statement was not committed. A fatal error may follow the commit."""
    severity = error.diag.severity_nonlocalized or error.diag.severity
    if severity != "ERROR" or error.sqlstate is None:
        return False

    return not error.sqlstate.startswith(_UNDECIDED_SQLSTATES)


def _convert_error(error: psycopg.Error) -> RequestFailed | OSError:
    """Return the error in the form that all probes share.

    A message of PostgreSQL or PgBouncer starts with its SQLSTATE: ``57P03 the database system is starting up``.

    A network error becomes an ``OSError``. Python chooses its subclass by the errno, so ``Dialer.attempt`` gets the
    ``ConnectionRefusedError`` by which it detects a broken tunnel.
    """
    if error.sqlstate:
        return sql_failure(error.sqlstate, error.diag.message_primary or "")

    text = str(error)
    if rejection := _LOGIN_REJECTION.search(text):
        message = rejection["message"]
        sqlstate = _classify(message, _LOGIN_SQLSTATES) or _POOLER_SQLSTATE
        return sql_failure(sqlstate, message)

    # libpq ends the first line with strerror(3), as in "connection failed: Connection refused".
    first_line, _, _ = text.partition("\n")
    _, _, reason = first_line.rpartition(": ")
    if reason in _ERRNO_BY_MESSAGE:
        return OSError(_ERRNO_BY_MESSAGE[reason], reason)

    if certificate_problem := _classify(text, _CERTIFICATE_REASONS):
        return RequestFailed(certificate_problem, FailureKind.REJECTED)

    return RequestFailed(_classify(text, _LIBPQ_REASONS) or sanitize_reason(reason))


def sql_failure(sqlstate: str, message: str) -> RequestFailed:
    """Return the failure for an error of PostgreSQL or PgBouncer. PgBouncer's errors differ only in their text.

    An error that a failover can cause gets no kind. ``NO_SLOTS`` means that no connection was free. All others are
    ``REJECTED``, which the judge never attributes to a failover.
    """
    reason = sanitize_reason(f"{sqlstate} {message}")
    is_from_pooler = sqlstate == _POOLER_SQLSTATE

    if sqlstate == _TOO_MANY_CONNECTIONS or (is_from_pooler and message.startswith(_POOLER_FULL)):
        return RequestFailed(reason, FailureKind.NO_SLOTS)
    if is_from_pooler and _POOLER_REJECTION.search(message):
        return RequestFailed(reason, FailureKind.REJECTED)
    if sqlstate.startswith(_SERVER_LOST_SQLSTATES):
        return RequestFailed(reason)

    return RequestFailed(reason, FailureKind.REJECTED)


def _classify(message: str, patterns: Mapping[str, str]) -> str:
    """Return the key of the first pattern that occurs in the message, or an empty string."""
    for key, pattern in patterns.items():
        if re.search(pattern, message):
            return key

    return ""


def create_sql_read_client(request: SqlRequest, tunnels: TunnelAddresses) -> SqlProbeClient:
    """Return a client that runs a query which replicas can serve too."""
    return SqlProbeClient(request, tunnels, lambda _: _READ_STATEMENT, writes=False)


def create_sql_write_client(request: SqlRequest, probe: str, tunnels: TunnelAddresses) -> SqlProbeClient:
    """Return a client that commits one row per request, tagged with the name ``probe``."""
    tags = f"{quote_literal(request.run)}, {quote_literal(probe)}"

    def statement(row: int | None) -> str:
        return f"insert into {TABLE} (run, probe, number) values ({tags}, {row}) returning {SERVER_COLUMNS}"  # noqa: S608 - literals

    return SqlProbeClient(request, tunnels, statement, writes=True)
