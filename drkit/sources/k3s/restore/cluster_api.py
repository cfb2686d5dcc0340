"""Bringing up the restored cluster's nodes and workloads through its API.

A workload waits for its data in one of two states, which an annotation on the workload records:

- A *suspended* workload waits for the restore that is running. ``resume_workloads`` starts it.
- A *withheld* workload is suspended, and its annotation also names the sources that it awaits. So even a later restore
  can start it: ``release_workloads`` strikes the restored sources off, and resumes it when none remains.

The ReplicaSet of a Deployment inherits the annotation. drkit only removes it there, and the Deployment does the rest.

A source is *given up* if the restore goes on without it, as after a failed load. Its users are then withheld. An
``ObjectIdentity`` is a tuple such as ``("Deployment", "shop", "web")``.
"""

from __future__ import annotations

import json
import logging
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from http import HTTPStatus
from operator import not_
from typing import Final, NamedTuple

from drkit.cluster.kube import api_errors, fields
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    Operation,
    Resource,
    get_if_exists,
    list_if_served,
    patch_if_exists,
    perform_operation,
)
from drkit.common.errors import KubeRefused, KubeUnreachable, RestoreFailed
from drkit.common.waiting import poll
from drkit.sources.k3s.restore import stale_objects
from drkit.sources.k3s.restore.stale_objects import CleanupPlan, CleanupRequest, ObjectsByKind, describe_object, path_of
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
_POLL_SECONDS: Final = 1.0
_WEBHOOK_SECONDS: Final = 120.0
_CLEANUP_ROUNDS: Final = 5
_KUBE_SYSTEM: Final = "/api/v1/namespaces/kube-system"

_NO_NETWORK: Final = "container runtime network not ready"
"""The kubelet's message while the pod network is missing."""
_WEBHOOK_DOWN: Final = "failed calling webhook"
"""The API server's message if an admission webhook does not answer."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class RefusedWorkload:
    """A workload that stays suspended, and the command that resumes it."""

    name: str
    reason: str
    command: str


class ResumeOutcome(NamedTuple):
    """The workloads that run again, named like ``Deployment shop/web``, and those that stay suspended."""

    resumed: list[str]
    refused: list[RefusedWorkload]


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
            "check journalctl -u k3s, then remove the cluster (drkit teardown, or on the server: k3s-uninstall.sh;"
            " rm /etc/rancher/node/password /etc/drkit/restore*) and restore again",
        )


def remove_stale_objects(api: KubeApi, request: CleanupRequest) -> CleanupPlan:
    """Delete the old nodes' objects and suspend the workloads that must wait for their data. Idempotent.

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


def find_data_users(
    api: KubeApi, locations: Mapping[str, DataLocation], *, incomplete: bool
) -> dict[ObjectIdentity, set[str]]:
    """Return the workloads that use these sources, each with the names of the sources that it uses.

    Args:
        locations: where workloads find each source, by its name.
        incomplete: further workloads will be created, which Argo CD or Flux must not start either.
    """
    if not locations:
        return {}

    return workloads_without_data(_list_for_cleanup(api), locations, locations.keys(), incomplete=incomplete)


def find_withheld(api: KubeApi) -> set[ObjectIdentity]:
    """Return the workloads that wait for a source."""
    return {object_identity(workload) for _, workload in _list_workloads(api) if awaited_sources(workload)}


def find_waiting_for_loads(api: KubeApi, loading: Iterable[DataLocation]) -> set[ObjectIdentity]:
    """Return the workloads that use the claims of these locations, and controllers that could start those."""
    claims = {claim for location in loading for claim in location.claims}
    namespaces = {claim.namespace for claim in claims}
    managers = read_manager_accounts(api, namespaces) if namespaces else set()

    workloads = [workload for _, workload in _list_workloads(api)]
    return workloads_waiting_for_loads(workloads, claims, managers)


def withhold_workloads(
    api: KubeApi, locations: Mapping[str, DataLocation], given_up: Collection[str]
) -> dict[ObjectIdentity, str]:
    """Withhold the workloads that need a source that was given up, even those that were started for a load.

    Returns:
        The reason for each workload, such as ``it waits for SOURCE``.
    """
    awaited = workloads_without_data(_list_for_cleanup(api), locations, given_up)
    suspend_until_restored(api, awaited)

    return {workload: f"it waits for {', '.join(sorted(sources))}" for workload, sources in awaited.items()}


def suspend_until_restored(api: KubeApi, awaited: Mapping[ObjectIdentity, set[str]]) -> None:
    """Suspend each workload until ``release_workloads`` has been called for all its sources.

    A workload is skipped if it has been deleted, or if validation or admission control refuses the change.
    """
    if not awaited:
        return

    for kind, workload in _list_workloads(api):
        sources = awaited.get(object_identity(workload))
        if not sources:
            continue

        patch = withhold_patch(workload, sources | awaited_sources(workload))
        try:
            patch_keeping_managers(api, path_of(kind, workload), workload, patch)
        except KubeRefused as error:
            if error.status not in {*api_errors.DENIALS, HTTPStatus.NOT_FOUND}:
                raise
            _log.info("not suspending %s: the API server answers %s", describe_object(kind, workload), error.status)


