"""Bringing up the restored cluster's nodes through its API."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import datetime
from operator import not_
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    Operation,
    get_if_exists,
    list_with_kind,
    patch_if_exists,
    perform_operation,
)
from drkit.common.errors import KubeRefused, KubeUnreachable, RestoreFailed
from drkit.common.waiting import poll
from drkit.sources.k3s.restore import stale_objects
from drkit.sources.k3s.restore.stale_objects import CleanupPlan, CleanupRequest, ObjectsByKind

NODE_READY_SECONDS = 600.0
"""Includes the time to pull the images of the network plugin."""
_POLL_SECONDS: Final = 1.0
_CLEANUP_ROUNDS: Final = 5
_KUBE_SYSTEM: Final = "/api/v1/namespaces/kube-system"

_NO_NETWORK: Final = "container runtime network not ready"
"""The kubelet's message while the pod network is missing."""

_log = logging.getLogger(__name__)


def read_restore_id(api: KubeApi) -> str:
    """Return the id of the restore that created the cluster; empty if no restore has."""
    return fields.text(get_if_exists(api, stale_objects.RESTORE_RECORD_PATH), "data", "restore")


def require_restored_datastore(api: KubeApi, backup_time: datetime) -> None:
    """Check that the cluster predates the backup: k3s starts a new cluster if it finds no datastore.

    Raises:
        RestoreFailed: the cluster is a new one.
    """
    namespace = get_if_exists(api, _KUBE_SYSTEM)
    if namespace is None or datetime.fromisoformat(namespace["metadata"]["creationTimestamp"]) > backup_time:
        raise RestoreFailed(
            "k3s started a new cluster instead of using the restored datastore",
            "check journalctl -u k3s, then remove the cluster (drkit teardown, or on the node: k3s-uninstall.sh;"
            " rm /etc/rancher/node/password /etc/drkit/restore*) and restore again",
        )


def remove_stale_objects(api: KubeApi, request: CleanupRequest) -> CleanupPlan:
    """Delete the old nodes' objects. Idempotent.

    Each round performs the planned operations and plans again, until only refused operations remain.

    Returns:
        The cleanup plan of the first round, which knows the lost volumes, with the refusals of all rounds.

    Raises:
        RestoreFailed: stale objects keep reappearing.
        KubeRefused: the API server rejects a request that is not about a claim.
    """
    first_plan = stale_objects.plan_cleanup(_list_for_cleanup(api), request)
    operations = first_plan.operations
    refused: dict[str, str] = {}
    pending: list[str] = []

    for _ in range(_CLEANUP_ROUNDS):
        if operations:
            _perform_cleanup(api, operations, refused)
            operations = stale_objects.plan_cleanup(_list_for_cleanup(api), request).operations

        pending = [operation.description for operation in operations if operation.description not in refused]
        if not pending:
            return replace(first_plan, refused=refused)

        _log.info("the cleanup of stale objects needs another round: %d changes are pending", len(pending))

    raise RestoreFailed(
        f"{pending[0]} keeps reappearing ({len(pending)} changes pending)",
        "find out what recreates these objects: k3s must run without controllers during this step",
    )


def _perform_cleanup(api: KubeApi, operations: Iterable[Operation], refused: dict[str, str]) -> None:
    """Send the operations.

    If one about a claim is refused, add the reason to ``refused``. All operations on a claim have the same description,
    such as ``PersistentVolumeClaim shop/data``, so the later ones are skipped.
    """
    for operation in operations:
        if operation.description in refused:
            continue

        try:
            perform_operation(api, operation)
        except KubeRefused as error:
            if error.transient or operation.kind != stale_objects.CLAIMS.kind:
                raise
            refused[operation.description] = error.reason


def set_labels(api: KubeApi, node: str, labels: Mapping[str, str]) -> None:
    """Set labels that a kubelet may not set on its own node.

    Raises:
        RestoreFailed: the node does not exist.
    """
    path = stale_objects.NODES.object_path("", node)
    if labels and not patch_if_exists(api, path, {"metadata": {"labels": dict(labels)}}):
        raise RestoreFailed(f"node {node} not found", "check that k3s is running on it: journalctl -u k3s-agent")


def wait_for_nodes(api: KubeApi, names: Iterable[str], seconds: float, *, network: bool = True) -> None:
    """Wait up to ``seconds`` until the named nodes exist and are ready.

    Old nodes with the same names must already be deleted; see ``remove_stale_objects``.

    Args:
        network: if false, also accept a node that is only waiting for the pod network.

    Raises:
        RestoreFailed: the wait timed out.
    """
    expected = list(names)
    unready = poll(
        lambda: _unready_nodes(api, expected, network=network), until=not_, seconds=seconds, interval=_POLL_SECONDS
    )

    if unready:
        raise RestoreFailed(
            f"after {seconds:.0f} s these nodes are not ready: {', '.join(unready)}",
            "check the logs on these nodes: journalctl -u k3s, or -u k3s-agent",
        )


def _unready_nodes(api: KubeApi, names: Iterable[str], *, network: bool) -> list[str]:
    """Return the nodes that are not ready or, while the API server is down, the error message in their place."""
    try:
        nodes = {node["metadata"]["name"]: node for node in list_with_kind(api, stale_objects.NODES)}
    except KubeUnreachable as error:
        return [error.message]

    return [name for name in names if not is_node_ready(nodes.get(name), network=network)]


def is_node_ready(node: Object | None, *, network: bool = True) -> bool:
    """Return whether a Node exists and is ready.

    Args:
        network: if false, also accept a node that is only waiting for the pod network. The kubelet reports that in the
            condition's message (k8s.io/kubernetes, pkg/kubelet/kubelet.go).
    """
    ready = fields.condition(node, "Ready")
    if ready.get("status") == "True":
        return True

    return not network and fields.text(ready, "message").startswith(_NO_NETWORK)


def _list_for_cleanup(api: KubeApi) -> ObjectsByKind:
    return {kind: list_with_kind(api, kind) for kind in stale_objects.CLEANUP_KINDS}
