"""Bringing up the restored cluster's nodes and workloads through its API."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from http import HTTPStatus
from operator import not_
from typing import Final

from drkit.cluster.kube import api_errors, fields
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    Resource,
    get_if_exists,
    list_if_served,
    patch_if_exists,
    perform_operation,
)
from drkit.common.errors import KubeRefused, KubeUnreachable, RestoreFailed
from drkit.common.waiting import poll
from drkit.sources.k3s.restore import stale_objects
from drkit.sources.k3s.restore.stale_objects import CleanupPlan, CleanupRequest, ObjectsByKind
from drkit.sources.objects.restore.field_managers import patch_keeping_managers
from drkit.sources.objects.restore.suspend_workloads import (
    ObjectIdentity,
    awaited_sources,
    is_deployment_replica_set,
    object_identity,
    resume_patch,
    unannotate_patch,
    withhold_patch,
)
from drkit.sources.objects.restore.workload_managers import read_manager_accounts
from drkit.sources.objects.restore.workloads_to_suspend import workloads_waiting_for_loads, workloads_without_data
from drkit.steps.plan_contents import DataLocation

NODE_READY_SECONDS = 600.0
"""Includes the time to pull the images of the network plugin."""
_CLEANUP_ROUNDS: Final = 5
_NO_NETWORK: Final = "container runtime network not ready"
_POLL_SECONDS: Final = 1.0
_WEBHOOK_DOWN: Final = "failed calling webhook"
_WEBHOOK_SECONDS: Final = 120.0
_KUBE_SYSTEM: Final = "/api/v1/namespaces/kube-system"


def read_restore_id(api: KubeApi) -> str:
    """Return the id of the restore that created the cluster, or an empty string."""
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
            "check journalctl -u k3s, then remove the cluster (drkit teardown, or on the server: k3s-uninstall.sh;"
            " rm /etc/rancher/node/password /etc/drkit/restore*) and restore again",
        )


def remove_stale_objects(api: KubeApi, request: CleanupRequest) -> CleanupPlan:
    """Delete the old nodes' objects and suspend the workloads that must wait for their data. Idempotent.

    Returns:
        The cleanup plan of the first round, including the lost volumes.

    Raises:
        RestoreFailed: stale objects keep reappearing.
        KubeRefused: the API server rejects a request that is not about a claim.
    """
    first = cleanup = stale_objects.plan_cleanup(_list_for_cleanup(api), request)
    refused: dict[str, str] = {}
    pending: list[str] = []
    for _ in range(_CLEANUP_ROUNDS):
        for operation in cleanup.operations:
            try:
                if operation.description not in refused:
                    perform_operation(api, operation)
            except KubeRefused as error:
                if error.transient or operation.kind != stale_objects.CLAIMS.kind:
                    raise
                refused[operation.description] = error.reason
        if cleanup.operations:
            cleanup = stale_objects.plan_cleanup(_list_for_cleanup(api), request)
        pending = [operation.description for operation in cleanup.operations if operation.description not in refused]
        if not pending:
            return replace(first, refused=refused)
    raise RestoreFailed(
        f"{pending[0]} keeps reappearing ({len(pending)} changes pending)",
        "find out what recreates these objects: k3s must run without controllers during this step",
    )


def _list_for_cleanup(api: KubeApi) -> ObjectsByKind:
    return {kind: _list_objects(api, kind) for kind in stale_objects.CLEANUP_KINDS}


def _list_objects(api: KubeApi, kind: Resource) -> list[Object]:
    # List responses omit apiVersion and kind from their items.
    return [{"apiVersion": kind.api_version, "kind": kind.kind, **item} for item in list_if_served(api, kind.path)]


@dataclass(frozen=True, kw_only=True)
class RefusedWorkload:
    """A workload that stays suspended, and the command that resumes it."""

    name: str
    reason: str
    command: str


def find_data_users(
    api: KubeApi, locations: Mapping[str, DataLocation], *, incomplete: bool
) -> dict[ObjectIdentity, set[str]]:
    """Return the workloads that use these sources, each with the ones that it uses."""
    if not locations:
        return {}
    return workloads_without_data(_list_for_cleanup(api), locations, locations.keys(), incomplete=incomplete)


def find_withheld(api: KubeApi) -> set[ObjectIdentity]:
    """Return the workloads that wait for a source."""
    workloads = (workload for kind in stale_objects.WORKLOADS for workload in _list_objects(api, kind))
    return {object_identity(workload) for workload in workloads if awaited_sources(workload)}


def find_waiting_for_loads(api: KubeApi, loading: Iterable[DataLocation]) -> set[ObjectIdentity]:
    """Return ``workloads_waiting_for_loads`` for the claims of these locations."""
    claims = {claim for location in loading for claim in location.claims}
    managers = read_manager_accounts(api, {claim.namespace for claim in claims}) if claims else set()
    workloads = [workload for kind in stale_objects.WORKLOADS for workload in _list_objects(api, kind)]
    return workloads_waiting_for_loads(workloads, claims, managers)


def withhold_workloads(
    api: KubeApi, locations: Mapping[str, DataLocation], given_up: Collection[str]
) -> dict[ObjectIdentity, str]:
    """Suspend ``workloads_without_data``, also those that were started for a load. Return the reason for each."""
    awaited = workloads_without_data(_list_for_cleanup(api), locations, given_up)
    suspend_until_restored(api, awaited)
    return {workload: f"it waits for {', '.join(sorted(sources))}" for workload, sources in awaited.items()}


def suspend_until_restored(api: KubeApi, awaited: Mapping[ObjectIdentity, set[str]]) -> None:
    """Suspend each workload until ``release_workloads`` has been called for all its sources."""
    for kind in stale_objects.WORKLOADS if awaited else ():
        for workload in _list_objects(api, kind):
            if sources := awaited.get(object_identity(workload)):
                patch = withhold_patch(workload, sources | awaited_sources(workload))
                try:
                    patch_keeping_managers(api, kind.object_path(*fields.namespaced_name(workload)), workload, patch)
                except KubeRefused as error:
                    if error.status not in {*api_errors.DENIALS, HTTPStatus.NOT_FOUND}:
                        raise


def release_workloads(
    api: KubeApi, restored: set[str], is_included: Callable[[ObjectIdentity], bool] = lambda _: True
) -> tuple[list[str], list[RefusedWorkload]]:
    """Resume the withheld workloads that now have all their sources. Return their names, and the refused ones."""
    resumed = []
    refused = []
    for kind in stale_objects.WORKLOADS:
        for workload in _list_objects(api, kind):
            awaited = awaited_sources(workload)
            is_owned = is_deployment_replica_set(workload)
            patch = withhold_patch(workload, awaited - restored) if awaited - restored else resume_patch(workload)
            patch = unannotate_patch(workload) if is_owned else patch
            if not patch or awaited.isdisjoint(restored) or not is_included(object_identity(workload)):
                continue
            try:
                patch_keeping_managers(api, kind.object_path(*fields.namespaced_name(workload)), workload, patch)
            except KubeRefused as error:
                refused.append(_refused(kind, workload, patch, error.reason))
            else:
                if awaited <= restored and not is_owned:
                    resumed.append(_describe(kind, workload))
    return resumed, refused


def resume_workloads(
    api: KubeApi, withheld: Mapping[ObjectIdentity, str] | None = None
) -> tuple[list[str], list[RefusedWorkload]]:
    """Resume all but the ``withheld`` workloads, Jobs and CronJobs last. Return their names, and the others."""
    resumed: list[str] = []
    refused = poll(
        lambda: _resume_once(api, resumed, withheld or {}),
        # The backend of a webhook may be among the workloads that have just been resumed.
        until=lambda workloads: not any(_WEBHOOK_DOWN in workload.reason for workload in workloads),
        seconds=_WEBHOOK_SECONDS,
    )
    return resumed, refused


def _resume_once(api: KubeApi, resumed: list[str], withheld: Mapping[ObjectIdentity, str]) -> list[RefusedWorkload]:
    refused = []
    for kind in sorted(stale_objects.SUSPENDABLE_KINDS, key=lambda kind: kind.kind in {"CronJob", "Job"}):
        for workload in _list_objects(api, kind):
            is_owned = is_deployment_replica_set(workload)
            patch = unannotate_patch(workload) if is_owned else resume_patch(workload)
            namespace = fields.namespace(workload)
            name = fields.name(workload)
            reason = withheld.get(object_identity(workload))
            try:
                if (
                    patch
                    and reason is None
                    and patch_if_exists(api, kind.object_path(namespace, name), patch)
                    and not is_owned
                ):
                    resumed.append(_describe(kind, workload))
            except KubeRefused as error:
                if error.status not in api_errors.DENIALS and _WEBHOOK_DOWN not in error.server_message:
                    raise
                reason = error.reason
            if patch and reason is not None:
                refused.append(_refused(kind, workload, patch, reason))
    return refused


def _refused(kind: Resource, workload: Object, patch: Object, reason: str) -> RefusedWorkload:
    namespace, name = fields.namespaced_name(workload)
    argv = ["kubectl", "patch", "-n", namespace, f"{kind.plural}.{kind.group}", name, "--type=merge", "-p"]
    command = shlex.join([*argv, json.dumps(patch)])
    return RefusedWorkload(name=_describe(kind, workload), reason=reason, command=command)


def _describe(kind: Resource, obj: Object) -> str:
    return f"{kind.kind} {fields.qualified_name(obj)}"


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
    try:
        nodes = {node["metadata"]["name"]: node for node in _list_objects(api, stale_objects.NODES)}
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
    return ready.get("status") == "True" or (not network and fields.text(ready, "message").startswith(_NO_NETWORK))