def release_workloads(
    api: KubeApi, restored: set[str], is_included: Callable[[ObjectIdentity], bool] = lambda _: True
) -> ResumeOutcome:
    """Strike the ``restored`` sources off the withheld workloads, and resume those that await no others."""
    resumed = []
    refused = []

    for kind, workload in _list_workloads(api):
        awaited = awaited_sources(workload)
        if awaited.isdisjoint(restored) or not is_included(object_identity(workload)):
            continue

        still_awaited = awaited - restored
        patch = _release_patch(workload, still_awaited)
        if not patch:
            continue

        try:
            patch_keeping_managers(api, path_of(kind, workload), workload, patch)
        except KubeRefused as error:
            refused.append(_refused_workload(kind, workload, patch, error.reason))
            continue

        if still_awaited:
            _log.info(
                "%s stays suspended: it awaits %s", describe_object(kind, workload), ", ".join(sorted(still_awaited))
            )
        elif not is_deployment_replica_set(workload):
            resumed.append(describe_object(kind, workload))

    return ResumeOutcome(resumed, refused)


def resume_workloads(api: KubeApi, withheld: Mapping[ObjectIdentity, str] | None = None) -> ResumeOutcome:
    """Resume the suspended workloads, Jobs and CronJobs last.

    Args:
        withheld: the workloads that stay suspended, each with the reason. They are returned as refused.
    """
    resumed: list[str] = []

    # The backend of a webhook may be among the workloads that have just been resumed, so it gets time to start.
    refused = poll(
        lambda: _resume_once(api, resumed, withheld or {}),
        until=lambda refusals: not any(_WEBHOOK_DOWN in refusal.reason for refusal in refusals),
        seconds=_WEBHOOK_SECONDS,
    )

    return ResumeOutcome(resumed, refused)


def _resume_once(api: KubeApi, resumed: list[str], withheld: Mapping[ObjectIdentity, str]) -> list[RefusedWorkload]:
    """Try each suspended workload once. Append the successes to ``resumed``, and return the others."""
    jobs_last = sorted(stale_objects.SUSPENDABLE_KINDS, key=lambda kind: kind.kind in {"CronJob", "Job"})
    refused = []

    for kind, workload in _list_workloads(api, jobs_last):
        patch = _release_patch(workload, still_awaited=set())
        if not patch:
            continue

        reason = withheld.get(object_identity(workload))
        if reason is not None:
            refused.append(_refused_workload(kind, workload, patch, reason))
            continue

        try:
            exists = patch_if_exists(api, path_of(kind, workload), patch)
        except KubeRefused as error:
            if error.status not in api_errors.DENIALS and _WEBHOOK_DOWN not in error.server_message:
                raise
            refused.append(_refused_workload(kind, workload, patch, error.reason))
        else:
            if exists and not is_deployment_replica_set(workload):
                resumed.append(describe_object(kind, workload))

    return refused


def _release_patch(workload: Object, still_awaited: set[str]) -> Object | None:
    """Return the patch after which a workload awaits only these sources, or None if there is nothing to change."""
    if is_deployment_replica_set(workload):
        return unannotate_patch(workload)
    if still_awaited:
        return withhold_patch(workload, still_awaited)
    return resume_patch(workload)


def _refused_workload(kind: Resource, workload: Object, patch: Object, reason: str) -> RefusedWorkload:
    namespace, name = fields.namespaced_name(workload)
    argv = ["kubectl", "patch", "-n", namespace, f"{kind.plural}.{kind.group}", name, "--type=merge", "-p"]
    command = shlex.join([*argv, json.dumps(patch)])

    return RefusedWorkload(name=describe_object(kind, workload), reason=reason, command=command)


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
    if ready.get("status") == "True":
        return True

    return not network and fields.text(ready, "message").startswith(_NO_NETWORK)


def _list_workloads(
    api: KubeApi, kinds: Iterable[Resource] = stale_objects.WORKLOADS
) -> Iterator[tuple[Resource, Object]]:
    """Yield each workload with its kind. A kind is listed only after the caller has handled the one before it."""
    for kind in kinds:
        for workload in _list_objects(api, kind):
            yield kind, workload


def _list_for_cleanup(api: KubeApi) -> ObjectsByKind:
    return {kind: _list_objects(api, kind) for kind in stale_objects.CLEANUP_KINDS}


def _list_objects(api: KubeApi, kind: Resource) -> list[Object]:
    # List responses omit apiVersion and kind from their items.
    return [{"apiVersion": kind.api_version, "kind": kind.kind, **item} for item in list_if_served(api, kind.path)]
