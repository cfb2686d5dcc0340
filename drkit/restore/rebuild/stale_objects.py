"""Deciding which objects in a restored datastore refer to the old machines and must be removed.

The objects are listed while only the API server is running, so each was either restored or just created by k3s. An
object is stale only if it predates the backup: a new node is never stale, even if it reuses an old name.

A volume on the disk of an old node is *lost*. Its claim is deleted and created again, so that it gets a new volume. A
*static* volume has no provisioner that would create one, so it is itself created again, on its node's successor.

drkit may be killed between such a deletion and the creation. So each object to recreate is first saved in a ConfigMap,
its *record*, which is deleted only once the object exists again. Nothing here sends a request: the caller performs the
operations and plans again, until none remains.
"""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Operation, Resource, force_deletion
from drkit.cluster.kube.resources import (
    ATTACHMENTS,
    CLAIMS,
    CONFIG_MAPS,
    CSI_NODES,
    KUBE_SYSTEM,
    LEASES,
    NODES,
    PODS,
    SECRETS,
    STATEFUL_SETS,
    VOLUMES,
    describe_object,
    path_of,
)
from drkit.cluster.kube.restorable import RESTORE_RECORD, provisioner, strip_generated_fields
from drkit.cluster.kube.restore_record import REHEARSAL_KEY, RESTORE_RECORD_PATH, build_restore_record
from drkit.cluster.views.base import api_resource
from drkit.cluster.workloads.claims import affinity_hostnames
from drkit.cluster.workloads.pod_specs import controller_identity
from drkit.common.values import Ref
from drkit.restore.rebuild.lost_claims import LostClaim, describe_claims
from drkit.sources.objects.restore.adapt_volumes import for_local_path, is_on_node_disk, move_static_volume

ObjectsByKind = Mapping[Resource, list[Object]]
"""The objects of each of ``CLEANUP_KINDS``; empty for kinds that the API does not serve."""
_Names = set[tuple[str, str]]
"""Objects by namespace and name."""

QUOTAS = api_resource("v1", "resourcequotas", "ResourceQuota")
CLEANUP_KINDS = (
    QUOTAS,
    CLAIMS,
    VOLUMES,
    NODES,
    PODS,
    SECRETS,
    CONFIG_MAPS,
    LEASES,
    ATTACHMENTS,
    CSI_NODES,
    STATEFUL_SETS,
)

_NODE_PASSWORD_SUFFIX = ".node-password.k3s"  # noqa: S105 - not a secret
_SELECTED_NODE = "volume.kubernetes.io/selected-node"


@dataclass(frozen=True)
class CleanupRequest:
    """The parameters of the cleanup.

    Attributes:
        restore: the id of the restore.
        backup_time: when the snapshot of the datastore was taken. Newer objects belong to the new cluster.
        ignored_claims: claims that another step handles, mainly those of CloudNativePG.
        nodes: the names of the new nodes, if known.
        replaced_volumes: PersistentVolumes that count as lost, although they are not on a node's disk.
        successors: the new node for each old node's name.
        local_classes: the storage classes that local-path serves in place of their own driver.
        is_rehearsal: whether to mark the cluster as a clone, which no setup takes for the live one.
    """

    restore: str
    backup_time: datetime
    ignored_claims: frozenset[Ref] = frozenset()
    nodes: frozenset[str] = frozenset()
    replaced_volumes: frozenset[str] = frozenset()
    successors: Mapping[str, str] = field(default_factory=dict)
    local_classes: frozenset[str] = frozenset()
    is_rehearsal: bool = field(default=False, kw_only=True)


@dataclass(frozen=True)
class CleanupPlan:
    """The remaining cleanup, and what cannot be recovered.

    Attributes:
        operations: the requests to send, in order; empty once the cleanup is complete.
        lost: claims whose data was on an old node's disk. They are recreated empty.
        warnings: messages about lost bare pods, and workloads and volumes pinned to an old node.
    """

    operations: tuple[Operation, ...]
    lost: tuple[LostClaim, ...]
    warnings: tuple[str, ...]
    refused: Mapping[str, str] = field(default_factory=dict)
    """After the cleanup: the reason for each claim that could not be recreated."""


