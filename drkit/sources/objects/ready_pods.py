"""Count the ready pods of each workload, under names by which a rebuilt cluster can be compared with its backup."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, is_drkit_object
from drkit.cluster.workloads.cluster_pods import SERVER_KINDS, split_workload, workload_of
from drkit.common.values import Ref
from drkit.target.gate.data_users import is_part_of_database

_SERVICE_LB_LABEL = "svccontroller.k3s.cattle.io/svcname"
"""k3s names the DaemonSet of such a pod after the UID of its Service (pkg/cloudprovider/servicelb.go)."""


def lasting_workload(pod: Object) -> Ref:
    """Return a pod's namespace, and a name such as ``Deployment/web`` that is the same after a rebuild."""
    workload = workload_of(pod)
    kind, _ = split_workload(workload)

    if service := fields.labels(pod).get(_SERVICE_LB_LABEL):
        return Ref(workload.namespace, f"{kind}/svclb-{service}")
    if kind in {*SERVER_KINDS, "Pod"} or is_part_of_database(pod):
        return workload

    # Other owners are often named after a node.
    return Ref(workload.namespace, f"{kind}/*")


def group_pods(pods: Iterable[Object]) -> dict[Ref, list[Object]]:
    """Return the pods that are meant to keep running, by ``lasting_workload``. drkit's own are left out."""
    grouped = defaultdict(list)
    for pod in pods:
        runs_to_completion = fields.text(pod, "spec", "restartPolicy") in {"Never", "OnFailure"}
        is_terminating = bool(fields.at(pod, "metadata", "deletionTimestamp"))
        if not (runs_to_completion or is_terminating or is_drkit_object(pod)):
            grouped[lasting_workload(pod)].append(pod)

    return dict(grouped)


def count_ready(pods: Iterable[Object]) -> dict[Ref, int]:
    """Return the number of ready pods of each workload, which may be 0."""
    return {workload: sum(map(is_ready, members)) for workload, members in group_pods(pods).items()}


def is_ready(pod: Object) -> bool:
    """Return whether the pod has the condition ``Ready``."""
    return fields.has_condition(pod, "Ready")
