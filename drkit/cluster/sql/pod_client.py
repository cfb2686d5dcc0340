"""PostgreSQL's client programs, run inside the server's pod.

The owner of a database is untrusted, and can *store* settings for all of its sessions with ``ALTER DATABASE … SET``,
such as a role, a search path or a timeout. So each program overrides them with *start-up options* in ``PGOPTIONS``.

There are two groups of overrides. ``SAFE_SETTINGS`` keep the meaning of statements. ``startup_options`` turns off what
could end a session, and depends on the major version of PostgreSQL, which refuses an option that it does not know.

A program in a pod outlives its connection. ``terminate_on_eof`` makes it end when drkit disconnects.

The subclass in ``sources/postgres/client/pod_access.py`` adds ``pg_dump`` and ``pg_restore``.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace

from drkit.cluster.cnpg import CONTAINER
from drkit.cluster.kube.api import PodExecutor, PodProcess
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.cluster.sql.connection import APPLICATION_NAME, SAFE_SETTINGS, Login
from drkit.cluster.sql.session import PSQL_ARGUMENTS, PsqlSession, StatementFailed
from drkit.cluster.sql.stored_settings import OVERRIDE_STORED_SETTINGS, UNKNOWN_MAJOR, startup_options
from drkit.common.errors import SourceFailed

# The line has backslash escapes. The dot keeps a line break at the end of the password.
_READ_PASSWORD_SCRIPT = 'IFS= read -r line && line=$(printf %b. "$line") && export PGPASSWORD="${line%.}" && exec "$@"'  # noqa: S105

SOCKET_DIRECTORY = "/controller/run"
"""Where the PostgreSQL server has its socket in a CloudNativePG pod."""
LOOPBACK = "127.0.0.1"
_MAINTENANCE_DATABASE = "postgres"

_PROGRAM_SETTINGS = {**SAFE_SETTINGS, "role": "none"}
_SESSION_SETTINGS = {name: value for name, value in _PROGRAM_SETTINGS.items() if name != "search_path"}
_STORED_TIMEOUT = re.compile(r"terminating connection due to (idle-session|transaction) timeout")
"""The timeouts that start-up options can override only if the version of PostgreSQL is known."""

# Makes the PostgreSQL server notice a disconnected client during a long statement (since PostgreSQL 14).
_ENABLE_CONNECTION_CHECK = """select pg_catalog.set_config(name, '2s', false) from pg_catalog.pg_settings
 where name = 'client_connection_check_interval'"""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class LocalServer:
    """How a program in a container logs in to the PostgreSQL server beside it. The defaults are CloudNativePG's."""

    container: str = CONTAINER
    host: str = SOCKET_DIRECTORY
    """The directory of the socket, or a loopback address."""
    user: str = "postgres"
    password: str = field(default="", repr=False)
    is_superuser: bool = True
    launcher: tuple[str, ...] = ()
    """The command that starts each program, with the server's variables and perhaps as the server's user."""
    temporary_directory: str = SOCKET_DIRECTORY