def plan_cleanup(objects: ObjectsByKind, request: CleanupRequest) -> CleanupPlan:
    """Plan the removal of stale objects."""
    lost = _lost_volumes(objects, request)
    lost_claims = {(volume.namespace, volume.claim) for volume in lost}

    records = _read_records(objects, request)
    to_recreate = _objects_to_recreate(objects, request, lost_claims)

    operations = (
        *_record_restore(records, request),
        *_lift_quotas(objects[QUOTAS]),
        *_delete_pods(objects[PODS], request),
        *_record_objects(to_recreate, records, request),
        *_detach_claims(objects, request, lost_claims),
        *_delete_lost_volumes(objects[VOLUMES], request),
        *_recreate_objects(objects, request, lost_claims, to_recreate | _unpack_records(records)),
        *_delete_nodes(objects, request),
    )
    warnings = (
        *_warn_of_bare_pods(objects[PODS], request),
        *_warn_of_static_volumes(objects[VOLUMES], request),
    )

    return CleanupPlan(operations=operations, lost=tuple(lost), warnings=warnings)


def _lost_volumes(objects: ObjectsByKind, request: CleanupRequest) -> list[LostClaim]:
    """Return the claims to recreate, each with the workloads that use it."""
    claims = [claim for claim in _claims_on_old_disks(objects, request) if not _is_terminating(claim)]
    volumes = describe_claims(claims, objects[PODS], objects[STATEFUL_SETS])

    return [volume for volume in volumes if (volume.namespace, volume.claim) not in request.ignored_claims]


def _claims_on_old_disks(objects: ObjectsByKind, request: CleanupRequest) -> list[Object]:
    lost_volumes = {
        volume["metadata"]["name"]
        for volume in objects[VOLUMES]
        if _is_lost(volume, request) and _predates_backup(volume, request)
    }
    return [claim for claim in objects[CLAIMS] if fields.text(claim, "spec", "volumeName") in lost_volumes]


def _is_lost(volume: Object, request: CleanupRequest) -> bool:
    spec = volume.get("spec") or {}
    if not is_on_node_disk(spec):
        return volume["metadata"]["name"] in request.replaced_volumes

    if provisioner(volume):
        return True

    # Nothing would replace a static volume, so it stays if a new node can hold it.
    pinned_to = affinity_hostnames(spec)
    return bool(pinned_to) and request.nodes.isdisjoint(pinned_to)


def _objects_to_recreate(objects: ObjectsByKind, request: CleanupRequest, lost_claims: _Names) -> dict[str, Object]:
    """Return the lost claims and the static volumes that move with them, by the names of their records.

    A volume has to be recreated to move, because its node affinity cannot be patched.
    """
    claims = [claim for claim in objects[CLAIMS] if fields.namespaced_name(claim) in lost_claims]
    volume_names = {claim["spec"]["volumeName"] for claim in claims}

    moved_volumes = []
    for volume in objects[VOLUMES]:
        if fields.name(volume) in volume_names:
            moved = move_static_volume(volume, request.successors)
            if moved != volume:
                moved_volumes.append(moved)

    new_claims = [for_local_path(claim, request.local_classes) for claim in claims]
    return {_record_name(obj): strip_generated_fields(obj) for obj in (*moved_volumes, *new_claims)}


def _record_name(obj: Object) -> str:
    digest = hashlib.sha256(fields.qualified_name(obj).encode()).hexdigest()
    return f"{RESTORE_RECORD}-{digest[:32]}"


def _read_records(objects: ObjectsByKind, request: CleanupRequest) -> dict[str, str]:
    """Return the packed object in each record of this restore, by the name of its ConfigMap.

    The ConfigMap ``RESTORE_RECORD`` only says which restore created the cluster, so its value is empty.
    """
    return {
        fields.name(record): fields.text(record, "data", "object")
        for record in objects[CONFIG_MAPS]
        if fields.namespace(record) == KUBE_SYSTEM and fields.text(record, "data", "restore") == request.restore
    }


def _unpack_records(records: Mapping[str, str]) -> dict[str, Object]:
    return {name: _unpack(packed) for name, packed in records.items() if packed}


def _pack(obj: Object) -> str:
    compressed = zlib.compress(json.dumps(obj).encode())
    return base64.b64encode(compressed).decode()


