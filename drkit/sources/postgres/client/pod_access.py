"""Dump and restore a CloudNativePG database inside its pod, as superuser over the Unix socket.

The image provides the user ``postgres``, matching client programs and the socket in ``/controller/run``
(https://cloudnative-pg.io/documentation/1.25/container_images/). psql and pg_dump run in the same container,
because a snapshot is valid on only one server.
"""

from __future__ import annotations

import os
import secrets
import select
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import Self

from drkit.cluster.cnpg import CONTAINER
from drkit.cluster.kube.api import PodExecutor, PodProcess
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed, SourceFailed
from drkit.sources.postgres.client import sql_session
from drkit.sources.postgres.client.connection import APPLICATION_NAME, SAFE_SETTINGS, Login
from drkit.sources.postgres.client.database_access import CUSTOM_FORMAT
from drkit.sources.postgres.client.sql_session import StatementFailed
from drkit.sources.postgres.load.pg_restore import (
    MESSAGE_ENVIRONMENT,
    SESSION_OPTIONS,
    indent_imitations,
    pg_restore_command,
)
from drkit.sources.postgres.roles import Globals

_BLOCK = 64 * 1024
_STDIN_SCRIPT = """size=$1 marker=$2; shift 2
errors=$(head -c "$size" | "$@" 2>&1 >/dev/null); status=$?
printf '%s%s\\n%s%s' "$marker" "$status" "$errors" "$marker" &
cat >/dev/null
wait
"""
# The file is unlinked before it is written, so no data is left behind.
_FILE_SCRIPT = """size=$1 marker=$2 dir=$3; shift 3
umask 077
file=$(mktemp "$dir/drkit.XXXXXX") && exec 5>"$file" 6<"$file" && rm "$file" || exit 1
head -c "$size" >&5 || exit 1
exec 5>&-
errors=$("$@" /proc/self/fd/6 2>&1 >/dev/null </dev/null); status=$?
printf '%s%s\\n%s%s' "$marker" "$status" "$errors" "$marker" &
cat >/dev/null
wait
"""

_READ_PASSWORD_SCRIPT = 'read -r PGPASSWORD && export PGPASSWORD && exec "$@"'  # noqa: S105 - not a password

_SOCKET_DIRECTORY = "/controller/run"
_USER = "postgres"
_SAFE_OPTIONS = " ".join(
    f"-c {name}={value}" for name, value in {**SAFE_SETTINGS, "role": "none", "statement_timeout": "0"}.items()
)

# Makes the server notice a disconnected client during a long statement (since PostgreSQL 14).
_ENABLE_CONNECTION_CHECK = """select pg_catalog.set_config(name, '2s', false) from pg_catalog.pg_settings
 where name = 'client_connection_check_interval'"""


@dataclass(frozen=True, kw_only=True)
class PodPgRestore:
    """A ``PgRestore`` in a pod.

    EOF on stdin terminates the program, so a wrapper script passes on a fixed number of bytes instead. The script
    prints the exit status and stderr between two markers. It then drains stdin, because an early exit would close the
    connection and lose the error message.
    """

    start: Callable[[Sequence[str]], AbstractContextManager[PodProcess]]
    program: Sequence[str]
    label: str

    def run(self, options: Sequence[str], blocks: Iterable[bytes], size: int, *, as_file: bool) -> tuple[int, bytes]:
        marker = secrets.token_hex(16)
        script, extra = (_FILE_SCRIPT, [_SOCKET_DIRECTORY]) if as_file else (_STDIN_SCRIPT, [])
        argv = terminate_on_eof(["sh", "-c", script, "load", str(size), marker, *extra, *self.program, *options])
        try:
            with self.start(argv) as running:
                _feed(running, blocks)
                status, _, stderr = self._read_trailer(running, marker.encode()).partition(b"\n")
        except SourceFailed as error:
            raise RestoreFailed(error.message, error.hint, transient=error.transient) from error
        return int(status), indent_imitations(stderr)

    def _read_trailer(self, running: PodProcess, marker: bytes) -> bytes:
        output = bytearray()
        while marker not in output[-2 * _BLOCK :] or output.count(marker) < 2:  # noqa: PLR2004 - markers enclose the trailer
            if len(output) > sql_session.MAX_OUTPUT_BYTES:
                raise RestoreFailed(f"{self.label} printed more than {sql_session.MAX_OUTPUT_BYTES} bytes of errors")
            block = os.read(running.fileno(), _BLOCK)
            if not block:
                running.finish()
                # The wrapper exits cleanly without a trailer only if its stdin closed early.
                message = f"lost the connection to {self.label} before its exit status arrived"
                raise RestoreFailed(message, transient=True)
            output += block
        return bytes(output.split(marker)[1])


def _feed(running: PodProcess, blocks: Iterable[bytes]) -> None:
    """Write blocks until the program has ended."""
    ended = select.poll()
    ended.register(running.fileno(), select.POLLIN)
    for block in blocks:
        if ended.poll(0):
            return
        try:
            running.write(block)
        except SourceFailed:  # the exit status may have arrived already
            return


def parse_free_bytes(df: str) -> int | None:
    """Return the available bytes from the output of ``df -Pk``, or ``None`` if the output is malformed."""
    fields = df.strip().rpartition("\n")[2].split()
    # "Filesystem 1024-blocks Used Available Capacity Mounted on" (POSIX, df); only the last may have spaces in it.
    available = fields[3] if len(fields) > 3 else ""  # noqa: PLR2004 - see above
    return int(available) * 1024 if available.isdecimal() else None


