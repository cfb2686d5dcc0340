"""Deciding which objects in a restored datastore refer to the old machines and must be removed.

The objects are listed while only the API server is running, so each was either restored or just created by k3s. An
object is stale only if it predates the backup: a new node is never stale, even if it reuses an old name.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from drkit.cluster.kube import Resource
from drkit.cluster.volumes import Claim, Volume, uncovered
from drkit.manifests.skip import RESTORE_RECORD
from drkit.manifests.strip import strip
from drkit.restore import database_users, holds, volume_users
from drkit.restore.operations import Operation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.cluster.kube import Object

    Listed = Mapping[Resource, list[Object]]
    """The objects of each of ``CLEANUP_KINDS``; empty for kinds that the API does not serve."""


def _resource(group: str, version: str, plural: str, kind: str, *, namespaced: bool = True) -> Resource:
    return Resource(group, version, plural, kind, namespaced, frozenset())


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
WORKLOADS = (
    _resource("apps", "v1", "deployments", "Deployment"),
    _resource("apps", "v1", "replicasets", "ReplicaSet"),
    _resource("apps", "v1", "statefulsets", "StatefulSet"),
    _resource("apps", "v1", "daemonsets", "DaemonSet"),
    _resource("batch", "v1", "cronjobs", "CronJob"),
    _resource("batch", "v1", "jobs", "Job"),
)
HELD = (POOLERS, *WORKLOADS)
"""In the order in which they are resumed."""
KINDS = (
    *(CLAIMS, VOLUMES, NODES, PODS, SECRETS, CONFIG_MAPS, LEASES, ATTACHMENTS, CSI_NODES, CLUSTERS, POOLERS),
    *WORKLOADS,
)
_OF_A_NODE = ".node-password.k3s"
_KUBE_SYSTEM = "kube-system"
RECORD = CONFIG_MAPS.object_path(_KUBE_SYSTEM, RESTORE_RECORD)
"""The ConfigMap that records which restore created the cluster."""
_HOST = "kubernetes.io/hostname"
_SELECTED = "volume.kubernetes.io/selected-node"
_NO_FINALIZERS: Object = {"metadata": {"finalizers": None}}


@dataclass(frozen=True)
class Asked:
    """The parameters of the cleanup.

    Attributes:
        backup_time: when the datastore was copied. Newer objects belong to the new cluster.
        ignored_claims: claims that another step handles, mainly those of CloudNativePG.
        hosts: the host names of external databases that are also being restored.
        nodes: the names of the new nodes, if known.
        restored_claims: claims whose files will be restored. Workloads that mount them are suspended until then.
    """

    restore: str
    sealed: datetime
    claims: frozenset[Claim] = frozenset()
    hosts: tuple[str, ...] = ()
    nodes: frozenset[str] = frozenset()
    filled: frozenset[Claim] = frozenset()


@dataclass(frozen=True)
class Selected:
    """The remaining cleanup, and what cannot be recovered.

    Attributes:
        operations: the requests to send, in order; empty once the cleanup is complete.
        lost: claims whose data was on an old node's disk. They are recreated empty.
        warnings: messages about lost bare pods and workloads pinned to an old node.
    """

    operations: tuple[Operation, ...]
    lost: tuple[Volume, ...]
    said: tuple[str, ...]


def select(listed: Listed, asked: Asked) -> Selected:
    """Plan the removal of stale objects and the suspension of workloads that must wait for their data."""
    lost = _lost(listed, asked)
    operations = [
        *_record(listed, asked, lost),
        *_holds(listed, asked),
        *_pods(listed[PODS], asked),
        *_claims(listed, asked, lost),
        *_nodes(listed, asked),
    ]
    return Selected(tuple(operations), tuple(lost), (*_alone(listed[PODS], asked), *_waiting(listed, asked)))


def _is_old(obj: Object, asked: Asked) -> bool:
    return _at(obj["metadata"].get("creationTimestamp")) <= asked.sealed


def _at(text: Any) -> datetime:
    """Parse an API timestamp, treating a missing one as the distant past."""
    try:
        return datetime.fromisoformat(str(text))
    except ValueError:
        return datetime.min.replace(tzinfo=UTC)


def _about(kind: Resource, obj: Object) -> str:
    namespace, name = _name(obj)
    return f"{kind.kind} {namespace}/{name}" if namespace else f"{kind.kind} {name}"


def _name(obj: Object) -> tuple[str, str]:
    return obj["metadata"].get("namespace", ""), obj["metadata"]["name"]


def _path(kind: Resource, obj: Object) -> str:
    return kind.object_path(*_name(obj))


def _patch(kind: Resource, obj: Object, patch: Object | None) -> Iterator[Operation]:
    if patch is not None:
        yield Operation("patch", _path(kind, obj), _about(kind, obj), patch)


def _delete(kind: Resource, obj: Object) -> Iterator[Operation]:
    """Delete an object and its finalizers, which would wait for stopped controllers or an old node."""
    if obj["metadata"].get("finalizers"):
        yield from _patch(kind, obj, _NO_FINALIZERS)
    yield Operation("delete", _path(kind, obj), _about(kind, obj), uid=obj["metadata"].get("uid", ""))


def _record(listed: Listed, asked: Asked, lost: Iterable[Volume]) -> Iterator[Operation]:
    """Record the restore id and the claims to recreate, so that a crash after their deletion loses nothing."""
    recorded, pending = _noted(listed, asked), _anew(listed, lost)
    if recorded is not None and pending.keys() <= recorded.keys():
        return
    config_map = record(asked.restore, claims=json.dumps({**pending, **(recorded or {})}))
    yield Operation("apply", RECORD, f"ConfigMap {_KUBE_SYSTEM}/{RESTORE_RECORD}", config_map)


def record(restore: str, **more: str) -> Object:
    """Return the ConfigMap that records which restore created the cluster."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": _KUBE_SYSTEM, "name": RESTORE_RECORD},
        "data": {"restore": restore, **more},
    }


