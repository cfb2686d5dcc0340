"""The objects that a rehearsal changes or leaves out, although its network is isolated (``drkit/target/isolation/``).

The user may allow a destination that the live cluster also uses for its backups or its storage. Therefore:

- CronJobs are suspended.
- drkit's own service is left out, and so are its Secrets, which unlock the vaults.
- CloudNativePG's backups and subscriptions are left out. WAL that cannot be archived would also fill the disk.
- Volumes are left out unless they are node-local, and so are volume snapshots.
- Custom resources get no status, because it may identify external resources of the live cluster.

``RehearsalFilter`` does that to an exported object, and ``filter_datastore`` to those in a restored datastore.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import KubeApi, Object, is_drkit_object, list_with_kind, patch_if_exists
from drkit.cluster.kube.resources import SECRETS, VOLUMES, WORKLOADS, describe_object, path_of
from drkit.cluster.kube.restorable import unbind_claim
from drkit.cluster.views.base import api_resource
from drkit.cluster.workloads.pod_specs import NamespacedName
from drkit.common.errors import KubeRefused

_CNPG_GROUP: Final = "postgresql.cnpg.io"
_CNPG_OUTWARD_KINDS: Final = ("ScheduledBackup", "Backup", "Subscription")
"""A Subscription would consume the live subscriber's replication slot."""
_CNPG_BACKUP_FIELDS: Final = ("backup", "plugins")
_LOCAL_VOLUME_SOURCES: Final = frozenset({"local", "hostPath"})

_FILTERED_KINDS: Final = (
    SECRETS,  # before the workloads, by which a repeated call recognizes drkit's
    *WORKLOADS,
    VOLUMES,
    *(api_resource(f"{_CNPG_GROUP}/v1", f"{kind.lower()}s", kind) for kind in (*_CNPG_OUTWARD_KINDS, "Cluster")),
    api_resource(f"{restorable.SNAPSHOT_GROUP}/v1", "volumesnapshots", "VolumeSnapshot"),
    api_resource(
        f"{restorable.SNAPSHOT_GROUP}/v1", "volumesnapshotcontents", "VolumeSnapshotContent", namespaced=False
    ),
)


@dataclass(frozen=True)
class RehearsalFilter:
    """A transform for the objects of a rehearsal. ``secrets`` are the Secrets to drop."""

    secrets: frozenset[NamespacedName] = frozenset()

    def __call__(self, obj: Object) -> Object | None:
        """Return the object to apply, or None to skip it. The argument is not modified."""
        if self.excludes(obj):
            return None

        if not restorable.is_finished_job(obj):  # without its status, a finished Job would run again
            without_status = {key: value for key, value in obj.items() if key != "status"}
            obj = unbind_claim(without_status)

        return restrict(obj)

    def excludes(self, obj: Object) -> bool:
        match fields.api_group(obj), obj.get("kind"):
            case "", "Secret":
                return fields.namespaced_name(obj) in self.secrets or is_drkit_object(obj)
            case "", "PersistentVolume":
                return _LOCAL_VOLUME_SOURCES.isdisjoint(_spec(obj))
            case "postgresql.cnpg.io", kind:
                return kind in _CNPG_OUTWARD_KINDS
            case _:
                return is_drkit_service(obj) or is_volume_snapshot(obj)


def restrict(obj: Object) -> Object:
    """Return a CronJob suspended, a CloudNativePG Cluster without its backups, and any other object as it is."""
    changes = _spec_changes(obj)
    if not changes:
        return obj

    spec = {**_spec(obj), **changes}
    return {**obj, "spec": {key: value for key, value in spec.items() if value is not None}}


def _spec_changes(obj: Object) -> Object:
    """Return a merge patch for the spec."""
    match fields.api_group(obj), obj.get("kind"):
        case "batch", "CronJob":
            return {"suspend": True}
        case "postgresql.cnpg.io", "Cluster":
            return {key: None for key in _CNPG_BACKUP_FIELDS if key in _spec(obj)}
        case _:
            return {}


def filter_datastore(api: KubeApi) -> list[str]:
    """Delete and restrict the objects of a restored datastore, while no controller runs. Idempotent.

    Returns:
        A message for each change that was refused, as by a webhook whose pods do not run yet.
    """
    workloads = [workload for kind in WORKLOADS for workload in list_with_kind(api, kind)]
    rehearsal_filter = RehearsalFilter(find_backup_secrets(workloads))

    refusals = []
    for kind in _FILTERED_KINDS:
        for obj in list_with_kind(api, kind):
            try:
                _filter_object(api, path_of(kind, obj), obj, rehearsal_filter)
            except KubeRefused as error:
                refusals.append(f"{describe_object(kind, obj)} stays as in the live cluster: {error.reason}")

    return refusals


def _filter_object(api: KubeApi, path: str, obj: Object, rehearsal_filter: RehearsalFilter) -> None:
    if rehearsal_filter.excludes(obj):
        # A finalizer would later delete what the object stands for.
        if obj["metadata"].get("finalizers"):
            patch_if_exists(api, path, {"metadata": {"finalizers": None}})
        api.delete(path)
    elif changes := _spec_changes(obj):
        api.patch(path, {"spec": changes})


def is_drkit_service(workload: Object) -> bool:
    """Return whether an object runs drkit's own service. It is the only workload that a rehearsal does not start."""
    return workload.get("kind") in {"Deployment", "ReplicaSet", "Pod"} and is_drkit_object(workload)


def is_volume_snapshot(obj: Object) -> bool:
    """Return whether the object stands for a volume snapshot. Deleting a restored one could delete the original's."""
    return fields.api_group(obj) == restorable.SNAPSHOT_GROUP and obj.get("kind") != "VolumeSnapshotClass"


def find_backup_secrets(objects: Iterable[Object]) -> frozenset[NamespacedName]:
    """Return the Secrets that drkit's own pods mount or read."""
    secrets = set()
    for obj in objects:
        if is_drkit_object(obj):
            secrets |= {(fields.namespace(obj), name) for name in _secrets_in(_spec(obj))}

    return frozenset(secrets)


def _secrets_in(value: Any) -> Iterator[str]:
    """Yield the Secret names in a pod spec: volumes, projected volumes, ``env`` and ``envFrom``."""
    if isinstance(value, dict):
        if isinstance(value.get("secretName"), str):
            yield value["secretName"]

        for key in ("secret", "secretRef", "secretKeyRef"):
            child = value.get(key)
            if isinstance(child, dict) and isinstance(child.get("name"), str):
                yield child["name"]

        for child in value.values():
            yield from _secrets_in(child)

    elif isinstance(value, list):
        for child in value:
            yield from _secrets_in(child)


def _spec(obj: Object) -> Object:
    return fields.mapping(obj, "spec")
