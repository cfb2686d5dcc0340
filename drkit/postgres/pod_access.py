"""Dump and restore a CloudNativePG database inside its pod, as superuser over the Unix socket.

The image provides the user ``postgres``, matching client programs and the socket in ``/controller/run``
(https://cloudnative-pg.io/documentation/1.25/container_images/). Row counts and pg_dump run in the same container,
because a snapshot is valid on only one server.
"""

from __future__ import annotations

import os
import secrets
import select
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.common import process
from drkit.common.errors import PreflightFailed, RestoreFailed, SourceFailed
from drkit.postgres import load_dump, sql_session
from drkit.postgres.connection import APPLICATION, SAFE_SETTINGS
from drkit.postgres.database_access import CUSTOM_FORMAT
from drkit.postgres.load_dump import DATA_OPTIONS, POST_DATA_OPTIONS, PRE_DATA_OPTIONS, post_data_entries
from drkit.postgres.roles import Globals
from drkit.postgres.sql_session import StatementFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.cluster.kube.api import PodExecutor, PodProcess
    from drkit.common.errors import DrkitError


_BLOCK = 64 * 1024
_STDIN_SCRIPT = """size=$1 marker=$2; shift 2
errors=$(head -c "$size" | "$@" 2>&1 >/dev/null); status=$?
printf '%s%s\\n%s%s' "$marker" "$status" "$errors" "$marker"
exec cat >/dev/null
"""
# The files are unlinked before they are written, so no data is left behind.
_FILES_SCRIPT = """first=$1 second=$2 marker=$3 dir=$4; shift 4
umask 077
file=$(mktemp "$dir/drkit.XXXXXX") && exec 5>"$file" 6<"$file" && rm "$file" || exit 1
file=$(mktemp "$dir/drkit.XXXXXX") && exec 7>"$file" 8<"$file" && rm "$file" || exit 1
head -c "$first" >&5 && head -c "$second" >&7 || exit 1
exec 5>&- 7>&-
{ errors=$("$@" 2>&1 >&9 </dev/null); status=$?; } 9>&1
printf '%s%s\\n%s%s' "$marker" "$status" "$errors" "$marker"
exec cat >/dev/null
"""
ARCHIVE_PATH, USE_LIST_PATH = "/proc/self/fd/6", "/proc/self/fd/8"

CONTAINER = "postgres"
_SOCKET_DIRECTORY = "/controller/run"
_USER = "postgres"
_SAFE_OPTIONS = " ".join(f"-c {name}={value}" for name, value in {**SAFE_SETTINGS, "role": "none"}.items())

# Makes the server notice a disconnected client during a long statement (since PostgreSQL 14).
_ENABLE_CONNECTION_CHECK = """select pg_catalog.set_config(name, '2s', false) from pg_catalog.pg_settings
 where name = 'client_connection_check_interval'"""


class PodRestoreProcess:
    """pg_restore in a pod, reading a dump from stdin. Failures raise ``RestoreFailed``.

    EOF on stdin terminates the program, so a wrapper script passes on a fixed number of bytes instead. The script
    prints the exit status and stderr between two markers. It then drains stdin, because an early exit would close the
    connection and lose the error message.
    """

    def __init__(self, running: PodProcess, marker: str, label: str, cleanup: ExitStack) -> None:
        self._running, self._marker, self._label = running, marker.encode(), label
        self._cleanup = cleanup
        self._output = b""
        self.stdout = b""
        """Valid after ``finish``."""
        self._poll = select.poll()
        self._poll.register(running.fileno(), select.POLLIN)

    def write(self, block: bytes) -> None:
        self.offer(block)

    def offer(self, block: bytes) -> bool:
        if self._has_ended(wait=False):
            self.finish()
            return False
        try:
            self._running.write(block)
        except SourceFailed:
            self.finish()  # the exit status may have arrived already
            return False
        return True

    def finish(self) -> None:
        self._has_ended(wait=True)
        self.stdout, trailer, _ = self._output.split(self._marker)
        status, _, stderr = trailer.decode(errors="replace").partition("\n")
        if status != "0":
            raise RestoreFailed(f"{self._label} ended with status {status}\n{process.tail(stderr)}")

    def stop(self) -> None:
        self._cleanup.close()

    def _has_ended(self, *, wait: bool) -> bool:
        while self._output.count(self._marker) < 2:  # noqa: PLR2004 - markers enclose the trailer
            if not self._poll.poll(None if wait else 0):
                return False
            block = os.read(self._running.fileno(), _BLOCK)
            if not block:
                try:
                    self._running.finish()
                except SourceFailed as error:
                    raise _as_restore_error(error) from error
                # The wrapper exits cleanly without a trailer only if its stdin closed early.
                raise RestoreFailed(
                    f"lost the connection to {self._label} before its exit status arrived", transient=True
                )
            self._output += block
        return True


