"""Deciding which objects in a restored datastore refer to the old machines and must be removed.

The objects are listed while only the API server is running, so each was either restored or just created by k3s. An
object is stale only if it predates the backup: a new node is never stale, even if it reuses an old name.
"""

from __future__ import annotations

import base64
import copy
import hashlib
import json
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Operation, Resource
from drkit.cluster.kube.restorable import (
    RESTORE_RECORD,
    is_volume_job,
    provisioner,
    strip_generated_fields,
    unbind_claim,
)
from drkit.common.values import Ref
from drkit.sources.objects.restore.suspend_workloads import (
    controller_identity,
    pod_spec,
    scale_to_zero_patch,
    suspend_patch,
)
from drkit.sources.objects.restore.workloads_to_suspend import workloads_to_suspend
from drkit.sources.volumes.claims import affinity_hosts, find_uncovered_volumes
from drkit.vault.points.descriptor import UncoveredVolume

ObjectsByKind = Mapping[Resource, list[Object]]
"""The objects of each of ``CLEANUP_KINDS``; empty for kinds that the API does not serve."""


def _resource(group: str, version: str, plural: str, kind: str, *, namespaced: bool = True) -> Resource:
    return Resource(group, version, plural, kind, namespaced=namespaced, verbs=frozenset())


CLAIMS = _resource("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim")
VOLUMES = _resource("", "v1", "persistentvolumes", "PersistentVolume", namespaced=False)
NODES = _resource("", "v1", "nodes", "Node", namespaced=False)
PODS = _resource("", "v1", "pods", "Pod")
SECRETS = _resource("", "v1", "secrets", "Secret")
CONFIG_MAPS = _resource("", "v1", "configmaps", "ConfigMap")
LEASES = _resource("coordination.k8s.io", "v1", "leases", "Lease")
ATTACHMENTS = _resource("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", namespaced=False)
CSI_NODES = _resource("storage.k8s.io", "v1", "csinodes", "CSINode", namespaced=False)
CLUSTERS = _resource("postgresql.cnpg.io", "v1", "clusters", "Cluster")
POOLERS = _resource("postgresql.cnpg.io", "v1", "poolers", "Pooler")
_STATEFUL_SETS = _resource("apps", "v1", "statefulsets", "StatefulSet")
_JOBS = _resource("batch", "v1", "jobs", "Job")
WORKLOADS = (
    _resource("apps", "v1", "deployments", "Deployment"),
    _resource("apps", "v1", "replicasets", "ReplicaSet"),
    _STATEFUL_SETS,
    _resource("apps", "v1", "daemonsets", "DaemonSet"),
    _resource("batch", "v1", "cronjobs", "CronJob"),
    _JOBS,
)
SUSPENDABLE_KINDS = (POOLERS, *WORKLOADS)
"""In the order in which they are resumed."""
CLEANUP_KINDS = (
    *(CLAIMS, VOLUMES, NODES, PODS, SECRETS, CONFIG_MAPS, LEASES, ATTACHMENTS, CSI_NODES, CLUSTERS, POOLERS),
    *WORKLOADS,
)
_NODE_PASSWORD_SUFFIX = ".node-password.k3s"  # noqa: S105 - not a secret
_KUBE_SYSTEM = "kube-system"
RESTORE_RECORD_PATH = CONFIG_MAPS.object_path(_KUBE_SYSTEM, RESTORE_RECORD)
"""The ConfigMap that records which restore created the cluster."""
_HOSTNAME_LABEL = "kubernetes.io/hostname"
_SELECTED_NODE = "volume.kubernetes.io/selected-node"
_NO_FINALIZERS: Object = {"metadata": {"finalizers": None}}


@dataclass(frozen=True)
class CleanupRequest:
    """The parameters of the cleanup.

    Attributes:
        backup_time: when the datastore was copied. Newer objects belong to the new cluster.
        ignored_claims: claims that another step handles, mainly those of CloudNativePG.
        hosts: the host names of external databases that are also being restored.
        nodes: the names of the new nodes, if known.
        restored_claims: claims whose files will be restored. Workloads that mount them are suspended until then.
        replaced_volumes: PersistentVolumes that count as lost, although they are not on a node's disk.
        successors: the new node for each old node's name.
    """

    restore: str
    backup_time: datetime
    ignored_claims: frozenset[Ref] = frozenset()
    hosts: tuple[str, ...] = ()
    nodes: frozenset[str] = frozenset()
    restored_claims: frozenset[Ref] = frozenset()
    replaced_volumes: frozenset[str] = frozenset()
    successors: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class CleanupPlan:
    """The remaining cleanup, and what cannot be recovered.

    Attributes:
        operations: the requests to send, in order; empty once the cleanup is complete.
        lost: claims whose data was on an old node's disk. They are recreated empty.
        warnings: messages about lost bare pods, and workloads and volumes pinned to an old node.
    """

    operations: tuple[Operation, ...]
    lost: tuple[UncoveredVolume, ...]
    warnings: tuple[str, ...]
    refused: Mapping[str, str] = field(default_factory=dict)
    """After the cleanup: the reason for each claim that could not be recreated."""


