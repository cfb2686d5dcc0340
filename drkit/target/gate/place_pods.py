"""Starting a pod on the node that has its files, if nothing else would take it there.

The scheduler knows nothing of what is in a ``hostPath``. So drkit binds such a pod itself, just before the gate lets
it through. Its workload stays as the owner has written it.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import cycle

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.cluster.kube.resources import CLAIMS, NODES
from drkit.cluster.workloads.cluster_pods import workload_of
from drkit.common.errors import KubeRefused
from drkit.common.values import Ref
from drkit.steps.base import RestoreContext
from drkit.steps.plan_contents import DataLocation
from drkit.steps.results import LoadedOnNode
from drkit.target.gate.admission_policy import bind_through_gate
from drkit.target.gate.data_users import claims_of, mounts_files

_log = logging.getLogger(__name__)


def place_pods(api: KubeApi, context: RestoreContext, pods: Sequence[Object]) -> None:
    """Bind those of the waiting pods whose files the restore has put on one node. Leave the others to the scheduler."""
    pods_by_workload: dict[Ref, list[Object]] = defaultdict(list)
    for pod in pods:
        pods_by_workload[workload_of(pod)].append(pod)

    loaded = list(_loaded_on_nodes(context))
    for replicas in pods_by_workload.values():
        nodes = sorted({node for location, node in loaded if mounts_files(replicas[0], location)})

        # Replicas that ran on several nodes had a directory on each of them.
        for pod, node in zip(replicas, cycle(nodes)):
            if _can_bypass_scheduler(api, pod, node):
                _bind(api, pod, node)


def _loaded_on_nodes(context: RestoreContext) -> Iterator[tuple[DataLocation, str]]:
    for step in context.plan.steps:
        result = context.results.get(step.id)
        if isinstance(result, LoadedOnNode) and (location := step.data_location(context)):
            yield location, result.node


def _can_bypass_scheduler(api: KubeApi, pod: Object, node: str) -> bool:
    """Return False if the node is cordoned, or if a claim of the pod needs the scheduler to get its volume."""
    is_cordoned = fields.at(get_if_exists(api, NODES.object_path("", node)), "spec", "unschedulable")

    paths = [CLAIMS.object_path(claim.namespace, claim.name) for claim in claims_of(pod)]
    has_all_volumes = all(fields.text(get_if_exists(api, path), "spec", "volumeName") for path in paths)

    return has_all_volumes and not is_cordoned


def _bind(api: KubeApi, pod: Object, node: str) -> None:
    try:
        bind_through_gate(api, pod, node)
    except KubeRefused as error:  # for example, its controller has just replaced it
        _log.info("cannot start pod %s on %s, which has its files: %s", fields.qualified_name(pod), node, error.reason)
