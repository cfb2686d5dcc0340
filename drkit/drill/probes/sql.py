"""Clients for the probe kinds ``sql-read`` and ``sql-write``."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.drill.probes.doors import Door
from drkit.drill.probes.port import Failed, Reply
from drkit.drill.probes.streams import verified
from drkit.drill.probes.wanted import Place
from drkit.drill.probes.wire import Login, Wire, connected
from drkit.errors import ConfigurationError
from drkit.postgres import connection

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from drkit.drill.probes.doors import Ways
    from drkit.drill.probes.wanted import Sql

APPLICATION = "drkit-drill"
_PORT = 5432
_WHO = "pg_catalog.host(pg_catalog.inet_server_addr())"
_TIMELINE = "pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8)"
SERVER = f"{_WHO}, case when pg_catalog.pg_is_in_recovery() then null else {_TIMELINE} end"
"""The server's address and, on a primary, its timeline: the first eight hex digits of the WAL file name."""

_IGNORED = frozenset({"application_name", "connect_timeout", "client_encoding", "fallback_application_name"})
_UNDERSTOOD = frozenset({"host", "hostaddr", "port", "user", "dbname", "sslmode", "sslrootcert", "sslcert", "sslkey"})
_DEFAULTS: Mapping[str, str] = {"target_session_attrs": "any", "gssencmode": "disable", "channel_binding": "prefer"}
"""Parameters that are supported only with these values."""


class SqlKind:
    """A client that runs one statement per request.

    Args:
        statement: returns the SQL for a row number.

    Raises:
        ConfigurationError: the connection string is not supported.
    """

    reopens = False

    def __init__(self, wanted: Sql, ways: Ways, statement: Callable[[int | None], str], *, writes: bool) -> None:
        self.writes = writes
        self._statement = statement
        self._login, address = understood(connection.parse(wanted.dsn, "dsn"))
        self._door = Door(wanted.connect or address, ways)

    async def open(self) -> SqlLine:
        return SqlLine(await connected(self._door, self._login), self._statement, writes=self.writes)


class SqlLine:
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

    async def ask(self, row: int | None) -> Reply:
        """Run the statement in autocommit mode."""
        columns = await self._wire.query(self._statement(row))
        try:
            server, timeline = columns
            return Reply(server or "", None if timeline is None else int(timeline, 16))
        except ValueError as error:
            raise Failed("unexpected response") from error

    def close(self) -> None:
        self._wire.close()


def understood(dsn: connection.Dsn) -> tuple[Login, Place]:
    """Return the login and the address of a connection string.

    Raises:
        ConfigurationError: the connection string is not supported.
    """
    parameters = dict(dsn.parameters)
    unsupported = [
        name
        for name, value in parameters.items()
        if name not in _IGNORED and name not in _UNDERSTOOD and _DEFAULTS.get(name) != value
    ]
    host, port = parameters.get("host", ""), parameters.get("port", str(_PORT))
    if unsupported or "," in host or "/" in host or not (host or parameters.get("hostaddr")) or not port.isdecimal():
        raise ConfigurationError(
            f"{dsn.shown}: connection string not supported by probes" + (f": {', '.join(unsupported)}" if unsupported else ""),
            "use a single TCP host and no parameters other than sslmode, sslrootcert, sslcert and sslkey",
        )
    context, needs_tls = _tls(parameters)
    user = parameters.get("user", "")
    login = Login(
        user,
        parameters.get("dbname") or user,
        APPLICATION,
        dsn.password or "",
        context,
        needs_tls,
        host or parameters.get("hostaddr", ""),
    )
    return login, Place(parameters.get("hostaddr") or host, int(port))


def _tls(given: Mapping[str, str]) -> tuple[ssl.SSLContext | None, bool]:
    """Return the TLS context for ``sslmode`` (libpq, "SSL Support"), and whether TLS is required."""
    mode, root = given.get("sslmode", "prefer"), given.get("sslrootcert", "")
    if mode in {"disable", "allow"}:
        return None, False
    try:
        if mode in {"verify-ca", "verify-full"}:
            context = verified("" if root in {"", "system"} else Path(root).read_text(encoding="ascii"))
            context.check_hostname = mode == "verify-full"
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if given.get("sslcert"):
            context.load_cert_chain(given["sslcert"], given.get("sslkey"))
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"cannot load the certificates of a probe's connection string: {error}") from error
    return context, mode != "prefer"