def plan_cleanup(objects: ObjectsByKind, request: CleanupRequest) -> CleanupPlan:
    """Plan the removal of stale objects and the suspension of workloads that must wait for their data."""
    lost = _lost_volumes(objects, request)
    volume_jobs = [job for job in objects[_JOBS] if is_volume_job(job) and _predates_backup(job, request)]
    objects = {**objects, _JOBS: [job for job in objects[_JOBS] if not is_volume_job(job)]}
    operations = [
        *_update_record(objects, request),
        *(operation for job in volume_jobs for operation in _delete(_JOBS, job)),
        *_suspend_workloads(objects, request),
        *_delete_pods(objects[PODS], request),
        *_record_claims(objects, request, lost),
        *_recreate_claims(objects, request, lost),
        *_delete_nodes(objects, request),
    ]
    return CleanupPlan(
        tuple(operations),
        tuple(lost),
        (
            *_warn_of_bare_pods(objects[PODS], request),
            *_warn_of_pinned_workloads(objects, request),
            *_warn_of_static_volumes(objects[VOLUMES], request),
        ),
    )


def _predates_backup(obj: Object, request: CleanupRequest) -> bool:
    return _parse_time(obj["metadata"].get("creationTimestamp")) <= request.backup_time


def _parse_time(text: Any) -> datetime:
    """Parse an API timestamp, treating a missing one as the distant past."""
    try:
        return datetime.fromisoformat(str(text))
    except ValueError:
        return datetime.min.replace(tzinfo=UTC)


def _describe(kind: Resource, obj: Object) -> str:
    return f"{kind.kind} {fields.qualified_name(obj)}"


def _path(kind: Resource, obj: Object) -> str:
    return kind.object_path(*fields.namespaced_name(obj))


def _patch(kind: Resource, obj: Object, patch: Object | None) -> Iterator[Operation]:
    if patch is not None:
        yield Operation("patch", _path(kind, obj), _describe(kind, obj), patch, kind=kind.kind)


def _delete(kind: Resource, obj: Object) -> Iterator[Operation]:
    """Delete an object and its finalizers, which would wait for stopped controllers or an old node."""
    if obj["metadata"].get("finalizers"):
        yield from _patch(kind, obj, _NO_FINALIZERS)
    yield Operation(
        "delete", _path(kind, obj), _describe(kind, obj), uid=obj["metadata"].get("uid", ""), kind=kind.kind
    )


def _update_record(objects: ObjectsByKind, request: CleanupRequest) -> Iterator[Operation]:
    if RESTORE_RECORD not in _own_records(objects, request):
        record = build_restore_record(request.restore)
        yield Operation("apply", RESTORE_RECORD_PATH, _describe(CONFIG_MAPS, record), record)


def _record_claims(
    objects: ObjectsByKind, request: CleanupRequest, lost: Iterable[UncoveredVolume]
) -> Iterator[Operation]:
    """Record the claims to recreate, so that a crash after their deletion loses nothing.

    Each gets a ConfigMap, which holds 1 MiB. If that is refused, the claim's later operations are skipped.
    """
    recorded = _own_records(objects, request)
    for name, obj in _objects_to_recreate(objects, request, lost).items():
        if name not in recorded:
            packed = base64.b64encode(zlib.compress(json.dumps(obj).encode())).decode()
            record = build_restore_record(request.restore, name, object=packed)
            yield Operation(
                "apply",
                _path(CONFIG_MAPS, record),
                f"{obj['kind']} {fields.qualified_name(obj)}",
                record,
                kind=obj["kind"],
            )


def _record_name(obj: Object) -> str:
    return f"{RESTORE_RECORD}-{hashlib.sha256(fields.qualified_name(obj).encode()).hexdigest()[:32]}"


