"""PostgreSQL's client programs, run inside a CloudNativePG pod."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace

from drkit.cluster.cnpg import CONTAINER
from drkit.cluster.kube.api import PodExecutor, PodProcess
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.cluster.sql import session as sql_session
from drkit.cluster.sql.connection import APPLICATION_NAME, SAFE_SETTINGS, Login
from drkit.cluster.sql.session import StatementFailed
from drkit.cluster.sql.stored_settings import OVERRIDE_STORED_SETTINGS, UNKNOWN_MAJOR, startup_options
from drkit.common.errors import SourceFailed

_READ_PASSWORD_SCRIPT = 'read -r PGPASSWORD && export PGPASSWORD && exec "$@"'  # noqa: S105 - not a password

SOCKET_DIRECTORY = "/controller/run"
_USER = "postgres"
_MAINTENANCE_DATABASE = "postgres"
_SAFE_OPTIONS = " ".join(f"-c {name}={value}" for name, value in {**SAFE_SETTINGS, "role": "none"}.items())
_STORED_TIMEOUT = re.compile(r"terminating connection due to (idle-session|transaction) timeout")

# Makes the server notice a disconnected client during a long statement (since PostgreSQL 14).
_ENABLE_CONNECTION_CHECK = """select pg_catalog.set_config(name, '2s', false) from pg_catalog.pg_settings
 where name = 'client_connection_check_interval'"""


@dataclass(frozen=True)
class PodClient:
    """The client of one database in a pod. It connects as superuser through the local socket."""

    kube: PodExecutor
    namespace: str
    pod: str
    database: str
    application: str = field(default=APPLICATION_NAME, kw_only=True)
    login: Login | None = field(default=None, kw_only=True)
    """Another user than the superuser."""

    @property
    def display_name(self) -> str:
        return f"{self.namespace}/{self.pod}/{self.database}"

    @property
    def address(self) -> str:
        return f"{self.namespace}/{self.pod}"

    def connect(self) -> sql_session.PsqlSession:
        """Open a session. Raises ``SourceFailed``."""
        try:
            return self._open_session(UNKNOWN_MAJOR)
        except SourceFailed as error:
            if self.database == _MAINTENANCE_DATABASE or not _STORED_TIMEOUT.search(error.message):
                raise

        return self._open_session(self._read_major())

    def _read_major(self) -> int:
        with closing(replace(self, database=_MAINTENANCE_DATABASE, login=None).connect()) as session:
            ((major,),) = session.execute("select current_setting('server_version_num')::int / 10000")
        return int(major)

    def _open_session(self, major: int) -> sql_session.PsqlSession:
        # Use UTF-8 regardless of the database's encoding.
        argv = self._client_command("psql", *sql_session.PSQL_ARGUMENTS, major=major, PGCLIENTENCODING="UTF8")
        # As start-up options, these two would hide the database's own values, which a backup records.
        argv.remove("PGTZ=UTC")
        argv = [word.replace("-c search_path= ", "") if word.startswith("PGOPTIONS=") else word for word in argv]
        with ExitStack() as stack:
            running = stack.enter_context(self._start_client(terminate_on_eof(argv)))
            session = sql_session.PsqlSession(running, stack.pop_all().close)
        try:
            session.execute("set search_path = ''; set timezone = 'UTC'")
            session.execute(OVERRIDE_STORED_SETTINGS)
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

    def poll(self, query: str) -> AbstractContextManager[PodProcess]:
        """Print a query's result once a second, and an empty line whenever it fails.

        Each query has a connection of its own: an open session would delay the server's smart shutdown.
        """
        loop = 'while :; do psql -XqtAw -c "$1" || echo; sleep 1 || exit; done'
        argv = self._client_command("sh", "-c", loop, "poll", query, options="-c search_path=")
        return self._execute(terminate_on_eof(argv), stdin=True)

    def _execute(self, argv: Sequence[str], *, stdin: bool = False) -> AbstractContextManager[PodProcess]:
        return self.kube.execute(self.namespace, self.pod, CONTAINER, argv, stdin=stdin)

    @contextmanager
    def _start_client(self, argv: Sequence[str]) -> Iterator[PodProcess]:
        """Start a program that reads stdin. A password precedes its input, because arguments are logged."""
        prefix = ["sh", "-c", _READ_PASSWORD_SCRIPT, "login"] if self.login else []
        with self._execute([*prefix, *argv], stdin=True) as running:
            if self.login:
                running.write(f"{self.login.password}\n".encode())
            yield running

    def _client_command(
        self, program: str, *arguments: str, options: str = "", major: int = UNKNOWN_MAJOR, **variables: str
    ) -> list[str]:
        """Return a command that connects through variables, since a name argument may be read as a DSN."""
        options = f"{startup_options(major)} {options}"
        environment = {
            "PGHOST": SOCKET_DIRECTORY,
            "PGUSER": _USER,
            "PGDATABASE": self.database,
            "PGAPPNAME": self.application,
            # drkit matches English error messages. A fixed time zone makes dumps reproducible.
            "PGOPTIONS": f"-c lc_messages=C {_SAFE_OPTIONS} {options}".strip(),
            "PGTZ": "UTC",
            "LC_ALL": "C.UTF-8",
            **variables,
        }
        if self.login:  # the socket admits only the superuser, and only that user may set lc_messages
            environment |= {"PGHOST": "127.0.0.1", "PGUSER": self.login.user, "PGOPTIONS": f"{_SAFE_OPTIONS} {options}"}
        return ["env", *(f"{name}={value}" for name, value in environment.items()), program, *arguments]
