"""Access a CloudNativePG database inside its pod."""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

from drkit.cluster.loading import InPodSections, free_bytes, stopped
from drkit.cluster.pod_watch import watched
from drkit.errors import PreflightFailed, RestoreFailed, SourceFailed
from drkit.postgres import load, psql, sections
from drkit.postgres.access import CUSTOM
from drkit.postgres.connection import APPLICATION, SAFE_SETTINGS
from drkit.postgres.roles import Globals
from drkit.postgres.session import StatementFailed

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.cluster.kube import Execution, Executor
    from drkit.cluster.loading import Fed
    from drkit.errors import DrkitError

CONTAINER = "postgres"
_SOCKETS = "/controller/run"
_USER = "postgres"
_BLOCK = 64 * 1024
_SAFE_OPTIONS = " ".join(f"-c {name}={value}" for name, value in {**SAFE_SETTINGS, "role": "none"}.items())

# Makes the server notice a disconnected client during a long statement (since PostgreSQL 14).
_NOTICE_OUR_END = """select pg_catalog.set_config(name, '2s', false) from pg_catalog.pg_settings
 where name = 'client_connection_check_interval'"""


@dataclass(frozen=True)
class InPod:
    """A database in a pod. Implements ``DumpSource`` and ``DatabaseServer``."""

    kube: Executor
    namespace: str
    pod: str
    database: str
    dump_format: str = CUSTOM
    application: str = field(default=APPLICATION, kw_only=True)

    @property
    def shown(self) -> str:
        return f"{self.namespace}/{self.pod}/{self.database}"

    @property
    def address(self) -> str:
        return f"{self.namespace}/{self.pod}"

    def connect(self) -> psql.PsqlSession:
        # Use UTF-8 regardless of the database's encoding.
        argv = self._called("psql", *psql.ARGUMENTS, PGCLIENTENCODING="UTF8")
        with ExitStack() as stack:
            running = stack.enter_context(self._execute(watched(argv), stdin=True))
            session = psql.PsqlSession(running, running.cut, stack.pop_all().close)
        try:
            session.execute(_NOTICE_OUR_END)
        except StatementFailed as error:
            session.close()
            raise SourceFailed(f"{self.shown}: {error}", "check the pod: kubectl logs", passes=error.lost) from error
        except BaseException:
            session.close()
            raise
        return session

    @contextmanager
    def dump(self, major: int, arguments: Sequence[str]) -> Iterator[Execution]:  # noqa: ARG002 - the pod's pg_dump always matches
        argv = self._called("pg_dump", "--format=custom", "--compress=0", *arguments)
        with self._execute(argv) as running:
            yield running

    def globals(self) -> Globals:
        """Dump the server's roles, including password hashes."""
        with self._execute(
            self._called("pg_dumpall", "--globals-only", "--no-tablespaces", "--no-password")
        ) as running:
            script = bytearray()
            while block := os.read(running.fileno(), _BLOCK):
                script += block
                if len(script) > psql.MAX_OUTPUT_BYTES:
                    message = f"{self.address}: pg_dumpall printed more than {psql.MAX_OUTPUT_BYTES} bytes of roles"
                    raise SourceFailed(message, "check the image of that pod")
            running.finish()
        return Globals(bytes(script), passwords=True)

    def poll(self, query: str) -> AbstractContextManager[Execution]:
        """Print a query's result once a second, and an empty line whenever it fails.

        Each query has a connection of its own: an open session would delay the server's smart shutdown.
        """
        loop = 'while :; do psql -XqtAw -c "$1" || echo; sleep 1; done'
        argv = self._called("sh", "-c", loop, "poll", query, options="-c search_path=")
        return self._execute(watched(argv), stdin=True)

    @property
    def doors(self) -> tuple[str, ...]:
        return ("postgres", "template1")

    def of(self, database: str) -> Self:
        return replace(self, database=database)

    def check(self, major: int, dump_format: str, disk_bytes: int | None) -> None:  # noqa: ARG002 - the pod's programs have the server's version
        if dump_format != CUSTOM:
            raise PreflightFailed(
                f"{self.shown}: a dump created in a staging directory cannot be restored inside a pod",
                "restore it through a connection string: clusters.….databases",
            )
        try:
            with self._execute(["sh", "-c", 'df -Pk "$PGDATA"']) as running:
                output = os.read(running.fileno(), _BLOCK).decode(errors="replace")
                running.finish()
        except SourceFailed as error:
            raise PreflightFailed(error.message, error.hint, passes=error.passes) from error
        free = free_bytes(output)
        if free is not None and disk_bytes is not None and free < disk_bytes:
            raise PreflightFailed(
                f"{self.shown}: {free} bytes are free on the data volume; the database needs {disk_bytes}",
                "enlarge the volume or the node's disk",
            )

    @contextmanager
    def whole(self, major: int, size: int) -> Iterator[Fed]:  # noqa: ARG002 - required by the protocol
        with stopped(self._sections(size, 1).whole()) as restore:
            yield restore

    def sections(self, major: int, size: int, jobs: int) -> AbstractContextManager[sections.SectionLoad]:  # noqa: ARG002 - required by the protocol
        return sections.loader(self._sections(size, jobs))

    def unpacked(self, major: int, dump: Path, how: str) -> None:  # noqa: ARG002 - required by the protocol
        raise RestoreFailed(f"{self.shown}: a directory dump cannot be restored inside a pod")

    def left(self, error: DrkitError) -> bool:  # noqa: ARG002 - required by the protocol
        """Return false: detecting a failover is up to ``drkit.restore.cnpg.primary``."""
        return False

    def _sections(self, size: int, jobs: int) -> InPodSections:
        program = self._called(*load.arguments(["pg_restore"], self.database), options=load.SESSION_OPTIONS)
        label = f"pg_restore in {self.address}"
        return InPodSections(lambda argv: self._execute(argv, stdin=True), program, label, _SOCKETS, size, jobs)

    def _execute(self, argv: Sequence[str], *, stdin: bool = False) -> AbstractContextManager[Execution]:
        return self.kube.execute(self.namespace, self.pod, CONTAINER, argv, stdin=stdin)

    def _called(self, program: str, *arguments: str, options: str = "", **variables: str) -> list[str]:
        """Return a command that connects through variables, since a name argument may be read as a DSN."""
        environment = {
            "PGHOST": _SOCKETS,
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