class PodSectionRunner:
    """A ``SectionRunner`` that uses the pod's pg_restore.

    Args:
        start: starts a command in the pod with stdin attached.
        program: the pg_restore command line, including connection settings.
        temp_dir: a directory in the pod that the PostgreSQL user can write to.
        size: the dump's size in bytes.
        jobs: the parallelism of the post-data section.
    """

    def __init__(
        self,
        start: Callable[[Sequence[str]], AbstractContextManager[PodProcess]],
        program: Sequence[str],
        label: str,
        temp_dir: str,
        size: int,
        jobs: int,
    ) -> None:
        self._start, self._program, self._label = start, list(program), label
        self._temp_dir, self._size, self._jobs = temp_dir, size, jobs

    def start_single_transaction(self) -> PodRestoreProcess:
        return self._start_restore(["--single-transaction"])

    def start_pre_data(self) -> PodRestoreProcess:
        return self._start_restore(PRE_DATA_OPTIONS)

    def start_data(self) -> PodRestoreProcess:
        return self._start_restore(DATA_OPTIONS)

    def run_post_data(self, head: bytes) -> None:
        entries = post_data_entries(self._list_entries(head, POST_DATA_OPTIONS), self._list_entries(head, []))
        if entries:
            extra = [f"--jobs={self._jobs}", f"--use-list={USE_LIST_PATH}", ARCHIVE_PATH]
            self._run_with_files(head, "\n".join(entries).encode(), [*self._program, *extra])

    def _list_entries(self, head: bytes, extra: Sequence[str]) -> list[str]:
        output = self._run_with_files(head, b"", ["pg_restore", "--list", *extra, ARCHIVE_PATH])
        return output.decode(errors="replace").splitlines()

    def _start_restore(self, extra: Sequence[str]) -> PodRestoreProcess:
        return self._run(_STDIN_SCRIPT, [str(self._size)], [], [*self._program, *extra])

    def _run_with_files(self, archive: bytes, use_list: bytes, program: Sequence[str]) -> bytes:
        restore = self._run(_FILES_SCRIPT, [str(len(archive)), str(len(use_list))], [self._temp_dir], program)
        try:
            restore.write(archive + use_list)
            restore.finish()
            return restore.stdout
        finally:
            restore.stop()

    def _run(
        self, script: str, sizes: Sequence[str], script_args: Sequence[str], program: Sequence[str]
    ) -> PodRestoreProcess:
        marker = secrets.token_hex(16)
        argv = terminate_on_eof(["sh", "-c", script, "fed", *sizes, marker, *script_args, *program])
        with ExitStack() as stack:
            try:
                running = stack.enter_context(self._start(argv))
            except SourceFailed as error:
                raise _as_restore_error(error) from error
            return PodRestoreProcess(running, marker, self._label, stack.pop_all())


def _as_restore_error(error: SourceFailed) -> RestoreFailed:
    return RestoreFailed(error.message, error.hint, transient=error.transient)


