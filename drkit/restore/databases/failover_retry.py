"""Surviving a PostgreSQL failover during a restore: detect it, find the new primary, and retry the step."""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

from drkit.cluster import cnpg
from drkit.common import process
from drkit.common.errors import PreflightFailed, RestoreFailed, SourceFailed
from drkit.postgres.pod_access import PodDatabase
from drkit.postgres.sql_session import quote_literal
from drkit.restore.databases.target_database import current_server, fetch_one

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from drkit.cluster.cnpg import PostgresCluster, PostgresInstance
    from drkit.cluster.kube.api import KubeClient, PodProcess
    from drkit.common.errors import DrkitError
    from drkit.postgres.database_access import DatabaseServer, RestoreDestination
    from drkit.postgres.sql_session import SqlSession


_ATTEMPTS = 4
_PAUSE_SECONDS = 2.0
_REPLICATION_TIMEOUT_SECONDS = 60.0
_REPLICATION_POLL_SECONDS = 0.2
_Result = TypeVar("_Result")

_WATCH_POLL_SECONDS = 1.0
_POLLS_PER_POD_CHECK = 15
_POD_CHECKS_AFTER_ERROR = 5
"""The API server learns that a container has exited a few seconds after its clients do."""


def retry_on_failover(destination: RestoreDestination, step: Callable[[DatabaseServer, int], _Result]) -> _Result:
    """Call ``step(server, attempt)`` on the current server, and again after each failover.

    When the attempts run out, the error is marked as transient: a node may need more time to boot.
    """
    attempt = 1
    while True:
        server = current_server(destination)
        try:
            return step(server, attempt)
        except (RestoreFailed, PreflightFailed) as error:
            if not server.has_failed_over(error):
                raise
            error.transient = True
            if attempt == _ATTEMPTS:
                raise
        process.pause(_PAUSE_SECONDS * attempt)
        attempt += 1


def wait_for_replicas(session: SqlSession) -> None:
    """Wait until the replicas have flushed the current WAL, so that a completed step survives a failover.

    The wait is bounded. Replicas that are not streaming yet are ignored, because they cannot be promoted.
    """
    position = quote_literal(str(fetch_one(session, "select pg_catalog.pg_current_wal_lsn()::text")[0]))
    query = "select count(*) from pg_catalog.pg_stat_replication where state = 'streaming' and flush_lsn < "
    deadline = time.monotonic() + _REPLICATION_TIMEOUT_SECONDS
    while fetch_one(session, query + position)[0] and time.monotonic() < deadline:
        process.pause(_REPLICATION_POLL_SECONDS)


@dataclass(frozen=True)
class PrimaryDestination:
    """A database on the current primary of a CloudNativePG cluster."""

    kube: KubeClient
    cluster: PostgresCluster
    database: str
    application: str
    """The ``application_name`` of the sessions."""

    @property
    def display_name(self) -> str:
        return f"{self.cluster}/{self.database}"

    def server(self) -> InstanceServer:
        """Return the current primary, waiting for one if necessary."""
        primary = cnpg.wait_for_instance(self.kube, self.cluster, "primary")
        runner = WatchedPodExec(self.kube, primary)
        return InstanceServer(
            runner, self.cluster.namespace, primary.pod, self.database, application=self.application, instance=primary
        )


@dataclass(frozen=True)
class InstanceServer(PodDatabase):
    """A PostgreSQL server in a pod that can detect that it was restarted or replaced."""

    kube: WatchedPodExec
    instance: PostgresInstance = field(kw_only=True)

    def has_failed_over(self, error: DrkitError) -> bool:
        """Return whether the error, or the API server within a few seconds, indicates a failover.

        A lost connection always counts, because the API server may take a minute to learn the cause.
        """
        if error.transient or cnpg.indicates_server_loss(error.message):
            return True
        for _ in range(_POD_CHECKS_AFTER_ERROR):
            with suppress(SourceFailed):  # an API outage says nothing about the instance
                if not cnpg.is_still_ready(self.kube.kube, self.instance):
                    return True
            process.pause(_WATCH_POLL_SECONDS)
        return False


@dataclass(frozen=True)
class WatchedPodExec:
    """Runs commands in an instance's pod and aborts them if the instance is replaced or drkit is stopped.

    A node that loses power does not close its connections, and a signal does not interrupt a blocked worker thread.
    """

    kube: KubeClient
    instance: PostgresInstance

    @contextmanager
    def execute(
        self, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False
    ) -> Iterator[PodProcess]:
        finished = threading.Event()
        with self.kube.execute(namespace, pod, container, argv, stdin=stdin) as command:
            threading.Thread(target=self._watch, args=(command, finished), name=f"watch {pod}", daemon=True).start()
            try:
                yield command
            finally:
                finished.set()

    def _watch(self, command: PodProcess, finished: threading.Event) -> None:
        polls = 0
        while not finished.wait(_WATCH_POLL_SECONDS):
            polls += 1
            if process.is_stopping() or (polls % _POLLS_PER_POD_CHECK == 0 and self._was_replaced()):
                command.abort()
                return

    def _was_replaced(self) -> bool:
        with suppress(SourceFailed):  # an API outage says nothing about the instance
            return not cnpg.is_still_ready(self.kube, self.instance)
        return False