def _anew(listed: Listed, lost: Iterable[Volume]) -> dict[str, Object]:
    lost_claims = {(volume.namespace, volume.claim) for volume in lost}
    return {"/".join(_name(claim)): strip(claim) for claim in listed[CLAIMS] if _name(claim) in lost_claims}


def _noted(listed: Listed, asked: Asked) -> dict[str, Object] | None:
    """Return the claims that this restore has recorded, or None if it has no record yet."""
    for config_map in listed[CONFIG_MAPS]:
        data = config_map.get("data") or {}
        if _name(config_map) == (_KUBE_SYSTEM, RESTORE_RECORD) and data.get("restore") == asked.restore:
            claims: dict[str, Object] = json.loads(data.get("claims", "{}"))
            return claims
    return None


def _holds(listed: Listed, asked: Asked) -> Iterator[Operation]:
    workloads = [workload for kind in WORKLOADS for workload in listed[kind]]
    references = database_users.databases(listed[CLUSTERS], listed[POOLERS], listed[SECRETS], asked.hosts)
    dependents = database_users.users(workloads, references, listed[CONFIG_MAPS], listed[SECRETS])
    dependents |= volume_users.users(workloads, asked.filled)
    selection = holds.choose([*workloads, *listed[POOLERS]], dependents)
    kinds = {kind.kind: kind for kind in HELD}
    for workload in selection.held:
        yield from _patch(kinds[workload["kind"]], workload, holds.hold_patch(workload))
    for workload in selection.followers:
        yield from _patch(kinds[workload["kind"]], workload, holds.follower_patch(workload))


def _pods(pods: Iterable[Object], asked: Asked) -> Iterator[Operation]:
    """Delete pods bound to old nodes, and pending pods that would be scheduled before their controller acts."""
    for pod in pods:
        if _is_old(pod, asked) and ((pod.get("spec") or {}).get("nodeName") or holds.owner(pod)):
            yield from _delete(PODS, pod)