def _unpack(packed: str) -> Any:
    compressed = base64.b64decode(packed)
    return json.loads(zlib.decompress(compressed))


def _record_restore(records: Collection[str], request: CleanupRequest) -> Iterator[Operation]:
    if RESTORE_RECORD not in records:
        marks = {REHEARSAL_KEY: "true"} if request.is_rehearsal else {}
        record = build_restore_record(request.restore, **marks)
        yield Operation("apply", RESTORE_RECORD_PATH, describe_object(CONFIG_MAPS, record), record)


def _lift_quotas(quotas: Iterable[Object]) -> Iterator[Operation]:
    """Clear the status of each quota, which would count a recreated claim twice. Its controller computes it again.

    The API server enforces only the limits in the status (k8s.io/apiserver, ``admission/plugin/resourcequota``).
    """
    for quota in quotas:
        if fields.mapping(quota, "status", "hard"):
            patch = {"status": {"hard": None, "used": None}}
            yield Operation("patch", f"{path_of(QUOTAS, quota)}/status", describe_object(QUOTAS, quota), patch)


def _delete_pods(pods: Iterable[Object], request: CleanupRequest) -> Iterator[Operation]:
    """Delete pods bound to old nodes, and pending pods that would be scheduled before their controller acts."""
    for pod in pods:
        is_bound = bool(fields.text(pod, "spec", "nodeName"))
        if _predates_backup(pod, request) and (is_bound or controller_identity(pod)):
            yield from _delete(PODS, pod)


def _record_objects(
    to_recreate: Mapping[str, Object], records: Collection[str], request: CleanupRequest
) -> Iterator[Operation]:
    """Save each object that has no record yet. Each gets a ConfigMap of its own, because one holds only 1 MiB."""
    for name, obj in to_recreate.items():
        if name in records:
            continue

        record = build_restore_record(request.restore, name, object=_pack(obj))

        # The operation is named after the saved object. So if a claim's record is refused, the caller skips the
        # claim's later operations, and does not delete it.
        description = f"{obj['kind']} {fields.qualified_name(obj)}"
        yield Operation("apply", path_of(CONFIG_MAPS, record), description, record, kind=obj["kind"])


def _detach_claims(objects: ObjectsByKind, request: CleanupRequest, lost_claims: _Names) -> Iterator[Operation]:
    """Delete the claims on old disks, and let unbound claims forget the old node that was selected for them.

    Claims that were being deleted are not among ``lost_claims``, so they do not come back.
    """
    on_old_disks = _claims_on_old_disks(objects, request)
    terminating = {fields.namespaced_name(claim) for claim in on_old_disks if _is_terminating(claim)}
    to_delete = lost_claims | terminating

    for claim in objects[CLAIMS]:
        name = fields.namespaced_name(claim)
        if name in request.ignored_claims:
            continue

        has_selected_node = _SELECTED_NODE in fields.mapping(claim, "metadata", "annotations")
        is_bound = bool(fields.text(claim, "spec", "volumeName"))
        if name in to_delete:
            yield from _delete(CLAIMS, claim)
        elif has_selected_node and not is_bound:
            yield from _patch(CLAIMS, claim, {"metadata": {"annotations": {_SELECTED_NODE: None}}})


def _delete_lost_volumes(volumes: Iterable[Object], request: CleanupRequest) -> Iterator[Operation]:
    for volume in volumes:
        reference = fields.mapping(volume, "spec", "claimRef")
        claim = Ref(reference.get("namespace", ""), reference.get("name", ""))
        if _is_lost(volume, request) and _predates_backup(volume, request) and claim not in request.ignored_claims:
            yield from _delete(VOLUMES, volume)


