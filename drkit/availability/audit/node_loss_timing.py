"""How long Kubernetes takes to notice a lost node and to replace its pods. All times are in seconds.

Audit rules use these estimates to state the length of an outage. It has three parts:

1. Detection. A node renews its Lease once every *heartbeat*. After a *grace period* without a renewal, the controller
   manager taints the node as unreachable.
2. Eviction. Each pod stays for as long as it tolerates that taint.
3. Startup. A Deployment creates a new pod on another node, which must become ready.
"""

from __future__ import annotations

import math
from operator import attrgetter
from typing import Final, NamedTuple

from drkit.availability.audit.snapshot import AuditSnapshot
from drkit.cluster.kube import fields
from drkit.cluster.views.postgres import PoolerView
from drkit.cluster.views.workloads import DeploymentView, WorkloadView
from drkit.config.time_formats import try_parse_duration

_POD_START_SECONDS: Final = 15
"""From a pod's creation until its containers run, with the image cached. A deliberately high estimate."""
_DEFAULT_EVICTION_SECONDS: Final = 300
_LONGER_GRACE_SINCE: Final = (1, 32, 0)
_MANAGER_OPTION: Final = "kube-controller-manager-arg"
UNREACHABLE_TAINT: Final = "node.kubernetes.io/unreachable"


class TimingSetting(NamedTuple):
    """A duration and its origin: a field of an object, an argument, or a default."""

    seconds: float
    origin: str


def grace_period(snapshot: AuditSnapshot) -> TimingSetting:
    """Return how long a node may be silent before it counts as lost."""
    name = "node-monitor-grace-period"
    if configured := _component_argument(snapshot, _MANAGER_OPTION, name):
        return configured

    if (snapshot.server_version or _LONGER_GRACE_SINCE) < _LONGER_GRACE_SINCE:
        return TimingSetting(40, f"default of {name} before Kubernetes 1.32")
    return TimingSetting(50, f"default of {name} since Kubernetes 1.32")


def monitor_period(snapshot: AuditSnapshot) -> float:
    """Return how often the node controller checks the leases."""
    configured = _component_argument(snapshot, _MANAGER_OPTION, "node-monitor-period")
    return configured.seconds if configured else 5


def detection_range(snapshot: AuditSnapshot, grace: float | None = None) -> tuple[float, float]:
    """Return the shortest and longest time until a lost node is tainted, with its own or another grace period.

    The controller counts the grace period from when it observed the last renewal. That is up to one monitor period
    after the renewal, which was up to one heartbeat before the failure. The defaults give 40 to 55 s.

    Source: Kubernetes 1.34, pkg/controller/nodelifecycle/node_lifecycle_controller.go, ``tryUpdateNodeHealth``.
    """
    period = monitor_period(snapshot)
    rounded = math.ceil((grace or grace_period(snapshot).seconds) / period) * period
    return max(0, rounded - snapshot.heartbeat), rounded + period


def eviction_delay(snapshot: AuditSnapshot, workload: WorkloadView) -> TimingSetting:
    """Return how long a workload's pods stay on an unreachable node; infinite if they are never evicted.

    The first matching toleration applies (Kubernetes: GetMatchingTolerations in pkg/apis/core/v1/helper).
    """
    for toleration in workload.tolerations:
        if toleration.delays_eviction(UNREACHABLE_TAINT):
            seconds = toleration.toleration_seconds
            return TimingSetting(math.inf if seconds is None else seconds, f"tolerations of {workload.subject}")

    name = "default-unreachable-toleration-seconds"
    default = TimingSetting(_DEFAULT_EVICTION_SECONDS, f"default of {name}")
    return _component_argument(snapshot, "kube-apiserver-arg", name) or default


def startup_seconds(workload: WorkloadView) -> float:
    """Return the longest time until a new pod is ready, assuming that it can be scheduled."""
    probe = workload.readiness_probe
    return _POD_START_SECONDS + (probe.initial_delay_seconds + probe.period_seconds if probe else 0)


def replacement_seconds(snapshot: AuditSnapshot, owner: WorkloadView | PoolerView) -> float | None:
    """Return the longest time until a pod on a lost node is replaced, or None if it never is."""
    _, detection = detection_range(snapshot)
    if isinstance(owner, PoolerView):
        return detection + _DEFAULT_EVICTION_SECONDS + _POD_START_SECONDS

    seconds = detection + eviction_delay(snapshot, owner).seconds + startup_seconds(owner)
    return seconds if isinstance(owner, DeploymentView) and math.isfinite(seconds) else None


def _component_argument(snapshot: AuditSnapshot, option: str, name: str) -> TimingSetting | None:
    """Return the highest value among the k3s servers, because any of them may be the leader; None if none sets it.

    k3s passes arguments to its components as ``--OPTION=NAME=VALUE``.
    """
    by_node = {}
    for node in snapshot.nodes:
        for entry in fields.flag_values(snapshot.k3s_args(node), option):
            key, _, value = entry.removeprefix("--").partition("=")
            if key == name and (seconds := try_parse_duration(value)):
                by_node[node.name] = TimingSetting(seconds, f"{option} of {node.name}: {name}={value}")  # the last wins

    return max(by_node.values(), key=attrgetter("seconds"), default=None)