def build_restore_record(restore_id: str, name: str = RESTORE_RECORD, **data: str) -> Object:
    """Return the ConfigMap that records which restore created the cluster."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": _KUBE_SYSTEM, "name": name},
        "data": {"restore": restore_id, **data},
    }


def _objects_to_recreate(
    objects: ObjectsByKind, request: CleanupRequest, lost: Iterable[UncoveredVolume]
) -> dict[str, Object]:
    """Return the lost claims, after their static volumes, whose node affinity cannot be patched."""
    lost_claims = {(volume.namespace, volume.claim) for volume in lost}
    names = {claim["spec"]["volumeName"] for claim in objects[CLAIMS] if fields.namespaced_name(claim) in lost_claims}
    volumes = {
        _record_name(volume): strip_generated_fields(moved)
        for volume in objects[VOLUMES]
        if fields.name(volume) in names and (moved := move_static_volume(volume, request.successors)) != volume
    }
    return volumes | {
        _record_name(claim): strip_generated_fields(claim)
        for claim in objects[CLAIMS]
        if fields.namespaced_name(claim) in lost_claims
    }


def _own_records(objects: ObjectsByKind, request: CleanupRequest) -> dict[str, str]:
    """Return the packed object, if any, in each ConfigMap of this restore."""
    return {
        fields.name(record): fields.text(record, "data", "object")
        for record in objects[CONFIG_MAPS]
        if fields.namespace(record) == _KUBE_SYSTEM and fields.text(record, "data", "restore") == request.restore
    }


def _suspend_workloads(objects: ObjectsByKind, request: CleanupRequest) -> Iterator[Operation]:
    selection = workloads_to_suspend(objects, request.hosts, request.restored_claims)
    kinds = {kind.kind: kind for kind in SUSPENDABLE_KINDS}
    for workload in selection.workloads:
        yield from _patch(kinds[workload["kind"]], workload, suspend_patch(workload))
    for workload in selection.replica_sets:
        yield from _patch(kinds[workload["kind"]], workload, scale_to_zero_patch(workload))


def _delete_pods(pods: Iterable[Object], request: CleanupRequest) -> Iterator[Operation]:
    """Delete pods bound to old nodes, and pending pods that would be scheduled before their controller acts."""
    for pod in pods:
        if _predates_backup(pod, request) and (fields.text(pod, "spec", "nodeName") or controller_identity(pod)):
            yield from _delete(PODS, pod)


def _warn_of_bare_pods(pods: Iterable[Object], request: CleanupRequest) -> Iterator[str]:
    for pod in pods:
        is_mirror = "kubernetes.io/config.mirror" in fields.mapping(pod, "metadata", "annotations")
        is_managed = is_mirror or pod["metadata"].get("ownerReferences")
        has_ended = _is_terminating(pod) or fields.text(pod, "status", "phase") in {"Succeeded", "Failed"}
        node = fields.text(pod, "spec", "nodeName")
        if node and _predates_backup(pod, request) and not is_managed and not has_ended:
            yield f"{_describe(PODS, pod)} was lost with node {node} and has no controller: apply it again"


def _warn_of_pinned_workloads(objects: ObjectsByKind, request: CleanupRequest) -> Iterator[str]:
    if not request.nodes:
        return
    for kind in WORKLOADS:
        for workload in objects[kind]:
            node = (pod_spec(workload).get("nodeSelector") or {}).get(_HOSTNAME_LABEL)
            if node and node not in request.nodes and controller_identity(workload) is None:
                yield f"{_describe(kind, workload)} is pinned to the missing node {node}: change its nodeSelector"


def without_volumes(obj: Object, names: Collection[str]) -> Object | None:
    """Leave out the named PersistentVolumes, and unbind their claims."""
    if obj.get("kind") == VOLUMES.kind and obj["metadata"]["name"] in names:
        return None
    if obj.get("kind") == CLAIMS.kind and obj["spec"].get("volumeName") in names:
        return unbind_claim(obj)
    return obj


def move_static_volume(obj: Object, successors: Mapping[str, str]) -> Object:
    """Pin a PersistentVolume without a provisioner to the successor of its node. Other objects stay as they are."""
    if obj.get("kind") != VOLUMES.kind or provisioner(obj) or not obj["spec"].keys() & {"hostPath", "local"}:
        return obj
    moved = copy.deepcopy(obj)
    for term in fields.items(moved, "spec", "nodeAffinity", "required", "nodeSelectorTerms"):
        for expression in term.get("matchExpressions") or ():
            if expression["key"] == _HOSTNAME_LABEL and expression["operator"] == "In":
                expression["values"] = [successors.get(host, host) for host in expression["values"]]
    return moved


def _is_lost(volume: Object, request: CleanupRequest) -> bool:
    spec = volume.get("spec") or {}
    if not spec.keys() & {"hostPath", "local"}:
        return volume["metadata"]["name"] in request.replaced_volumes
    # Nothing would replace a static volume, so it stays if a new node can hold it.
    hosts = affinity_hosts(spec)
    return bool(provisioner(volume) or (hosts and request.nodes.isdisjoint(hosts)))


def _warn_of_static_volumes(volumes: Iterable[Object], request: CleanupRequest) -> Iterator[str]:
    for volume in volumes:
        hosts = affinity_hosts(volume["spec"])
        if (
            hosts
            and _is_lost(volume, request)
            and not provisioner(volume)
            and request.successors.keys().isdisjoint(hosts)
        ):
            yield f"{_describe(VOLUMES, volume)} was on the missing node {hosts[0]}: create it again for a new node"


def _lost_volumes(objects: ObjectsByKind, request: CleanupRequest) -> list[UncoveredVolume]:
    bound = [claim for claim in _claims_on_old_disks(objects, request) if not _is_terminating(claim)]
    volumes = find_uncovered_volumes((), bound, objects[PODS], objects[_STATEFUL_SETS], ())
    return [volume for volume in volumes if (volume.namespace, volume.claim) not in request.ignored_claims]


def _claims_on_old_disks(objects: ObjectsByKind, request: CleanupRequest) -> list[Object]:
    local = {
        volume["metadata"]["name"]
        for volume in objects[VOLUMES]
        if _is_lost(volume, request) and _predates_backup(volume, request)
    }
    return [claim for claim in objects[CLAIMS] if fields.text(claim, "spec", "volumeName") in local]


def _is_terminating(obj: Object) -> bool:
    return bool(obj["metadata"].get("deletionTimestamp"))


def _recreate_claims(
    objects: ObjectsByKind, request: CleanupRequest, lost: Iterable[UncoveredVolume]
) -> Iterator[Operation]:
    """Delete the volumes on old disks and recreate their claims, except claims that were being deleted."""
    lost_claims = {(volume.namespace, volume.claim) for volume in lost}
    deleted = {
        fields.namespaced_name(claim) for claim in _claims_on_old_disks(objects, request) if _is_terminating(claim)
    }
    deleted -= request.ignored_claims
    for claim in objects[CLAIMS]:
        has_node = _SELECTED_NODE in fields.mapping(claim, "metadata", "annotations")
        if fields.namespaced_name(claim) in lost_claims | deleted:
            yield from _delete(CLAIMS, claim)
        elif (
            has_node
            and fields.namespaced_name(claim) not in request.ignored_claims
            and not fields.text(claim, "spec", "volumeName")
        ):
            yield from _patch(CLAIMS, claim, {"metadata": {"annotations": {_SELECTED_NODE: None}}})
    for volume in objects[VOLUMES]:
        reference = fields.mapping(volume, "spec", "claimRef")
        ignored = (reference.get("namespace", ""), reference.get("name", "")) in request.ignored_claims
        if _is_lost(volume, request) and _predates_backup(volume, request) and not ignored:
            yield from _delete(VOLUMES, volume)
    existing = {fields.namespaced_name(claim) for claim in objects[CLAIMS]} - lost_claims
    recorded = _own_records(objects, request).items()
    to_recreate = {name: json.loads(zlib.decompress(base64.b64decode(packed))) for name, packed in recorded if packed}
    to_recreate = _objects_to_recreate(objects, request, lost) | to_recreate
    existing |= {fields.namespaced_name(volume) for volume in objects[VOLUMES] if not _is_lost(volume, request)}
    for record, obj in sorted(to_recreate.items(), key=lambda item: item[1]["kind"] != VOLUMES.kind):
        kind = VOLUMES if obj["kind"] == VOLUMES.kind else CLAIMS
        if fields.namespaced_name(obj) not in existing:
            yield Operation("apply", _path(kind, obj), _describe(kind, obj), obj, kind=kind.kind)
        else:
            yield Operation("delete", CONFIG_MAPS.object_path(_KUBE_SYSTEM, record), f"ConfigMap {record}")


def _delete_nodes(objects: ObjectsByKind, request: CleanupRequest) -> Iterator[Operation]:
    """Delete the old Nodes with their passwords, leases, volume attachments and CSINodes."""
    for secret in objects[SECRETS]:
        namespace, name = fields.namespaced_name(secret)
        if namespace == _KUBE_SYSTEM and name.endswith(_NODE_PASSWORD_SUFFIX) and _predates_backup(secret, request):
            yield from _delete(SECRETS, secret)
    for lease in objects[LEASES]:
        # Only k3s runs yet. Leases outside kube-system, such as a PostgreSQL primary's, are stale whatever their time.
        renewed = _parse_time(fields.at(lease, "spec", "renewTime"))
        held = fields.namespace(lease) == _KUBE_SYSTEM and renewed > request.backup_time
        if _predates_backup(lease, request) and not held:
            yield from _delete(LEASES, lease)
    for kind in (ATTACHMENTS, CSI_NODES, NODES):
        for obj in objects[kind]:
            if _predates_backup(obj, request):
                yield from _delete(kind, obj)