@dataclass(frozen=True)
class PodDatabase:
    """A database in a pod. Implements ``DumpSource`` and ``DatabaseServer``."""

    kube: PodExecutor
    namespace: str
    pod: str
    database: str
    dump_format: str = CUSTOM_FORMAT
    application: str = field(default=APPLICATION_NAME, kw_only=True)
    login: Login | None = field(default=None, kw_only=True)
    """Another user than the superuser, for ``connect`` and ``pg_restore``."""

    @property
    def display_name(self) -> str:
        return f"{self.namespace}/{self.pod}/{self.database}"

    @property
    def address(self) -> str:
        return f"{self.namespace}/{self.pod}"

    def connect(self) -> sql_session.PsqlSession:
        # Use UTF-8 regardless of the database's encoding.
        argv = self._client_command("psql", *sql_session.PSQL_ARGUMENTS, PGCLIENTENCODING="UTF8")
        # As start-up options, these two would hide the database's own values, which a backup records.
        argv.remove("PGTZ=UTC")
        argv = [word.replace("-c search_path= ", "") if word.startswith("PGOPTIONS=") else word for word in argv]
        with ExitStack() as stack:
            running = stack.enter_context(self._start_client(terminate_on_eof(argv)))
            session = sql_session.PsqlSession(running, stack.pop_all().close)
        try:
            session.execute("set search_path = ''; set timezone = 'UTC'")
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

    def dump(self, major: int, arguments: Sequence[str]) -> AbstractContextManager[PodProcess]:  # noqa: ARG002 - the pod's pg_dump always matches
        return self._execute(self._client_command("pg_dump", "--format=custom", "--compress=0", *arguments))

    def globals(self) -> Globals:
        """Dump the server's roles, including password hashes."""
        argv = self._client_command(
            "pg_dumpall", "--globals-only", "--no-tablespaces", "--no-password", PGDATESTYLE="ISO"
        )
        with self._execute(argv) as running:
            script = bytearray()
            while block := os.read(running.fileno(), _BLOCK):
                script += block
                if len(script) > sql_session.MAX_OUTPUT_BYTES:
                    message = (
                        f"{self.address}: pg_dumpall printed more than {sql_session.MAX_OUTPUT_BYTES} bytes of roles"
                    )
                    raise SourceFailed(message, "check the image of that pod")
            running.finish()
        return Globals(bytes(script), passwords=True)

    def poll(self, query: str) -> AbstractContextManager[PodProcess]:
        """Print a query's result once a second, and an empty line whenever it fails.

        Each query has a connection of its own: an open session would delay the server's smart shutdown.
        """
        loop = 'while :; do psql -XqtAw -c "$1" || echo; sleep 1 || exit; done'
        argv = self._client_command("sh", "-c", loop, "poll", query, options="-c search_path=")
        return self._execute(terminate_on_eof(argv), stdin=True)

    @property
    def maintenance_databases(self) -> tuple[str, ...]:
        return ("postgres", "template1")

    def with_database(self, database: str) -> Self:
        return replace(self, database=database)

    def with_login(self, login: Login) -> Self:
        return replace(self, login=login)

    def check_can_load(self, major: int, dump_format: str, disk_bytes: int | None) -> None:  # noqa: ARG002 - the pod's programs have the server's version
        if dump_format != CUSTOM_FORMAT:
            raise PreflightFailed(
                f"{self.display_name}: a dump created in a staging directory cannot be restored inside a pod",
                "restore it through a connection string: targets.….databases",
            )
        try:
            free = self.free_bytes()
        except SourceFailed as error:
            raise PreflightFailed(error.message, error.hint, transient=error.transient) from error
        if free is not None and disk_bytes is not None and free < disk_bytes:
            raise PreflightFailed(
                f"{self.display_name}: {free} bytes are free on the data volume; the database needs {disk_bytes}",
                "enlarge the volume or the node's disk",
            )

    def free_bytes(self, subdirectory: str = "") -> int | None:
        """Return the free space in the data directory or a subdirectory, which may be on a volume of its own."""
        with self._execute(["sh", "-c", f'df -Pk "$PGDATA"{subdirectory}']) as running:
            output = os.read(running.fileno(), _BLOCK).decode(errors="replace")
            running.finish()
        return parse_free_bytes(output)

    def pg_restore(self, major: int) -> PodPgRestore:  # noqa: ARG002 - the pod has one version
        return PodPgRestore(
            start=self._start_client,
            program=self._client_command(
                *pg_restore_command(["pg_restore"], self.database), options=SESSION_OPTIONS, **MESSAGE_ENVIRONMENT
            ),
            label=f"pg_restore in {self.address}",
        )

    def has_failed_over(self, error: DrkitError) -> bool:  # noqa: ARG002 - required by the protocol
        """Return false: detecting a failover is up to ``drkit.sources.postgres.restore.target_database``."""
        return False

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

    def _client_command(self, program: str, *arguments: str, options: str = "", **variables: str) -> list[str]:
        """Return a command that connects through variables, since a name argument may be read as a DSN."""
        environment = {
            "PGHOST": _SOCKET_DIRECTORY,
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
