"""How a PostgreSQL database is reached, with the password kept out of arguments, environments and files."""

from __future__ import annotations

import os
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.errors import ConfigurationError
from drkit.masking import register

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    import psycopg

APPLICATION = "drkit"
"""What sessions are called in their server."""
_CONNECT_SECONDS = 15
_LENT = (
    "a pooler in transaction mode answers there, and what is set for a dump or a load would stay in sessions that "
    "applications get next: expected the server itself, or a pooler in session mode"
)
_LOOKS = 3
"""A pooler that gives its sessions in turn may give each client its own again, once."""

SAFE_SETTINGS = {
    "search_path": "",
    "standard_conforming_strings": "on",
    "quote_all_identifiers": "off",
    "exit_on_error": "off",
}
"""Overrides for ``ALTER DATABASE … SET``, with which an owner could change the meaning of drkit's statements."""
# Other users keep the role: they may depend on it for their privileges, and an administrator made them its members.
_UNDO_DATABASE_ROLE = """
select set_config('role', 'none', false) from pg_db_role_setting s join pg_database d on d.oid = s.setdatabase
 where d.datname = current_database() and s.setrole = 0 and 'role=' || current_setting('role') = any (s.setconfig)
   and (select rolsuper from pg_roles where rolname = session_user)"""
_PROTECT = "".join(f"set {name} = '{value}';" for name, value in SAFE_SETTINGS.items()) + _UNDO_DATABASE_ROLE


@dataclass(frozen=True, repr=False)
class Dsn:
    """A parsed connection string: libpq's parameters without the password, and the password."""

    parameters: Mapping[str, str]
    password: str | None
    application: str = APPLICATION
    """What its sessions are called in the server, and those of PostgreSQL's programs."""
    trust_settings: bool = field(default=False, kw_only=True)
    """Whether sessions keep the database's settings. Only for disposable servers that drkit has started itself."""

    def __repr__(self) -> str:
        return f"Dsn({self.shown})"

    @property
    def database(self) -> str:
        """The database's name; libpq's default is the user's."""
        return self.parameters.get("dbname") or self.parameters.get("user") or ""

    @property
    def shown(self) -> str:
        """For messages: ``user@host:port/database``."""
        host = self.parameters.get("host") or self.parameters.get("hostaddr") or "local socket"
        port = self.parameters.get("port", "5432")
        return f"{self.parameters.get('user', '')}@{host}:{port}/{self.database}"

    def with_database(self, name: str) -> Dsn:
        """The same server and user, another database."""
        return replace(self, parameters={**self.parameters, "dbname": name})

    def connect(self) -> psycopg.Connection[tuple[Any, ...]]:
        """A new connection, of which each statement is a transaction of its own.

        Raises:
            psycopg.OperationalError: the server refused or does not answer, or a pooler in transaction mode does.
        """
        connection = self._connect()
        try:
            self._see_own(connection)
            # Poolers refuse start-up options, and in transaction mode they would hand these settings to applications.
            if not self.trust_settings:
                connection.execute(_PROTECT)
        except BaseException:
            connection.close()
            raise
        return connection

    def _see_own(self, connection: psycopg.Connection[Any]) -> None:
        """See that nobody else gets the session that a connection has.

        Raises:
            psycopg.OperationalError: a pooler lends it.
        """
        import psycopg  # noqa: PLC0415 - see _connect

        # A pooler tells its clients of no real session: only behind one there is more to ask.
        if _session(connection) == connection.info.backend_pid:
            return
        with self._connect() as other:
            if _is_lent(connection, other):
                raise psycopg.OperationalError(_LENT)

    def _connect(self) -> psycopg.Connection[tuple[Any, ...]]:
        import psycopg  # noqa: PLC0415 - a quarter of a second that `drkit --help` need not pay

        parameters: dict[str, Any] = {"connect_timeout": _CONNECT_SECONDS, **self.parameters}
        if self.password is not None:
            parameters["password"] = self.password
        parameters["application_name"] = self.application
        parameters["client_encoding"] = "UTF8"
        connection = psycopg.connect(autocommit=True, **parameters)
        connection.prepare_threshold = None  # works through any pooler that is in session mode
        return connection


def _is_lent(connection: psycopg.Connection[Any], other: psycopg.Connection[Any]) -> bool:
    """Whether a pooler lends sessions of the server for a transaction: one client's is then another's soon."""
    own = _session(connection)
    for _ in range(_LOOKS):
        with other.transaction():
            if _session(other) == own or _session(connection) != own:
                return True
    return False


def _session(connection: psycopg.Connection[Any]) -> int:
    """Which session of the server answers."""
    row = connection.execute("select pg_catalog.pg_backend_pid()").fetchone()
    assert row is not None  # noqa: S101 - a function call has one row
    return int(row[0])


def parse(text: str, what: str) -> Dsn:
    """Read a connection string, an address (``postgresql://…``) or keywords (``host=… dbname=…``).

    Args:
        text: the connection string.
        what: its name in messages, such as ``databases.billing.dsn``.

    Raises:
        ConfigurationError: libpq does not understand it.
    """
    import psycopg  # noqa: PLC0415 - see Dsn.connect
    from psycopg.conninfo import conninfo_to_dict  # noqa: PLC0415 - see Dsn.connect

    try:
        # A NUL would end the string for libpq, in silence.
        text = text.replace("\0", "\N{REPLACEMENT CHARACTER}=")
        parameters = {key: str(value) for key, value in conninfo_to_dict(text).items() if value is not None}
    except psycopg.ProgrammingError:
        # libpq's words repeat the string, password and all.
        raise ConfigurationError(
            f"{what}: not a PostgreSQL connection string", "expected postgresql://USER:PASSWORD@HOST:PORT/DATABASE"
        ) from None
    password = parameters.pop("password", None)
    if password:
        register(password)
    return Dsn(parameters, password or None)


@contextmanager
def libpq_environment(dsn: Dsn) -> Iterator[tuple[dict[str, str], tuple[int, ...]]]:
    """Environment and descriptors with which PostgreSQL's programs reach ``dsn``.

    The password is in a file that exists in memory alone and only while someone has it open; libpq reads it as a
    password file (libpq, "The Password File").
    """
    env = process.clean_environment()
    env.update(_variables(dsn))
    env["PGAPPNAME"] = dsn.application
    env.setdefault("PGCONNECT_TIMEOUT", str(_CONNECT_SECONDS))
    # Times are written in the session's zone: in one zone everywhere, equal contents give equal dumps.
    env["PGTZ"] = "UTC"
    if dsn.password is None:
        yield env, ()
        return
    memory = os.memfd_create("pgpass")
    try:
        os.fchmod(memory, 0o600)
        escaped = dsn.password.replace("\\", "\\\\").replace(":", "\\:")
        os.write(memory, f"*:*:*:*:{escaped}\n".encode())
        yield {**env, "PGPASSFILE": f"/proc/self/fd/{memory}"}, (memory,)
    finally:
        os.close(memory)


def _variables(dsn: Dsn) -> dict[str, str]:
    """Libpq's environment variable for each parameter that has one."""
    from psycopg import pq  # noqa: PLC0415 - see Dsn.connect

    names = {option.keyword.decode(): option.envvar for option in pq.Conninfo.get_defaults()}
    variables = {}
    for keyword, value in dsn.parameters.items():
        variable = names.get(keyword)
        if variable:
            variables[variable.decode()] = value
    return variables
