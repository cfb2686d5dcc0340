"""The spread of pods over nodes. Kubernetes never moves a pod back to a node that has returned, so a drill does."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress

from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.workloads import DeploymentView, WorkloadView
from drkit.common.errors import KubeRefused
from drkit.common.findings import Finding, Severity
from drkit.common.values import Ref
from drkit.common.waiting import poll

Spread = Mapping[str, Sequence[str]]
"""The node of each pod, by workload."""

_SPREAD_SECONDS = 180.0
_EVICTIONS_PER_POD = 2
"""The scheduler may choose the same node again."""


def read_spread(cluster: ClusterView) -> Spread:
    """Return the spread of the workloads whose pods can move."""
    return {workload.subject: [pod.node for pod in pods] for workload, pods in _movable(cluster)}


def find_crowded(cluster: ClusterView, workloads: Collection[Ref]) -> Iterator[str]:
    """Describe each of these workloads that has several pods, all on one node although there are others."""
    if sum(node.accepts_workloads for node in cluster.nodes) > 1:
        for workload, pods in _movable(cluster):
            is_crowded = len(pods) > 1 and len({pod.node for pod in pods}) == 1
            if is_crowded and workload.ref in workloads and not workload.claims:  # a volume may tie them to the node
                yield (
                    f"all {len(pods)} pods of {workload.subject} are on {pods[0].node}; to move one:"
                    f" kubectl delete pod -n {workload.namespace} {pods[0].name}"
                )


def restore_spread(api: KubeApi, before: Spread, *, seconds: float = _SPREAD_SECONDS) -> list[Finding]:
    """Evict pods until they are spread as before, and return what is left. Pods on a single node are an error.

    A workload loses one pod at a time, only while all others are ready, and within its disruption budget.
    """
    evictions = Counter[str]()

    def evict_next() -> tuple[bool, list[Finding]]:
        cluster = ClusterView().read(api, [NodeView, DeploymentView, PodView])
        is_done = True
        findings = []
        for workload, pods in _movable(cluster):
            name = workload.subject
            nodes = before.get(workload.subject, ())
            is_ready = len(pods) == workload.replicas and all(pod.ready for pod in pods)
            if evictions[name] and not is_ready:
                is_done = False
                findings.append(Finding(subject=name, message=f"{name}: a pod that was moved is not ready"))
            elif surplus := _surplus_pod(pods, nodes):
                findings.append(_describe(name, pods, nodes))
                can_retry = evictions[name] < _EVICTIONS_PER_POD * len(nodes)
                is_done = is_done and not can_retry
                if can_retry and is_ready and all(_is_back(node) for node in cluster.nodes if node.name in nodes):
                    with suppress(KubeRefused):  # the budget may allow it later
                        evictions[name] += api.evict(PodView.resource.object_path(*surplus.ref), uid=surplus.uid)
        return is_done, findings

    return poll(evict_next, until=lambda result: result[0], seconds=seconds)[1] if before else []


def _movable(cluster: ClusterView) -> Iterator[tuple[WorkloadView, list[PodView]]]:
    for workload in cluster.workloads:
        if isinstance(workload, DeploymentView) and workload.replicas > 1:
            pods = [pod for pod in cluster.pods_of(workload) if pod.workload == f"Deployment/{workload.name}"]
            yield workload, [pod for pod in pods if pod.node and not pod.terminating]


def _surplus_pod(pods: Sequence[PodView], before: Sequence[str]) -> PodView | None:
    """Return a pod of the fullest node if the spread is worse than before. An autoscaler may have changed the count."""
    if not pods or not before:
        return None
    now = Counter(pod.node for pod in pods)
    then = Counter(before)
    fullest = max(pods, key=lambda pod: now[pod.node])
    limit = math.ceil(max(then.values()) * len(pods) / len(before))
    return fullest if now[fullest.node] > limit or len(now) < min(len(then), len(pods)) else None


def _is_back(node: NodeView) -> bool:
    return (
        node.ready
        and not node.cordoned
        and not any(taint.key.startswith("node.kubernetes.io/") for taint in node.taints)
    )


def _describe(name: str, pods: Sequence[PodView], before: Sequence[str]) -> Finding:
    nodes = sorted(pod.node for pod in pods)
    return Finding(
        subject=name,
        severity=Severity.ERROR if len(set(nodes)) == 1 else Severity.NOTE,
        message=f"{name} ran on {', '.join(sorted(before))} before the drill, and now runs on {', '.join(nodes)}",
    )
