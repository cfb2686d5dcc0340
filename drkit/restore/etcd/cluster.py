"""What a restore does through the API of the cluster that it brings back; what is to be done is decided elsewhere."""

from __future__ import annotations

import time
from datetime import datetime
from typing import TYPE_CHECKING, Final

from drkit import process
from drkit.cluster.kube import get_if_there, list_if_served
from drkit.errors import KubeUnreachable, RestoreFailed
from drkit.restore import holds
from drkit.restore.etcd import scrub as selection
from drkit.restore.operations import patch, perform

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from drkit.cluster.kube import Api, Object, Resource
    from drkit.restore.etcd.scrub import Asked, Listed, Selected

_ROUNDS: Final = 5
_NO_NETWORK: Final = "container runtime network not ready"
_LOOK_SECONDS: Final = 1.0
_KUBE_SYSTEM: Final = "/api/v1/namespaces/kube-system"


def restore_of(api: Api) -> str:
    """Return the id of the restore that created the cluster, or an empty string."""
    record = get_if_there(api, selection.RECORD)
    return "" if record is None else str((record.get("data") or {}).get("restore", ""))


def see_restored(api: Api, sealed: datetime) -> None:
    """Check that the cluster predates the backup: k3s starts a new cluster if it finds no datastore.

    Raises:
        RestoreFailed: the cluster is a new one.
    """
    namespace = get_if_there(api, _KUBE_SYSTEM)
    if namespace is None or datetime.fromisoformat(namespace["metadata"]["creationTimestamp"]) > sealed:
        raise RestoreFailed(
            "k3s started a new cluster instead of using the restored datastore",
            "check journalctl -u k3s, then remove the cluster (--destroy, or on the server: k3s-uninstall.sh;"
            " rm /etc/rancher/node/password /etc/drkit/restore*) and restore again",
        )


def scrub(api: Api, asked: Asked) -> Selected:
    """Delete the old nodes' objects and suspend the workloads that must wait for their data. Idempotent.

    Returns:
        The cleanup plan of the first round, including the lost volumes.

    Raises:
        RestoreFailed: stale objects keep reappearing.
        KubeRefused: the API server rejects a request.
    """
    first = cleanup = selection.select(_listed(api), asked)
    for _ in range(_ROUNDS):
        if not cleanup.operations:
            return first
        for operation in cleanup.operations:
            perform(api, operation)
        cleanup = selection.select(_listed(api), asked)
    if not cleanup.operations:
        return first
    raise RestoreFailed(
        f"{cleanup.operations[0].about} keeps reappearing ({len(cleanup.operations)} changes pending)",
        "find out what recreates these objects: k3s must run without controllers during this step",
    )


def _listed(api: Api) -> Listed:
    return {kind: _all(api, kind) for kind in selection.KINDS}


def _all(api: Api, kind: Resource) -> list[Object]:
    # List responses omit apiVersion and kind from their items.
    return [{"apiVersion": kind.api_version, "kind": kind.kind, **item} for item in list_if_served(api, kind.path)]


def release(api: Api) -> list[str]:
    """Resume all suspended workloads, Jobs and CronJobs last, and return their names. Idempotent."""
    order = sorted(selection.HELD, key=lambda kind: kind.kind in {"CronJob", "Job"})
    resumed = []
    for kind in order:
        for workload in _all(api, kind):
            change = holds.forget_patch(workload) if holds.is_follower(workload) else holds.release_patch(workload)
            namespace, name = workload["metadata"]["namespace"], workload["metadata"]["name"]
            if change is not None and patch(api, kind.object_path(namespace, name), change) and not holds.is_follower(workload):
                resumed.append(f"{kind.kind} {namespace}/{name}")
    return resumed


def set_labels(api: Api, node: str, labels: Mapping[str, str]) -> None:
    """Set labels that a kubelet may not set on its own node.

    Raises:
        RestoreFailed: the node does not exist.
    """
    path = selection.NODES.object_path("", node)
    if labels and not patch(api, path, {"metadata": {"labels": dict(labels)}}):
        raise RestoreFailed(f"node {node} not found", "check that k3s is running on it: journalctl -u k3s-agent")


def wait_ready(
    api: Api,
    names: Iterable[str],
    seconds: float,
    *,
    network: bool = True,
    pause: Callable[[float], None] = process.pause,
) -> None:
    """Wait up to ``seconds`` until the named nodes exist and are ready.

    Old nodes with the same names must already be deleted; see ``remove_stale_objects``.

    Args:
        network: if false, also accept a node that is only waiting for the pod network.

    Raises:
        RestoreFailed: the wait timed out.
    """
    expected = list(names)
    deadline = time.monotonic() + seconds
    while True:
        unready = _missing(api, expected, network=network)
        if not unready:
            return
        if time.monotonic() > deadline:
            raise RestoreFailed(
                f"after {seconds:.0f} s these nodes are not ready: {', '.join(unready)}",
                "check the logs on these nodes: journalctl -u k3s, or -u k3s-agent",
            )
        pause(_LOOK_SECONDS)


def _missing(api: Api, names: Iterable[str], *, network: bool) -> list[str]:
    try:
        nodes = {node["metadata"]["name"]: node for node in _all(api, selection.NODES)}
    except KubeUnreachable as error:
        return [error.message]
    return [name for name in names if not is_ready(nodes.get(name), network=network)]


def is_ready(node: Object | None, *, network: bool = True) -> bool:
    """Return whether a Node exists and is ready.

    Args:
        network: if false, also accept a node that is only waiting for the pod network. The kubelet reports that in the
            condition's message (k8s.io/kubernetes, pkg/kubelet/kubelet.go).
    """
    conditions = ((node or {}).get("status") or {}).get("conditions") or []
    ready = [condition for condition in conditions if condition.get("type") == "Ready"]
    return any(
        condition.get("status") == "True" or (not network and str(condition.get("message", "")).startswith(_NO_NETWORK))
        for condition in ready
    )
