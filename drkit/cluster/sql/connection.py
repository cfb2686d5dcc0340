"""Connect to PostgreSQL without exposing the password in arguments, environment variables or files.

The owner of a database is not trusted, but can store settings that apply to drkit's sessions (see ``stored_settings``).
``Dsn.connect`` overrides them in these steps:

1. It logs in without start-up options, because a pooler would refuse those.
2. It refuses a pooler in transaction mode, which would hand drkit's settings on to applications.
3. It overrides the settings with statements.

A stored setting can end the session before the last step. Then the steps are repeated with start-up options.
Those are settings such as ``-c statement_timeout=0`` that the client sends with its login, so they apply at once.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from drkit.cluster.sql.stored_settings import OVERRIDE_STORED_SETTINGS, UNKNOWN_MAJOR, startup_options
from drkit.common import process
from drkit.common.errors import ConfigurationError, DrkitError
from drkit.common.redaction import register_secret
from drkit.common.system_calls import memfd_create

if TYPE_CHECKING:
    import psycopg


ServerAddress = tuple[str | None, ...]
"""The parameters ``host``, ``hostaddr``, ``port`` and ``service``; None for one that is not set."""

APPLICATION_NAME = "drkit"
"""The default ``application_name``."""
_CONNECT_SECONDS = 15
_TRANSACTION_POOLER_MESSAGE = (
    "this address is a pooler in transaction mode, which would leak drkit's session settings to applications: "
    "connect to the server itself, or to a pooler in session mode"
)
_POOLER_CHECKS = 3
"""How often to compare backends. Once is not enough: a round-robin pooler may give each client its previous one."""

SAFE_SETTINGS = {
    "search_path": "",
    "standard_conforming_strings": "on",
    "quote_all_identifiers": "off",
    "exit_on_error": "off",
}
"""Overrides for ``ALTER DATABASE … SET``, with which an owner could change the meaning of drkit's statements."""

UNDO_DATABASE_ROLE = """
select set_config('role', 'none', false) from pg_db_role_setting s join pg_database d on d.oid = s.setdatabase
 where d.datname = current_database() and s.setrole = 0 and 'role=' || current_setting('role') = any (s.setconfig)
   and (select rolsuper from pg_roles where rolname = session_user)"""
"""Undoes ``ALTER DATABASE … SET role`` in the session of a superuser.

Other users keep the role: they may depend on it for their privileges, and an administrator made them its members.
"""

_READ_COMMITTED = "set transaction isolation level read committed;"
"""With a stored default of SERIALIZABLE, a query can wait for other sessions, and fails on a standby."""
_APPLY_SAFE_SETTINGS = (
    f"{_READ_COMMITTED} set statement_timeout = 0;"
    + "".join(f"set {name} = '{value}';" for name, value in SAFE_SETTINGS.items())
    + f"{OVERRIDE_STORED_SETTINGS};"
    + UNDO_DATABASE_ROLE
)
_ENDED_BY_SETTING = re.compile(r"FATAL: .*(library|could not access file|due to .* timeout)")
"""The login errors that a stored setting can cause: a library that cannot be preloaded, or a timeout."""

_log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class _KnownServer:
    """What the last connection has shown about the PostgreSQL server behind a connection string."""

    major: int = UNKNOWN_MAJOR
    is_direct: bool = False
    """No pooler is in between, so start-up options are accepted."""


@dataclass(frozen=True)
class Login:
    """A role and its password."""

    user: str
    password: str = field(repr=False)


