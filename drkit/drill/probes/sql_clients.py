"""Clients for the probe kinds ``sql-read`` and ``sql-write``."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.common.errors import ConfigurationError
from drkit.drill.probes.probe_client import Dialer, ProbeReply, RequestFailed, create_tls_context
from drkit.drill.probes.prober_config import ProbeAddress
from drkit.drill.probes.wire import Login, Wire, connected
from drkit.drill.probes.write_ledger import TABLE
from drkit.postgres import connection
from drkit.postgres.sql_session import quote_literal

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from drkit.drill.probes.probe_client import TunnelAddresses
    from drkit.drill.probes.prober_config import SqlRequest


APPLICATION_NAME = "drkit-drill"
_DEFAULT_PORT = 5432
_SERVER_ADDRESS = "pg_catalog.host(pg_catalog.inet_server_addr())"
_TIMELINE = "pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8)"
SERVER_COLUMNS = f"{_SERVER_ADDRESS}, case when pg_catalog.pg_is_in_recovery() then null else {_TIMELINE} end"
"""The server's address and, on a primary, its timeline: the first eight hex digits of the WAL file name."""

_IGNORED_PARAMETERS = frozenset({"application_name", "connect_timeout", "client_encoding", "fallback_application_name"})
_SUPPORTED_PARAMETERS = frozenset(
    {"host", "hostaddr", "port", "user", "dbname", "sslmode", "sslrootcert", "sslcert", "sslkey"}
)
_FIXED_PARAMETERS: Mapping[str, str] = {
    "target_session_attrs": "any",
    "gssencmode": "disable",
    "channel_binding": "prefer",
}
"""Parameters that are supported only with these values."""

# Read the table too: a server that has lost its disk can still return its own address.
_READ_STATEMENT = (
    f"select {SERVER_COLUMNS} from (select pg_catalog.count(*) from (select from {TABLE} limit 1) as few) as seen"  # noqa: S608 - constants
)


class SqlProbeClient:
    """A client that runs one statement per request.

    Args:
        statement: returns the SQL for a row number.

    Raises:
        ConfigurationError: the connection string is not supported.
    """

    reconnects = False

    def __init__(
        self, request: SqlRequest, tunnels: TunnelAddresses, statement: Callable[[int | None], str], *, writes: bool
    ) -> None:
        self.writes = writes
        self._statement = statement
        self._login, address = split_dsn(connection.parse_dsn(request.dsn, "dsn"))
        self._dialer = Dialer(request.connect or address, tunnels)

    async def open(self) -> SqlProbeConnection:
        return SqlProbeConnection(await connected(self._dialer, self._login), self._statement, writes=self.writes)


class SqlProbeConnection:
    """A PostgreSQL session."""

    def __init__(self, wire: Wire, statement: Callable[[int | None], str], *, writes: bool) -> None:
        self._wire, self._statement, self._writes = wire, statement, writes

    @property
    def in_doubt(self) -> bool:
        """Whether a write was sent without a definite response."""
        return self._writes and self._wire.in_doubt

    @property
    def ended(self) -> bool:
        return self._wire.ended

    async def request(self, row: int | None) -> ProbeReply:
        """Run the statement in autocommit mode."""
        columns = await self._wire.query(self._statement(row))
        try:
            server, timeline = columns
            return ProbeReply(server or "", None if timeline is None else int(timeline, 16))
        except ValueError as error:
            raise RequestFailed("unexpected response") from error

    def close(self) -> None:
        self._wire.close()


def split_dsn(dsn: connection.Dsn) -> tuple[Login, ProbeAddress]:
    """Return the login and the address of a connection string.

    Raises:
        ConfigurationError: the connection string is not supported.
    """
    parameters = dict(dsn.parameters)
    unsupported = [
        name
        for name, value in parameters.items()
        if name not in _IGNORED_PARAMETERS
        and name not in _SUPPORTED_PARAMETERS
        and _FIXED_PARAMETERS.get(name) != value
    ]
    host, port = parameters.get("host", ""), parameters.get("port", str(_DEFAULT_PORT))
    if unsupported or "," in host or "/" in host or not (host or parameters.get("hostaddr")) or not port.isdecimal():
        raise ConfigurationError(
            f"{dsn.display_name}: connection string not supported by probes"
            + (f": {', '.join(unsupported)}" if unsupported else ""),
            "use a single TCP host and no parameters other than sslmode, sslrootcert, sslcert and sslkey",
        )
    context, needs_tls = _tls_settings(parameters)
    user = parameters.get("user", "")
    login = Login(
        user,
        parameters.get("dbname") or user,
        APPLICATION_NAME,
        dsn.password or "",
        context,
        needs_tls,
        host or parameters.get("hostaddr", ""),
    )
    return login, ProbeAddress(parameters.get("hostaddr") or host, int(port))


def _tls_settings(parameters: Mapping[str, str]) -> tuple[ssl.SSLContext | None, bool]:
    """Return the TLS context for ``sslmode`` (libpq, "SSL Support"), and whether TLS is required."""
    mode, root = parameters.get("sslmode", "prefer"), parameters.get("sslrootcert", "")
    if mode in {"disable", "allow"}:
        return None, False
    try:
        if mode in {"verify-ca", "verify-full"}:
            context = create_tls_context("" if root in {"", "system"} else Path(root).read_text(encoding="ascii"))
            context.check_hostname = mode == "verify-full"
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if parameters.get("sslcert"):
            context.load_cert_chain(parameters["sslcert"], parameters.get("sslkey"))
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"cannot load the certificates of a probe's connection string: {error}") from error
    return context, mode != "prefer"


def create_sql_read_client(request: SqlRequest, tunnels: TunnelAddresses) -> SqlProbeClient:
    """Return a client that runs a query which replicas can serve too."""
    return SqlProbeClient(request, tunnels, lambda _: _READ_STATEMENT, writes=False)


def create_sql_write_client(request: SqlRequest, probe: str, tunnels: TunnelAddresses) -> SqlProbeClient:
    """Return a client that commits one row per request, tagged with the name ``probe``."""
    tags = f"{quote_literal(request.run)}, {quote_literal(probe)}"

    def statement(row: int | None) -> str:
        return f"insert into {TABLE} (run, probe, number) values ({tags}, {row}) returning {SERVER_COLUMNS}"  # noqa: S608 - literals

    return SqlProbeClient(request, tunnels, statement, writes=True)
