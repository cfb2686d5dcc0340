"""What differs when objects go into a running cluster: some exist, and the others may have to wait for their data."""

from __future__ import annotations

from collections.abc import Iterator

from drkit.cluster.kube import fields, object_diff, restorable
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.common.errors import PreflightFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.sources.k3s.restore.stale_objects import CLUSTERS, CONFIG_MAPS, POOLERS, SECRETS, SUSPENDABLE_KINDS
from drkit.sources.objects.restore.apply import Transform
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.selection import ObjectEntry
from drkit.sources.objects.restore.suspend_workloads import ObjectIdentity, awaited_sources, object_identity, withhold
from drkit.sources.objects.restore.workloads_to_suspend import workloads_without_data
from drkit.sources.postgres.restore.cnpg_spec import APPLIED_AFTER_LOAD
from drkit.steps.base import RestoreContext
from drkit.steps.plan_contents import PendingData, PlannedChange
from drkit.target.live_objects import LiveObjects

_MAX_LISTED_FIELDS = 5


def waiting_for_data(api: KubeApi, context: RestoreContext, admit: Transform) -> Transform:
    """Return a transform after which nothing starts without its data. A workload that runs keeps running.

    It suspends workloads until ``ReleaseWorkloads``, and leaves a missing CloudNativePG Cluster to a later step.
    """
    pending = context.plan.pending
    awaited = _find_awaited(api, context)
    missing = [cluster for cluster in pending.clusters if get_if_exists(api, CLUSTERS.object_path(*cluster)) is None]

    def transform(obj: Object) -> Object | None:
        if follows_databases(obj, pending) or (_is_cluster(obj) and fields.namespaced_name(obj) in missing):
            return None
        admitted = admit(obj)
        sources = awaited.get(object_identity(obj))
        return withhold(admitted, sources) if admitted and sources else admitted

    return transform


def follows_databases(obj: Object, pending: PendingData) -> bool:
    """Return whether an object would make CloudNativePG change a database that has yet to be loaded."""
    acts = (fields.api_group(obj), obj.get("kind")) in {*APPLIED_AFTER_LOAD, (POOLERS.group, POOLERS.kind)}
    return acts and Ref(fields.namespace(obj), fields.text(obj, "spec", "cluster", "name")) in pending.clusters


def _is_cluster(obj: Object) -> bool:
    return (fields.api_group(obj), obj.get("kind")) == (CLUSTERS.group, CLUSTERS.kind)


def _find_awaited(api: KubeApi, context: RestoreContext) -> dict[ObjectIdentity, set[str]]:
    backup = context.shared(BackedUpObjects)
    locations = context.data_locations()
    if not locations:
        return {}
    objects = {kind: backup.of_kinds(kind) for kind in (*SUSPENDABLE_KINDS, CLUSTERS, SECRETS, CONFIG_MAPS)}
    needed = workloads_without_data(objects, locations, locations.keys())
    awaited = {}
    for kind in SUSPENDABLE_KINDS:
        for obj in objects[kind]:
            live = get_if_exists(api, kind.object_path(*fields.namespaced_name(obj)))
            earlier = awaited_sources(live or {})
            if live is None or earlier or fields.at(live, "spec", "replicas") == 0:
                awaited[object_identity(obj)] = earlier | needed.get(object_identity(obj), set())
    return awaited


def list_object_changes(context: RestoreContext) -> Iterator[PlannedChange]:
    """Yield the selected objects that are missing or differ. Fields are named without their values."""
    cluster = context.shared(LiveObjects)
    objects = context.shared(BackedUpObjects).load()
    created = {entry.name for entry in objects.entries if entry.kind.kind == "Namespace"}
    for namespace in sorted({entry.namespace for entry in objects.entries if entry.namespace} | created):
        if namespace not in created and not cluster.has_namespace(namespace):
            raise PreflightFailed(f"namespace {namespace} was deleted too", f"drkit undo namespace/{namespace}")
        if cluster.is_terminating(namespace):
            yield PlannedChange(f"wait until namespace {namespace} is deleted")
    for entry in sorted(objects.entries, key=lambda entry: (entry.phase, str(entry))):
        desired = objects.load(entry)
        live = cluster.get(entry.name if entry.kind.kind == "Namespace" else entry.namespace, entry.path)
        if live is None or fields.at(live, "metadata", "deletionTimestamp"):
            remark = ", WITHOUT its data" if _stays_empty(desired, context.plan.pending) else ""
            yield PlannedChange(
                f"create {entry}{remark}", creates=Ref(entry.namespace, entry.selector.split("/", 2)[2])
            )
        elif paths := _changed_fields(entry, desired, live):
            description = f"revert {entry}: {join_truncated(paths, _MAX_LISTED_FIELDS)}"
            yield PlannedChange(description, overwrites=entry.selector)


def _stays_empty(obj: Object, pending: PendingData) -> bool:
    if restorable.is_claim(obj):
        return fields.namespaced_name(obj) not in pending.claims and not fields.text(obj, "spec", "volumeName")
    return _is_cluster(obj) and fields.namespaced_name(obj) not in pending.clusters


def _changed_fields(entry: ObjectEntry, desired: Object, live: Object) -> list[str]:
    current = restorable.desired_state(entry.kind, restorable.unbind_claim(live) if entry.unbound else live)
    old, new = ([(entry.kind, {**obj, "status": {}})] for obj in (current, desired))
    return [field.path for change in object_diff.diff_objects(old, new) for field in change.fields]