@dataclass(frozen=True)
class PodClient:
    """The client of one database in a pod."""

    kube: PodExecutor
    namespace: str
    pod: str
    database: str
    application: str = field(default=APPLICATION_NAME, kw_only=True)
    """The ``application_name`` of its sessions."""
    login: Login | None = field(default=None, kw_only=True)
    """A role to log in as instead of the superuser. It connects over TCP."""
    server: LocalServer = field(default=LocalServer(), kw_only=True)

    @property
    def display_name(self) -> str:
        return f"{self.namespace}/{self.pod}/{self.database}"

    @property
    def address(self) -> str:
        return f"{self.namespace}/{self.pod}"

    def connect(self) -> PsqlSession:
        """Open a session with an empty search path and the time zone UTC. The caller must close it.

        The first attempt does not know PostgreSQL's version, so it omits the options that only newer versions accept.
        If a stored timeout ends that attempt, the version is read, and a second attempt has all options.

        Raises:
            SourceFailed: psql cannot be started, or cannot log in.
        """
        try:
            return self._open_session(UNKNOWN_MAJOR)
        except SourceFailed as error:
            if self.database == _MAINTENANCE_DATABASE or not _STORED_TIMEOUT.search(error.message):
                raise

        _log.info("connecting to %s again with more start-up options: a timeout ended the session", self.display_name)
        return self._open_session(self._read_major())

    def poll(self, query: str) -> AbstractContextManager[PodProcess]:
        """Start a program in the pod that prints a query's result once a second, or an empty line if the query fails.

        Each query has a connection of its own: an open session would delay the PostgreSQL server's smart shutdown.
        """
        loop = 'while :; do psql -XqtAw -c "$1" || echo; sleep 1 || exit; done'
        argv = self._client_command("sh", "-c", loop, "poll", query, options="-c search_path=")
        return self._execute(terminate_on_eof(argv), stdin=True)

    def _read_major(self) -> int:
        """Return PostgreSQL's major version. It is read in another database, which has other stored settings."""
        maintenance_client = replace(self, database=_MAINTENANCE_DATABASE, login=None)
        with closing(maintenance_client.connect()) as session:
            ((major,),) = session.execute("select current_setting('server_version_num')::int / 10000")

        return int(major)

    def _open_session(self, major: int) -> PsqlSession:
        argv = self._session_command(major)
        with ExitStack() as stack:
            running = stack.enter_context(self._execute(terminate_on_eof(argv), stdin=True))
            session = PsqlSession(running, cleanup=stack.pop_all().close)

        try:
            session.execute("set search_path = ''; set timezone = 'UTC'")
            session.execute(OVERRIDE_STORED_SETTINGS)  # covers the options that an unknown version has left out
            session.execute(_ENABLE_CONNECTION_CHECK)
        except StatementFailed as error:
            session.close()
            raise SourceFailed(
                f"{self.display_name}: {error}", "check the pod: kubectl logs", transient=error.lost
            ) from error
        except BaseException:
            session.close()
            raise

        return session

    def _session_command(self, major: int) -> list[str]:
        """Return the psql command of a session, which uses UTF-8 whatever the database's encoding."""
        # A session sets its time zone and search path with a statement. As start-up options, they would hide the
        # database's own values, which a backup records.
        environment = self._environment(_SESSION_SETTINGS, major)
        environment["PGCLIENTENCODING"] = "UTF8"

        return _with_environment(environment, "psql", *PSQL_ARGUMENTS)

    @contextmanager
    def _execute(self, argv: Sequence[str], *, stdin: bool = False) -> Iterator[PodProcess]:
        """Start a program in the server's container.

        Arguments are logged, so a password is sent as the first line of stdin. A shell moves it to ``PGPASSWORD``.
        """
        password = self.login.password if self.login else self.server.password
        if password:
            argv = ["sh", "-c", _READ_PASSWORD_SCRIPT, "login", *argv]

        command = [*self.server.launcher, *argv]
        with self.kube.execute(self.namespace, self.pod, self.server.container, command, stdin=stdin) as running:
            if password:
                line = password.replace("\\", "\\\\").replace("\n", "\\n")
                with suppress(SourceFailed):  # the exit status has the reason
                    running.write(f"{line}\n".encode())
            yield running

    def _client_command(
        self, program: str, *arguments: str, options: str = "", major: int = UNKNOWN_MAJOR, **variables: str
    ) -> list[str]:
        """Return the command that runs a client program on the database.

        It connects through environment variables, because a database name among the arguments may be read as a DSN.

        Args:
            options: further start-up options, such as ``-c search_path=``.
            major: PostgreSQL's major version, which decides the stored settings that can be overridden.
            variables: further environment variables.
        """
        environment = self._environment(_PROGRAM_SETTINGS, major, options)
        environment["PGTZ"] = "UTC"  # makes dumps reproducible

        return _with_environment(environment | variables, program, *arguments)

    def _environment(self, settings: Mapping[str, str], major: int, further_options: str = "") -> dict[str, str]:
        """Return the variables that connect a program to the database, with ``settings`` as start-up options."""
        setting_options = " ".join(f"-c {name}={value}" for name, value in settings.items())
        options = f"{setting_options} {startup_options(major)} {further_options}"

        environment = {
            "PGHOST": self.server.host,
            "PGUSER": self.server.user,
            "PGDATABASE": self.database,
            "PGAPPNAME": self.application,
            # drkit matches English error messages.
            "PGOPTIONS": f"-c lc_messages=C {options}".strip(),
            "LC_ALL": "C.UTF-8",
        }

        if self.login:
            environment["PGUSER"] = self.login.user
            environment["PGHOST"] = LOOPBACK  # the socket may admit only the superuser
        if self.login or not self.server.is_superuser:
            environment["PGOPTIONS"] = options  # only the superuser may set lc_messages

        return environment


def _with_environment(environment: Mapping[str, str], *argv: str) -> list[str]:
    assignments = [f"{name}={value}" for name, value in environment.items()]
    return ["env", *assignments, *argv]
