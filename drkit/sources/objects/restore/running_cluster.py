"""What differs when objects go into a running cluster: some exist, and the others may have to wait for their data.

This serves ``drkit restore --only manifests/…`` and ``drkit undo``. ``list_object_changes`` gives the preview that an
undo shows before it asks, and ``waiting_for_data`` adapts the objects while they are applied.

A *withheld* workload is suspended, with an annotation that names the sources (databases, volumes) that it awaits.
``PendingData`` lists the claims and CloudNativePG Clusters that later steps of this restore will fill.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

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
_DATABASE_CHANGING_KINDS = frozenset({*APPLIED_AFTER_LOAD, (POOLERS.group, POOLERS.kind)})


def waiting_for_data(api: KubeApi, context: RestoreContext, admit: Transform) -> Transform:
    """Return a transform after which nothing starts without its data. A workload that runs keeps running.

    It suspends workloads until ``ReleaseWorkloads``, and leaves a missing CloudNativePG Cluster to a later step.
    The same goes for the objects that would change a database before it is loaded.

    Args:
        admit: adapts an object to the target. Like the result, it returns None for an object that is not applied.
    """
    pending = context.plan.pending
    awaited = _find_awaited(api, context)
    missing = [cluster for cluster in pending.clusters if get_if_exists(api, CLUSTERS.object_path(*cluster)) is None]

    def transform(obj: Object) -> Object | None:
        is_missing_cluster = _is_cluster(obj) and fields.namespaced_name(obj) in missing
        if is_missing_cluster or follows_databases(obj, pending):
            return None

        admitted = admit(obj)
        sources = awaited.get(object_identity(obj))
        if admitted and sources:
            return withhold(admitted, sources)
        return admitted

    return transform


def follows_databases(obj: Object, pending: PendingData) -> bool:
    """Return whether an object would make CloudNativePG change a database that has yet to be loaded."""
    if (fields.api_group(obj), fields.text(obj, "kind")) not in _DATABASE_CHANGING_KINDS:
        return False

    cluster = Ref(fields.namespace(obj), fields.text(obj, "spec", "cluster", "name"))
    return cluster in pending.clusters


def _is_cluster(obj: Object) -> bool:
    return (fields.api_group(obj), obj.get("kind")) == (CLUSTERS.group, CLUSTERS.kind)


def _find_awaited(api: KubeApi, context: RestoreContext) -> dict[ObjectIdentity, set[str]]:
    """Return the workloads that are missing, withheld or scaled to zero, each with the sources that it must await."""
    backup = context.shared(BackedUpObjects)
    locations = context.data_locations()
    if not locations:
        return {}

    # No source is loaded yet, which for a workload is the same as if all were given up.
    objects = {kind: backup.of_kinds(kind) for kind in (*SUSPENDABLE_KINDS, CLUSTERS, SECRETS, CONFIG_MAPS)}
    needed = workloads_without_data(objects, locations, given_up=locations.keys())

    awaited = {}
    for kind in SUSPENDABLE_KINDS:
        for workload in objects[kind]:
            live = get_if_exists(api, kind.object_path(*fields.namespaced_name(workload)))
            already_awaited = awaited_sources(live or {})
            is_scaled_to_zero = fields.at(live, "spec", "replicas") == 0

            if live is None or already_awaited or is_scaled_to_zero:
                identity = object_identity(workload)
                awaited[identity] = already_awaited | needed.get(identity, set())

    return awaited


def list_object_changes(context: RestoreContext) -> Iterator[PlannedChange]:
    """Yield the selected objects that are missing or differ. Fields are named without their values.

    Raises:
        PreflightFailed: the namespace of an object is missing, and is not selected itself.
    """
    cluster = context.shared(LiveObjects)
    objects = context.shared(BackedUpObjects).load()
    yield from _check_namespaces(cluster, objects.entries)

    for entry in sorted(objects.entries, key=lambda entry: (entry.phase, str(entry))):
        desired = objects.load(entry)
        namespace = entry.name if entry.kind.kind == "Namespace" else entry.namespace
        live = cluster.get(namespace, entry.path)

        if live is None or fields.at(live, "metadata", "deletionTimestamp"):
            remark = ", WITHOUT its data" if _stays_empty(desired, context.plan.pending) else ""
            _source, _namespace, kind_and_name = entry.selector.split("/", maxsplit=2)
            yield PlannedChange(f"create {entry}{remark}", creates=Ref(entry.namespace, kind_and_name))
        elif paths := _changed_fields(entry, desired, live):
            description = f"revert {entry}: {join_truncated(paths, _MAX_LISTED_FIELDS)}"
            yield PlannedChange(description, overwrites=entry.selector)


def _check_namespaces(cluster: LiveObjects, entries: Sequence[ObjectEntry]) -> Iterator[PlannedChange]:
    """Require that the objects' namespaces exist or are restored, and yield a wait for each terminating one."""
    restored = {entry.name for entry in entries if entry.kind.kind == "Namespace"}
    needed = {entry.namespace for entry in entries if entry.namespace}

    for namespace in sorted(needed | restored):
        if namespace not in restored and not cluster.has_namespace(namespace):
            raise PreflightFailed(f"namespace {namespace} was deleted too", f"drkit undo namespace/{namespace}")
        if cluster.is_terminating(namespace):
            yield PlannedChange(f"wait until namespace {namespace} is deleted")


def _stays_empty(obj: Object, pending: PendingData) -> bool:
    """Return whether the object is a claim or a CloudNativePG Cluster that would be created without its data."""
    name = fields.namespaced_name(obj)

    if restorable.is_claim(obj):
        keeps_volume = bool(fields.text(obj, "spec", "volumeName"))
        return name not in pending.claims and not keeps_volume
    return _is_cluster(obj) and name not in pending.clusters


def _changed_fields(entry: ObjectEntry, desired: Object, live: Object) -> list[str]:
    """Return the paths that differ, apart from the status."""
    if entry.unbound:
        live = restorable.unbind_claim(live)

    before = {**restorable.desired_state(entry.kind, live), "status": {}}
    after = {**desired, "status": {}}

    changes = object_diff.diff_objects([(entry.kind, before)], [(entry.kind, after)])
    return [field.path for change in changes for field in change.fields]
