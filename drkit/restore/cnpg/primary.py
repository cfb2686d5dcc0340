"""A database of a CloudNativePG cluster as a place to restore to: in the pod of whoever is its primary."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster import cnpg
from drkit.cluster.server import InPod
from drkit.errors import SourceFailed

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.cluster.cnpg import Instance, PostgresCluster
    from drkit.cluster.kube import Execution, Kube
    from drkit.errors import DrkitError

_LOOK_SECONDS = 1.0
_LOOKS = 15
_LOOKS_AFTER = 5
"""The API server learns that a container has exited a few seconds after its clients do."""


@dataclass(frozen=True)
class InPrimary:
    """A database on the current primary of a CloudNativePG cluster."""

    kube: Kube
    cluster: PostgresCluster
    database: str
    application: str
    """The ``application_name`` of the sessions."""

    @property
    def shown(self) -> str:
        return f"{self.cluster}/{self.database}"

    def server(self) -> OnInstance:
        """Return the current primary, waiting for one if necessary."""
        primary = cnpg.instance(self.kube, self.cluster, "primary")
        runner = Watched(self.kube, primary)
        return OnInstance(
            runner, self.cluster.namespace, primary.pod, self.database, application=self.application, instance=primary
        )


@dataclass(frozen=True)
class OnInstance(InPod):
    """A PostgreSQL server in a pod that can detect that it was restarted or replaced."""

    kube: Watched
    instance: Instance = field(kw_only=True)

    def left(self, error: DrkitError) -> bool:
        """Return whether the error, or the API server within a few seconds, indicates a failover.

        A lost connection always counts, because the API server may take a minute to learn the cause.
        """
        if error.passes or cnpg.says_that_it_left(error.message):
            return True
        for _ in range(_LOOKS_AFTER):
            with suppress(SourceFailed):  # an API outage says nothing about the instance
                if not cnpg.is_still(self.kube.kube, self.instance):
                    return True
            process.pause(_LOOK_SECONDS)
        return False


@dataclass(frozen=True)
class Watched:
    """Runs commands in an instance's pod and aborts them if the instance is replaced or drkit is stopped.

    A node that loses power does not close its connections, and a signal does not interrupt a blocked worker thread.
    """

    kube: Kube
    instance: Instance

    @contextmanager
    def execute(
        self, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False
    ) -> Iterator[Execution]:
        finished = threading.Event()
        with self.kube.execute(namespace, pod, container, argv, stdin=stdin) as command:
            threading.Thread(target=self._watch, args=(command, finished), name=f"watch {pod}", daemon=True).start()
            try:
                yield command
            finally:
                finished.set()

    def _watch(self, running: Execution, over: threading.Event) -> None:
        polls = 0
        while not over.wait(_LOOK_SECONDS):
            polls += 1
            if process.ending() or (polls % _LOOKS == 0 and self._has_left()):
                running.cut()
                return

    def _has_left(self) -> bool:
        with suppress(SourceFailed):  # an API outage says nothing about the instance
            return not cnpg.is_still(self.kube, self.instance)
        return False