@contextmanager
def stop_on_exit(restore: PodRestoreProcess) -> Iterator[PodRestoreProcess]:
    """Stop the process when the block exits."""
    try:
        yield restore
    finally:
        restore.stop()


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
    application: str = field(default=APPLICATION, kw_only=True)

    @property
    def display_name(self) -> str:
        return f"{self.namespace}/{self.pod}/{self.database}"

    @property
    def address(self) -> str:
        return f"{self.namespace}/{self.pod}"

    def connect(self) -> sql_session.PsqlSession:
        # Use UTF-8 regardless of the database's encoding.
        argv = self._client_command("psql", *sql_session.PSQL_ARGUMENTS, PGCLIENTENCODING="UTF8")
        with ExitStack() as stack:
            running = stack.enter_context(self._execute(terminate_on_eof(argv), stdin=True))
            session = sql_session.PsqlSession(running, running.abort, stack.pop_all().close)
        try:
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

    @contextmanager
    def dump(self, major: int, arguments: Sequence[str]) -> Iterator[PodProcess]:  # noqa: ARG002 - the pod's pg_dump always matches
        argv = self._client_command("pg_dump", "--format=custom", "--compress=0", *arguments)
        with self._execute(argv) as running:
            yield running

    def globals(self) -> Globals:
        """Dump the server's roles, including password hashes."""
        with self._execute(
            self._client_command("pg_dumpall", "--globals-only", "--no-tablespaces", "--no-password")
        ) as running:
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
        loop = 'while :; do psql -XqtAw -c "$1" || echo; sleep 1; done'
        argv = self._client_command("sh", "-c", loop, "poll", query, options="-c search_path=")
        return self._execute(terminate_on_eof(argv), stdin=True)

    @property
    def maintenance_databases(self) -> tuple[str, ...]:
        return ("postgres", "template1")

    def with_database(self, database: str) -> Self:
        return replace(self, database=database)

    def check_can_load(self, major: int, dump_format: str, disk_bytes: int | None) -> None:  # noqa: ARG002 - the pod's programs have the server's version
        if dump_format != CUSTOM_FORMAT:
            raise PreflightFailed(
                f"{self.display_name}: a dump created in a staging directory cannot be restored inside a pod",
                "restore it through a connection string: clusters.….databases",
            )
        try:
            with self._execute(["sh", "-c", 'df -Pk "$PGDATA"']) as running:
                output = os.read(running.fileno(), _BLOCK).decode(errors="replace")
                running.finish()
        except SourceFailed as error:
            raise PreflightFailed(error.message, error.hint, transient=error.transient) from error
        free = parse_free_bytes(output)
        if free is not None and disk_bytes is not None and free < disk_bytes:
            raise PreflightFailed(
                f"{self.display_name}: {free} bytes are free on the data volume; the database needs {disk_bytes}",
                "enlarge the volume or the node's disk",
            )

    @contextmanager
    def load_in_transaction(self, major: int, size: int) -> Iterator[PodRestoreProcess]:  # noqa: ARG002 - required by the protocol
        with stop_on_exit(self._section_runner(size, 1).start_single_transaction()) as restore:
            yield restore

    def load_in_sections(self, major: int, size: int, jobs: int) -> AbstractContextManager[load_dump.SectionLoad]:  # noqa: ARG002 - required by the protocol
        return load_dump.section_loader(self._section_runner(size, jobs))

    def load_directory(self, major: int, dump: Path, mode_option: str) -> None:  # noqa: ARG002 - required by the protocol
        raise RestoreFailed(f"{self.display_name}: a directory dump cannot be restored inside a pod")

    def has_failed_over(self, error: DrkitError) -> bool:  # noqa: ARG002 - required by the protocol
        """Return false: detecting a failover is up to ``drkit.restore.databases.failover_retry``."""
        return False

    def _section_runner(self, size: int, jobs: int) -> PodSectionRunner:
        program = self._client_command(
            *load_dump.pg_restore_command(["pg_restore"], self.database), options=load_dump.SESSION_OPTIONS
        )
        label = f"pg_restore in {self.address}"
        return PodSectionRunner(
            lambda argv: self._execute(argv, stdin=True), program, label, _SOCKET_DIRECTORY, size, jobs
        )

    def _execute(self, argv: Sequence[str], *, stdin: bool = False) -> AbstractContextManager[PodProcess]:
        return self.kube.execute(self.namespace, self.pod, CONTAINER, argv, stdin=stdin)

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
        return ["env", *(f"{name}={value}" for name, value in environment.items()), program, *arguments]