@dataclass(frozen=True, repr=False)
class Dsn:
    """A parsed connection string: libpq's parameters without the password, and the password."""

    parameters: Mapping[str, str]
    password: str | None
    application: str = APPLICATION_NAME
    """The ``application_name`` of drkit's sessions and of the client programs it starts."""
    trust_settings: bool = field(default=False, kw_only=True)
    """Whether sessions keep the database's settings. Only for temporary PostgreSQL servers that drkit has started."""
    tunnel: Callable[[str, int], tuple[str, int]] | None = field(default=None, kw_only=True, compare=False)
    """Returns the local end of a tunnel to a host and port, or raises ``DrkitError``. None connects directly."""
    _server: _KnownServer = field(default_factory=_KnownServer, kw_only=True, compare=False)
    """Shared with every ``Dsn`` that is derived from this one, as by ``with_database``."""

    def __repr__(self) -> str:
        return f"Dsn({self.display_name})"

    @property
    def database(self) -> str:
        """The database name, which libpq defaults to the user name."""
        return self.parameters.get("dbname") or self.parameters.get("user") or ""

    @property
    def display_name(self) -> str:
        """``USER@HOST:PORT/DATABASE``, for messages."""
        host = self.parameters.get("host") or self.parameters.get("hostaddr") or "local socket"
        port = self.parameters.get("port", "5432")
        return f"{self.parameters.get('user', '')}@{host}:{port}/{self.database}"

    @property
    def server_address(self) -> ServerAddress:
        """A value that is equal for connection strings which name the same PostgreSQL server in the same way."""
        return tuple(self.parameters.get(key) for key in ("host", "hostaddr", "port", "service"))

    def with_database(self, name: str) -> Dsn:
        """Return the same login for another database of the same PostgreSQL server."""
        return replace(self, parameters={**self.parameters, "dbname": name})

    def with_login(self, login: Login) -> Dsn:
        """Return another login for the same database, even if the database's name came from the former user."""
        parameters = {**self.parameters, "dbname": self.database, "user": login.user}
        return replace(self, parameters=parameters, password=login.password)

    def connect(self) -> psycopg.Connection[tuple[Any, ...]]:
        """Open a connection in autocommit mode. It has the ``SAFE_SETTINGS``, unless ``trust_settings`` is set.

        Raises:
            psycopg.OperationalError: the connection failed, or leads to a pooler in transaction mode.
        """
        import psycopg  # noqa: PLC0415 - slow import

        connection = None
        try:
            connection = self._connect()
            return self._prepare(connection)
        except psycopg.Error as error:
            # A wrong password or an unreachable host is not tried again.
            may_come_from_setting = connection is not None or _ENDED_BY_SETTING.search(str(error))
            if self.trust_settings or not may_come_from_setting:
                raise
            first_error = error

        _log.info("connecting to %s again with start-up options: a stored setting may have interfered", self.database)

        # The options depend on the version, which only a successful login reveals. If the first attempt gets that far
        # and then fails, ``_prepare`` has recorded the version, and the second attempt has all options.
        attempts = 2 if self._server.major == UNKNOWN_MAJOR else 1
        for _ in range(attempts):
            with suppress(psycopg.Error):
                connection = self._with_startup_options()._connect()  # noqa: SLF001 - an instance of this class
                return self._prepare(connection)

        raise first_error

    def for_programs(self) -> Dsn:
        """Return the parameters for a client program. They override stored settings if ``connect`` saw no pooler."""
        if self._server.is_direct and not self.trust_settings:
            return self._with_startup_options()._through_tunnel()  # noqa: SLF001 - an instance of this class
        return self._through_tunnel()

    def _through_tunnel(self) -> Dsn:
        """Return the parameters that lead into the tunnel. ``host`` stays, because TLS verifies that name."""
        if self.tunnel is None:
            return self

        remote_host = self.parameters.get("hostaddr") or self.parameters.get("host", "localhost")
        address, port = self.tunnel(remote_host, int(self.parameters.get("port", "5432")))

        local_end = {} if address == remote_host else {"hostaddr": address, "port": str(port)}
        return replace(self, parameters={**self.parameters, **local_end}, tunnel=None)

    def _with_startup_options(self) -> Dsn:
        options = f"{startup_options(self._server.major)} {self.parameters.get('options', '')}"
        return replace(self, parameters={**self.parameters, "options": options.strip()})

    def _prepare(self, connection: psycopg.Connection[tuple[Any, ...]]) -> psycopg.Connection[tuple[Any, ...]]:
        """Check a new connection and override its settings. Close it if that fails.

        This records in ``_server`` the version, and whether a pooler is in between.
        """
        self._server.major = connection.info.server_version // 10000

        try:
            self._require_dedicated_backend(connection)
            if not self.trust_settings:
                connection.execute(_APPLY_SAFE_SETTINGS)
        except BaseException:
            connection.close()
            raise

        return connection

    def _require_dedicated_backend(self, connection: psycopg.Connection[Any]) -> None:
        """Raise ``psycopg.OperationalError`` if the connection leads to a pooler in transaction mode."""
        import psycopg  # noqa: PLC0415 - slow import

        # A pooler reports a fake backend PID, so a match means a direct connection.
        self._server.is_direct = _backend_pid(connection) == connection.info.backend_pid
        if self._server.is_direct:
            return

        with self._connect() as other:
            if _is_transaction_pooled(connection, other):
                raise psycopg.OperationalError(_TRANSACTION_POOLER_MESSAGE)

    def _connect(self) -> psycopg.Connection[tuple[Any, ...]]:
        import psycopg  # noqa: PLC0415 - slow import

        from drkit.cluster.sql.cancelable_connection import CancelableConnection  # noqa: PLC0415 - slow import

        try:
            routed = self._through_tunnel()
        except DrkitError as error:
            raise psycopg.OperationalError(f"no tunnel through a node: {error.message}") from error

        parameters: dict[str, Any] = {"connect_timeout": _CONNECT_SECONDS, **routed.parameters}
        if self.password is not None:
            parameters["password"] = self.password
        parameters["application_name"] = self.application
        parameters["client_encoding"] = "UTF8"

        try:
            connection = CancelableConnection.connect(autocommit=True, **parameters)
        except psycopg.OperationalError as error:
            error.args = (_distinct_reasons(str(error)),)
            raise

        # Without prepared statements, the connection works through any pooler that is in session mode.
        connection.prepare_threshold = None

        return connection


