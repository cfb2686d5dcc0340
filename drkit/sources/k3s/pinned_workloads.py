"""Workloads that select a node by its name. They cannot start if the target lists other or fewer machines.

A rebuild does not rewrite them, because the next deployment from Git would bring the old name back.
"""

from __future__ import annotations

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, is_drkit_object
from drkit.cluster.views.nodes import HOSTNAME_LABEL, hostnames_in, required_node_terms
from drkit.cluster.workloads.cluster_pods import ClusterPods, split_workload, workload_of
from drkit.common.text_format import join_truncated
from drkit.steps.plan_draft import PlanDraft

_LASTING_KINDS = frozenset({"Deployment", "StatefulSet", "DaemonSet", "CronJob"})
_WORKLOADS_SHOWN = 5


def find_pinned_workloads(cluster: ClusterPods) -> dict[str, list[str]]:
    """Return the names of the nodes that each such workload accepts, as in ``{"shop/Deployment/web": ["k3s-w1"]}``."""
    pinned = {}
    for pod in cluster.expected():
        workload = workload_of(pod)
        kind, _name = split_workload(workload)
        nodes = _accepted_nodes(fields.mapping(pod, "spec"))

        if nodes and kind in _LASTING_KINDS and not is_drkit_object(pod):
            pinned[str(workload)] = nodes

    return pinned


def name_pinned_workloads(draft: PlanDraft) -> None:
    """Add a manual step for the workloads that had a node, and would find none in the new cluster."""
    old_names = {node["name"] for node in draft.topology.get("nodes", ())}
    new_names = {machine.name for machine in draft.machines}

    stranded = []
    for workload, nodes in sorted(draft.topology.get("pinned_workloads", {}).items()):
        loses_its_node = not old_names.isdisjoint(nodes) and new_names.isdisjoint(nodes)
        if loses_its_node and workload not in draft.target.host_handled:
            stranded.append(workload)

    if stranded:
        draft.require_by_hand(
            f"put the name of the new node into {join_truncated(stranded, _WORKLOADS_SHOWN)}",
            "give the target's machines the names of the old nodes, or select the node by a label of your own",
        )


def _accepted_nodes(spec: Object) -> list[str]:
    if name := fields.text(spec, "nodeName") or fields.text(spec, "nodeSelector", HOSTNAME_LABEL):
        return [name]

    return hostnames_in(required_node_terms(spec))
