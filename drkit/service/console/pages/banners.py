"""What every page shows first: a cluster that does not answer, and the restores that are running.

The web console sends these requests to its *worker*, the process that has the keys and runs ``answer``.
"""

from __future__ import annotations

from typing import ClassVar

from drkit.common.values import Timestamp, Value
from drkit.restore.engine.listing import ListedRestore, list_running_restores
from drkit.service.console.request import ConsoleCall, ConsoleRequest
from drkit.service.status.facts import ClusterHealth
from drkit.service.status.live_cluster import read_cluster_health


class ProbedCluster(Value):
    """``health`` is None if only databases are configured."""

    health: ClusterHealth | None
    recorded_at: Timestamp | None = None
    """Set if the answers come from the recording of a demo."""


class ProbeCluster(ConsoleRequest[ProbedCluster]):
    """Whether the cluster answers. This needs no vault, so it is not held up by one."""

    max_age: ClassVar = 10.0

    def answer(self, call: ConsoleCall) -> ProbedCluster:
        return ProbedCluster(health=read_cluster_health(call.config()))


class RunningRestores(Value):
    """At most one for each target."""

    restores: tuple[ListedRestore, ...]


class ListRunningRestores(ConsoleRequest[RunningRestores]):
    """The restores, undos and rehearsals that this machine is running."""

    max_age: ClassVar = 3.0

    def answer(self, call: ConsoleCall) -> RunningRestores:
        return RunningRestores(restores=list_running_restores(call.config().cluster.name))