def _distinct_reasons(message: str) -> str:
    """Return each reason once. libpq reports one for each address of the host, both with and without TLS."""
    line_by_reason: dict[str, str] = {}
    for line in message.splitlines():
        if not line.startswith("Multiple connection attempts failed"):
            _, _, reason = line.rpartition("failed: ")
            line_by_reason.setdefault(reason, line)

    return "\n".join(line_by_reason.values())


def _is_transaction_pooled(connection: psycopg.Connection[Any], other: psycopg.Connection[Any]) -> bool:
    """Return whether backends move between the two connections. In session mode, each keeps its own."""
    first_pid = _backend_pid(connection)

    for _ in range(_POOLER_CHECKS):
        with other.transaction():
            if _backend_pid(other) == first_pid or _backend_pid(connection) != first_pid:
                return True

    return False


def _backend_pid(connection: psycopg.Connection[Any]) -> int:
    results = connection.execute(f"{_READ_COMMITTED} select pg_catalog.pg_backend_pid()")
    results.nextset()  # skips the result of SET
    ((pid,),) = results
    return int(pid)


def parse_dsn(text: str, setting: str) -> Dsn:
    """Parse a connection string in URI or keyword format, and register its password for masking.

    Args:
        setting: the name for error messages, such as ``databases.billing.dsn``.

    Raises:
        ConfigurationError: the string is invalid.
    """
    import psycopg  # noqa: PLC0415 - slow import
    from psycopg.conninfo import conninfo_to_dict  # noqa: PLC0415 - slow import

    try:
        # libpq would silently truncate the string at a NUL. With this replacement, it parses the rest too.
        text = text.replace("\0", "\N{REPLACEMENT CHARACTER}=")
        parameters = {key: str(value) for key, value in conninfo_to_dict(text).items() if value is not None}
    except psycopg.ProgrammingError:
        # libpq's error quotes the string, including the password.
        raise ConfigurationError(
            f"{setting}: not a PostgreSQL connection string", "expected postgresql://USER:PASSWORD@HOST:PORT/DATABASE"
        ) from None

    password = parameters.pop("password", None)
    if password:
        register_secret(password)

    return Dsn(parameters, password or None)


@contextmanager
def libpq_environment(dsn: Dsn) -> Iterator[tuple[dict[str, str], tuple[int, ...]]]:
    """Yield the environment and file descriptors that a client program needs to connect to ``dsn``.

    The password is passed in an in-memory file (libpq, "The Password File"), so the program must inherit the
    descriptors. There are none if ``dsn`` has no password.
    """
    env = process.clean_environment()
    env.update(_libpq_variables(dsn.for_programs()))
    env["PGAPPNAME"] = dsn.application
    env.setdefault("PGCONNECT_TIMEOUT", str(_CONNECT_SECONDS))
    # Timestamps are dumped in the session's time zone. A fixed zone makes dumps reproducible.
    env["PGTZ"] = "UTC"

    if dsn.password is None:
        yield env, ()
        return

    passfile = memfd_create("pgpass")
    try:
        os.fchmod(passfile, 0o600)
        escaped = dsn.password.replace("\\", "\\\\").replace(":", "\\:")
        os.write(passfile, f"*:*:*:*:{escaped}\n".encode())

        yield {**env, "PGPASSFILE": f"/proc/self/fd/{passfile}"}, (passfile,)
    finally:
        os.close(passfile)


def _libpq_variables(dsn: Dsn) -> dict[str, str]:
    """Return the parameters as variables, such as ``PGHOST``. Those for which libpq has no variable are left out."""
    from psycopg import pq  # noqa: PLC0415 - slow import

    variable_by_keyword = {option.keyword.decode(): option.envvar for option in pq.Conninfo.get_defaults()}

    variables = {}
    for keyword, value in dsn.parameters.items():
        variable = variable_by_keyword.get(keyword)
        if variable:
            variables[variable.decode()] = value

    return variables


def scram_verifier(password: str, salt: bytes, iterations: int) -> str:
    """Return the SCRAM verifier of a password in the format of ``rolpassword`` (RFC 5803)."""
    salted_password = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, iterations)
    client_key = hmac.digest(salted_password, b"Client Key", "sha256")
    stored_key = hashlib.sha256(client_key).digest()
    server_key = hmac.digest(salted_password, b"Server Key", "sha256")

    return f"SCRAM-SHA-256${iterations}:{_base64(salt)}${_base64(stored_key)}:{_base64(server_key)}"


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