def _alone(pods: Iterable[Object], asked: Asked) -> Iterator[str]:
    for pod in pods:
        mirror = "kubernetes.io/config.mirror" in (pod["metadata"].get("annotations") or {})
        ended = (pod.get("status") or {}).get("phase") in {"Succeeded", "Failed"}
        node = (pod.get("spec") or {}).get("nodeName")
        if (
            node
            and _is_old(pod, asked)
            and not _is_going(pod)
            and not (pod["metadata"].get("ownerReferences") or mirror or ended)
        ):
            yield f"{_about(PODS, pod)} was lost with node {node} and has no controller: apply it again"


def _waiting(listed: Listed, asked: Asked) -> Iterator[str]:
    for kind in WORKLOADS if asked.nodes else ():
        for workload in listed[kind]:
            node = (database_users.pod_spec(workload).get("nodeSelector") or {}).get(_HOST)
            if node and node not in asked.nodes and holds.owner(workload) is None:
                yield f"{_about(kind, workload)} is pinned to the missing node {node}: change its nodeSelector"


def _is_local(volume: Object) -> bool:
    spec = volume.get("spec") or {}
    return "hostPath" in spec or "local" in spec


def _lost(listed: Listed, asked: Asked) -> list[Volume]:
    bound = [claim for claim in _on_old_disks(listed, asked) if not _is_going(claim)]
    volumes = uncovered((), bound, listed[PODS], listed[_STATEFUL_SETS], ())
    return [volume for volume in volumes if (volume.namespace, volume.claim) not in asked.claims]


def _on_old_disks(listed: Listed, asked: Asked) -> list[Object]:
    local = {volume["metadata"]["name"] for volume in listed[VOLUMES] if _is_local(volume) and _is_old(volume, asked)}
    return [claim for claim in listed[CLAIMS] if (claim.get("spec") or {}).get("volumeName") in local]


def _is_going(obj: Object) -> bool:
    return bool(obj["metadata"].get("deletionTimestamp"))


def _claims(listed: Listed, asked: Asked, lost: Iterable[Volume]) -> Iterator[Operation]:
    """Delete the volumes on old disks and recreate their claims, except claims that were being deleted."""
    lost_claims = {(volume.namespace, volume.claim) for volume in lost}
    deleted = {_name(claim) for claim in _on_old_disks(listed, asked) if _is_going(claim)} - asked.claims
    for claim in listed[CLAIMS]:
        if _name(claim) in lost_claims | deleted:
            yield from _delete(CLAIMS, claim)
        elif _name(claim) not in asked.claims and not (claim.get("spec") or {}).get("volumeName"):
            annotations = claim["metadata"].get("annotations") or {}
            yield from _patch(
                CLAIMS, claim, {"metadata": {"annotations": {_SELECTED: None}}} if _SELECTED in annotations else None
            )
    for volume in listed[VOLUMES]:
        reference = (volume.get("spec") or {}).get("claimRef") or {}
        ignored = (reference.get("namespace", ""), reference.get("name", "")) in asked.claims
        if _is_local(volume) and _is_old(volume, asked) and not ignored:
            yield from _delete(VOLUMES, volume)
    existing = {_name(claim) for claim in listed[CLAIMS]} - lost_claims
    to_recreate = {**_anew(listed, lost), **(_noted(listed, asked) or {})}
    for claim in to_recreate.values():
        if _name(claim) not in existing:
            yield Operation("apply", _path(CLAIMS, claim), _about(CLAIMS, claim), claim)


def _nodes(listed: Listed, asked: Asked) -> Iterator[Operation]:
    """Delete the old Nodes with their passwords, leases, volume attachments and CSINodes."""
    for secret in listed[SECRETS]:
        namespace, name = _name(secret)
        if namespace == _KUBE_SYSTEM and name.endswith(_OF_A_NODE) and _is_old(secret, asked):
            yield from _delete(SECRETS, secret)
    for lease in listed[LEASES]:
        # A lease that was renewed after the backup is held by the new server.
        if _is_old(lease, asked) and _at((lease.get("spec") or {}).get("renewTime")) <= asked.sealed:
            yield from _delete(LEASES, lease)
    for kind in (ATTACHMENTS, CSI_NODES, NODES):
        for obj in listed[kind]:
            if _is_old(obj, asked):
                yield from _delete(kind, obj)


_STATEFUL_SETS = WORKLOADS[2]
