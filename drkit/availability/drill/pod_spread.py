"""The spread of pods over nodes.

When a node fails, its pods are replaced on the other nodes, and Kubernetes never moves them back. A drill would thus
leave the cluster less redundant than it was. So it notes the spread beforehand, and afterwards evicts pods from crowded
nodes for the scheduler to place again. Only the pods of Deployments with several replicas are moved.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.workloads import DeploymentView, WorkloadView
from drkit.common.errors import KubeRefused
from drkit.common.findings import Finding, Severity
from drkit.common.values import Ref
from drkit.common.waiting import poll

_log = logging.getLogger(__name__)

Spread = Mapping[str, Sequence[str]]
"""The node of each pod, by workload: ``{"Deployment shop/web": ["w1", "w1", "w2"]}``."""

_SPREAD_SECONDS = 180.0
_EVICTIONS_PER_POD = 2
"""One may not be enough, because the scheduler may choose the same node again."""


class _EvictionRound(NamedTuple):
    """What one pass over the workloads found."""

    findings: list[Finding]
    needs_another: bool
    """Whether a moved pod is not ready yet, or a workload that is spread worse than before has evictions left."""


def read_spread(cluster: ClusterView) -> Spread:
    """Return the spread of the workloads whose pods can move."""
    return {workload.subject: [pod.node for pod in pods] for workload, pods in _movable_workloads(cluster)}


def find_crowded(cluster: ClusterView, workloads: Collection[Ref]) -> Iterator[str]:
    """Describe each of these workloads that has several pods, all on one node although there are others.

    This is checked before a drill, which is refused if its probes depend on such a workload.
    """
    usable_nodes = [node for node in cluster.nodes if node.accepts_workloads]
    if len(usable_nodes) <= 1:
        return

    for workload, pods in _movable_workloads(cluster):
        if workload.ref not in workloads:
            continue
        if workload.claims:  # a volume may tie the pods to their node
            continue

        nodes = {pod.node for pod in pods}
        if len(pods) > 1 and len(nodes) == 1:
            yield (
                f"all {len(pods)} pods of {workload.subject} are on {pods[0].node}; to move one:"
                f" kubectl delete pod -n {workload.namespace} {pods[0].name}"
            )


def restore_spread(api: KubeApi, before: Spread, *, seconds: float = _SPREAD_SECONDS) -> list[Finding]:
    """Evict pods until they are spread as evenly as before, or ``seconds`` have passed.

    A workload loses one pod at a time, only while all others are ready, and within its disruption budget.

    Returns:
        A finding for each workload that is worse off than before. It is an error if all pods share one node or a moved
        pod is not ready, and otherwise a note.
    """
    if not before:
        return []

    evictions: Counter[str] = Counter()
    last_round = poll(
        lambda: _evict_once(api, before, evictions), until=lambda result: not result.needs_another, seconds=seconds
    )
    return last_round.findings


def _evict_once(api: KubeApi, before: Spread, evictions: Counter[str]) -> _EvictionRound:
    """Evict at most one pod of each crowded workload, and count it in ``evictions``.

    The findings describe the cluster before these evictions. So a workload's finding disappears only in a later round.
    """
    cluster = ClusterView().read(api, [NodeView, DeploymentView, PodView])
    findings: list[Finding] = []
    needs_another = False

    for workload, pods in _movable_workloads(cluster):
        name = workload.subject
        is_ready = len(pods) == workload.replicas and all(pod.ready for pod in pods)
        if evictions[name] > 0 and not is_ready:
            findings.append(Finding(subject=name, message=f"{name}: a pod that was moved is not ready"))
            needs_another = True
            continue

        former_nodes = before.get(name, ())
        surplus = _surplus_pod(pods, former_nodes)
        if surplus is None:
            continue

        findings.append(_describe_change(name, pods, former_nodes))

        has_evictions_left = evictions[name] < _EVICTIONS_PER_POD * len(former_nodes)
        if not has_evictions_left:
            continue

        needs_another = True
        nodes_have_recovered = all(_has_recovered(node) for node in cluster.nodes if node.name in former_nodes)
        if not (is_ready and nodes_have_recovered):
            continue

        with suppress(KubeRefused):  # the disruption budget may allow it later
            if api.evict(PodView.resource.object_path(*surplus.ref), uid=surplus.uid):
                evictions[name] += 1
                _log.info("evicted %s from %s: %s is less spread out than before", surplus.ref, surplus.node, name)

    return _EvictionRound(findings, needs_another=needs_another)


def _movable_workloads(cluster: ClusterView) -> Iterator[tuple[WorkloadView, list[PodView]]]:
    """Yield each Deployment that has several replicas, with its pods that are scheduled and not terminating."""
    for workload in cluster.workloads:
        if isinstance(workload, DeploymentView) and workload.replicas > 1:
            pods = [pod for pod in cluster.pods_of(workload) if pod.workload == f"Deployment/{workload.name}"]
            yield workload, [pod for pod in pods if pod.node and not pod.terminating]


def _surplus_pod(pods: Sequence[PodView], former_nodes: Sequence[str]) -> PodView | None:
    """Return a pod on the fullest node if the spread is worse than before, otherwise None."""
    if not pods or not former_nodes:
        return None

    pods_per_node = Counter(pod.node for pod in pods)
    former_pods_per_node = Counter(former_nodes)
    candidate = max(pods, key=lambda pod: pods_per_node[pod.node])

    # Both limits adapt to the current number of pods, which an autoscaler may have changed. If 3 pods were spread
    # as 2 + 1, then 6 pods need at least two nodes, with at most 4 on each.
    most_per_node = math.ceil(max(former_pods_per_node.values()) * len(pods) / len(former_nodes))
    fewest_nodes = min(len(former_pods_per_node), len(pods))

    is_worse = pods_per_node[candidate.node] > most_per_node or len(pods_per_node) < fewest_nodes
    return candidate if is_worse else None


def _has_recovered(node: NodeView) -> bool:
    has_condition_taint = any(taint.key.startswith("node.kubernetes.io/") for taint in node.taints)
    return node.ready and not node.cordoned and not has_condition_taint


def _describe_change(name: str, pods: Sequence[PodView], former_nodes: Sequence[str]) -> Finding:
    before = ", ".join(sorted(former_nodes))
    now = ", ".join(sorted(pod.node for pod in pods))
    is_on_one_node = len({pod.node for pod in pods}) == 1

    return Finding(
        subject=name,
        severity=Severity.ERROR if is_on_one_node else Severity.NOTE,
        message=f"{name} ran on {before} before the drill, and now runs on {now}",
    )