def _recreate_objects(
    objects: ObjectsByKind, request: CleanupRequest, lost_claims: _Names, by_record: Mapping[str, Object]
) -> Iterator[Operation]:
    """Create the recorded volumes, and then the claims. If an object exists again, delete its record instead."""
    # An interrupted run may have deleted a claim, and not yet its finalizer.
    lasting_claims = [claim for claim in objects[CLAIMS] if not _is_terminating(claim)]
    existing_claims = {fields.namespaced_name(claim) for claim in lasting_claims} - lost_claims
    existing_volumes = {fields.namespaced_name(volume) for volume in objects[VOLUMES] if not _is_lost(volume, request)}
    existing = existing_claims | existing_volumes

    volumes_first = sorted(by_record, key=lambda record: by_record[record]["kind"] != VOLUMES.kind)
    for record in volumes_first:
        obj = by_record[record]
        if fields.namespaced_name(obj) in existing:
            yield Operation("delete", CONFIG_MAPS.object_path(KUBE_SYSTEM, record), f"ConfigMap {record}")
        else:
            kind = VOLUMES if obj["kind"] == VOLUMES.kind else CLAIMS
            yield Operation("apply", path_of(kind, obj), describe_object(kind, obj), obj, kind=kind.kind)


def _delete_nodes(objects: ObjectsByKind, request: CleanupRequest) -> Iterator[Operation]:
    """Delete the old Nodes with their passwords, leases, volume attachments and CSINodes."""
    passwords = [secret for secret in objects[SECRETS] if _is_node_password(secret)]
    yield from _delete_stale(SECRETS, passwords, request)

    abandoned_leases = [lease for lease in objects[LEASES] if not _is_held_by_k3s(lease, request)]
    yield from _delete_stale(LEASES, abandoned_leases, request)

    for kind in (ATTACHMENTS, CSI_NODES, NODES):
        yield from _delete_stale(kind, objects[kind], request)


def _is_node_password(secret: Object) -> bool:
    return fields.namespace(secret) == KUBE_SYSTEM and fields.name(secret).endswith(_NODE_PASSWORD_SUFFIX)


def _is_held_by_k3s(lease: Object, request: CleanupRequest) -> bool:
    # Only k3s runs yet. Leases outside kube-system, such as a PostgreSQL primary's, are stale whatever their time.
    renewed = _parse_time(fields.at(lease, "spec", "renewTime"))
    return fields.namespace(lease) == KUBE_SYSTEM and renewed > request.backup_time


def _warn_of_bare_pods(pods: Iterable[Object], request: CleanupRequest) -> Iterator[str]:
    for pod in pods:
        is_mirror = "kubernetes.io/config.mirror" in fields.mapping(pod, "metadata", "annotations")
        is_managed = is_mirror or pod["metadata"].get("ownerReferences")
        has_ended = _is_terminating(pod) or fields.text(pod, "status", "phase") in {"Succeeded", "Failed"}

        node = fields.text(pod, "spec", "nodeName")
        if node and _predates_backup(pod, request) and not is_managed and not has_ended:
            yield f"{describe_object(PODS, pod)} was lost with node {node} and has no controller: apply it again"


def _warn_of_static_volumes(volumes: Iterable[Object], request: CleanupRequest) -> Iterator[str]:
    for volume in volumes:
        nodes = affinity_hostnames(volume["spec"])
        if not nodes or provisioner(volume):
            continue

        has_successor = any(node in request.successors for node in nodes)
        if _is_lost(volume, request) and not has_successor:
            name = describe_object(VOLUMES, volume)
            yield f"{name} was on the missing node {nodes[0]}: create it again for a new node"


def _is_terminating(obj: Object) -> bool:
    return bool(obj["metadata"].get("deletionTimestamp"))


def _predates_backup(obj: Object, request: CleanupRequest) -> bool:
    return _parse_time(obj["metadata"].get("creationTimestamp")) <= request.backup_time


def _parse_time(text: Any) -> datetime:
    """Parse an API timestamp, treating a missing one as the distant past."""
    try:
        return datetime.fromisoformat(str(text))
    except ValueError:
        return datetime.min.replace(tzinfo=UTC)


def _patch(kind: Resource, obj: Object, patch: Object | None) -> Iterator[Operation]:
    if patch is not None:
        yield Operation("patch", path_of(kind, obj), describe_object(kind, obj), patch, kind=kind.kind)


def _delete(kind: Resource, obj: Object) -> Iterator[Operation]:
    return force_deletion(path_of(kind, obj), obj, describe_object(kind, obj), kind=kind.kind)


def _delete_stale(kind: Resource, candidates: Iterable[Object], request: CleanupRequest) -> Iterator[Operation]:
    for obj in candidates:
        if _predates_backup(obj, request):
            yield from _delete(kind, obj)
