"""What differs when objects go into a running cluster: some exist, and the others may have to wait for their data.

This serves ``drkit restore --only manifests/…`` and ``drkit undo``. ``list_object_changes`` gives the preview that an
undo shows before it asks, and ``waiting_for_data`` leaves out the objects that must not exist yet.

``PendingData`` lists the claims and CloudNativePG Clusters that later steps of this restore will fill.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from drkit.cluster.kube import api_errors, fields, object_diff, restorable
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.cluster.kube.object_diff import FieldChange
from drkit.cluster.kube.resources import CLUSTERS, POOLERS
from drkit.cluster.workloads.cluster_pods import WORKLOAD_KINDS, as_workloads
from drkit.cluster.workloads.helm_charts import HELM_CHARTS
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.sources.interfaces.saved_state import SavedState
from drkit.sources.objects.restore import readiness
from drkit.sources.objects.restore.apply import Transform
from drkit.sources.objects.restore.apply_object import (
    find_immutable_fields,
    keeps_added_fields,
    try_change,
    with_fixed_fields,
    with_live_values,
)
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, entire_namespaces, read_objects
from drkit.sources.objects.restore.cluster_managed import managed_reason
from drkit.sources.objects.restore.cnpg_objects import APPLIED_AFTER_LOAD
from drkit.sources.objects.restore.secret_passwords import describe_lone_passwords
from drkit.sources.objects.restore.selection import ObjectEntry
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.plan_contents import PendingData, PlannedChange
from drkit.target.live_objects import MANIFESTS_SOURCE, LiveObjects

_MAX_LISTED_FIELDS = 5
_AUTOSCALER_MANAGERS = frozenset({"kube-controller-manager", "k3s"})
_DATABASE_CHANGING_KINDS = frozenset({*APPLIED_AFTER_LOAD, (POOLERS.group, POOLERS.kind)})


def waiting_for_data(api: KubeApi, call: StepCall, admit: Transform) -> Transform:
    """Return a transform that leaves a missing CloudNativePG Cluster to a later step.

    The same goes for the objects that would change a database before it is loaded. A HelmChart that is written, and
    so runs Helm again, gets the version of the backup.

    Args:
        admit: adapts an object to the target. Like the result, it returns None for an object that is not applied.
    """
    pending = call.context.plan.pending
    versions = call.context.shared(BackedUpObjects).chart_versions
    differing = [difference.entry for difference in find_final_differences(call)]
    written = {Ref(entry.namespace, entry.name) for entry in differing if entry.kind.kind == HELM_CHARTS.kind}

    missing = [cluster for cluster in pending.clusters if get_if_exists(api, CLUSTERS.object_path(*cluster)) is None]

    def transform(obj: Object) -> Object | None:
        is_missing_cluster = _is_cluster(obj) and fields.namespaced_name(obj) in missing
        if is_missing_cluster or follows_databases(obj, pending):
            return None
        return admit(versions.pin(obj) if fields.namespaced_name(obj) in written else obj)

    return transform


def follows_databases(obj: Object, pending: PendingData) -> bool:
    """Return whether an object would make CloudNativePG change a database that has yet to be loaded."""
    if (fields.api_group(obj), fields.text(obj, "kind")) not in _DATABASE_CHANGING_KINDS:
        return False

    cluster = Ref(fields.namespace(obj), fields.text(obj, "spec", "cluster", "name"))
    return cluster in pending.clusters


def _is_cluster(obj: Object) -> bool:
    return (fields.api_group(obj), obj.get("kind")) == (CLUSTERS.group, CLUSTERS.kind)


class Difference(NamedTuple):
    """A selected object that is missing from the cluster, or differs from the backup."""

    entry: ObjectEntry
    live: Object | None
    """None if the object is missing or is being deleted."""
    paths: list[str]
    """The result of ``revertible_fields``. Empty without a live object."""


def find_differences(context: RestoreContext) -> Sequence[Difference]:
    """Return what differs before the first step, in the order in which the objects are applied.

    A comparison takes a request for each object, so all callers in one preview or attempt share it.
    """
    return context.shared(_compare_first)


def find_final_differences(call: StepCall) -> Sequence[Difference]:
    """Return what differs just before the objects are applied. All steps share this, also those that come later.

    This is a comparison of its own, because objects may change while an undo saves the data.
    """
    return call.context.shared(_compare_again)


def _compare_first(context: RestoreContext) -> Sequence[Difference]:
    return tuple(_compare(context))


def _compare_again(context: RestoreContext) -> Sequence[Difference]:
    return tuple(_compare(context))


def _compare(context: RestoreContext) -> Iterator[Difference]:
    cluster = context.shared(LiveObjects)
    objects = context.shared(BackedUpObjects).load()

    for entry in sorted(objects.entries, key=lambda entry: (entry.phase, str(entry))):
        namespace = entry.name if entry.kind.kind == "Namespace" else entry.namespace
        live = cluster.get(namespace, entry.path)

        if live is None or restorable.is_being_deleted(live):
            yield Difference(entry, live=None, paths=[])
        elif paths := revertible_fields(entry, objects.load(entry), live):
            yield Difference(entry, live, paths)


def list_object_changes(context: RestoreContext) -> Iterator[PlannedChange]:
    """Yield the selected objects that are missing or differ. Fields are named without their values.

    Raises:
        PreflightFailed: the namespace of an object is missing, and is not selected itself.
    """
    cluster = context.shared(LiveObjects)
    objects = context.shared(BackedUpObjects).load()
    components = readiness.read_k3s_components(cluster.api)
    yield from _check_namespaces(cluster, objects.entries)

    for entry, live, paths in find_differences(context):
        desired = objects.load(entry)
        if reason := managed_reason(entry.kind, desired, live, components, edited=entry.edited):
            yield _refuse_managed(context, entry, reason)
        elif live is None:
            remark = ", WITHOUT its data" if _stays_empty(desired, context.plan.pending) else ""
            _source, _namespace, kind_and_name = entry.selector.split("/", maxsplit=2)
            yield PlannedChange(f"create {entry}{remark}", creates=Ref(entry.namespace, kind_and_name))
            if entry.kind.kind in WORKLOAD_KINDS and cluster.has_namespace(entry.namespace):
                yield from _forecast_refusal(context, entry, desired, None)
        else:
            _refuse_deletion_of_volumes(entry, desired, live)
            description = f"revert {entry}: {join_truncated(paths, _MAX_LISTED_FIELDS)}"
            may_replace_pods = any(path.startswith("spec.") for path in paths)
            ending = as_workloads(desired) if may_replace_pods else ()
            yield PlannedChange(description, overwrites=_selector_to_revert(context, entry), ends_pods_of=ending)

            for warning in describe_lone_passwords(context, desired, live):
                yield PlannedChange(warning, is_warning=True)
            yield from _forecast_refusal(context, entry, with_fixed_fields(entry, desired, live), live)


def _forecast_refusal(
    context: RestoreContext, entry: ObjectEntry, desired: Object, live: Object | None
) -> Iterator[PlannedChange]:
    """Yield a warning for what the API server will refuse of an object.

    Raises:
        PreflightFailed: it refuses a workload, which would then run as it is now on the restored data.
    """
    api = context.shared(LiveObjects).api
    if context.policies.fills_new_cluster:  # its objects are adapted first, and it has no data to lose
        return

    refusal = try_change(api, entry, desired, live)
    if refusal and live and api_errors.is_immutable_error(refusal):
        paths = find_immutable_fields(refusal, entry, desired, live)
        refusal = try_change(api, entry, with_live_values(desired, live, paths), live)
        if refusal is None:
            yield PlannedChange(f"{entry} keeps what cannot change: {', '.join(paths)}", is_warning=True)

    if refusal is None:
        return

    message = f"the API server refuses {entry}: {refusal.reason}"
    if live and entry.kind.kind in WORKLOAD_KINDS and context.plan.pending.offline_sources:
        raise PreflightFailed(
            f"{message}; it would run as it is now on the restored data, so nothing was changed",
            "remove the cause, or delete that workload: the undo then creates it",
        )

    yield PlannedChange(message, is_warning=True)


def _refuse_managed(context: RestoreContext, entry: ObjectEntry, reason: str) -> PlannedChange:
    """Return the warning for an object that the cluster manages, or raise if the request names nothing else."""
    message = f"{entry} differs from the backup, and is not restored: it is {reason}"
    if len(context.shared(BackedUpObjects).load().entries) == 1:
        raise PreflightFailed(message, "change the manifest or the chart from which the cluster deploys it")

    return PlannedChange(message, is_warning=True)


def _refuse_deletion_of_volumes(entry: ObjectEntry, desired: Object, live: Object) -> None:
    """Raise ``PreflightFailed`` if Kubernetes would answer the revert of an object by deleting a volume."""
    policy = fields.text(desired, "spec", "persistentVolumeClaimRetentionPolicy", "whenScaled")
    replicas = fields.integer(desired, "spec", "replicas")
    if policy == "Delete" and replicas < fields.integer(live, "spec", "replicas") and not _is_autoscaled(live):
        raise PreflightFailed(
            f"the backup scales {entry} down, which deletes the claims of its further pods (whenScaled: Delete)",
            f"save them with `drkit backup`, scale it to {replicas} yourself, and repeat this undo with --point",
        )

    is_deleting = fields.text(desired, "spec", "persistentVolumeReclaimPolicy") == "Delete"
    if is_deleting and fields.text(live, "status", "phase") == "Released":
        raise PreflightFailed(
            f"the backup gives {entry} the reclaim policy Delete, which deletes its data because it has no claim",
            "undo its claim without naming the volume: the claim then gets it again",
        )


def _selector_to_revert(context: RestoreContext, entry: ObjectEntry) -> str:
    """Return the namespace if the undo makes all of it exact, so that its revert does too, or else the object."""
    namespace = entry.name if entry.kind.kind == "Namespace" else entry.namespace
    if context.plan.deletes_added and namespace in entire_namespaces(context.request):
        return f"{MANIFESTS_SOURCE}/{namespace}"
    return entry.selector


def list_attempts(call: StepCall, transform: Transform) -> dict[str, tuple[str, ...]]:
    """Return ``AppliedObjects.attempted`` before the objects are applied, and warn about their passwords."""
    attempts: dict[str, tuple[str, ...]] = {}
    for (entry, live, _paths), desired in _own_differences(call.context, find_final_differences(call)):
        # The transform leaves some objects to later steps.
        if live is None:
            attempts[entry.selector] = ()
        elif paths := revertible_fields(entry, transform(desired) or desired, live):
            attempts[entry.selector] = tuple(paths)
            for warning in describe_lone_passwords(call.context, desired, live):
                call.warn(warning)

    return attempts


def _own_differences(context: RestoreContext, differences: Iterable[Difference]) -> Iterator[tuple[Difference, Object]]:
    """Yield each difference with its backed-up object, except those in objects that the cluster manages itself."""
    objects = context.shared(BackedUpObjects).load()
    components = readiness.read_k3s_components(context.shared(LiveObjects).api)

    for difference in differences:
        entry = difference.entry
        desired = objects.load(entry)
        if not managed_reason(entry.kind, desired, difference.live, components, edited=entry.edited):
            yield difference, desired


def find_saved_uids(call: StepCall) -> set[str]:
    """Return the UIDs of the objects that this attempt has saved."""
    saved = call.context.shared(SavedState).entries.get(MANIFESTS_SOURCE)
    objects = read_objects(call.context.vaults, saved, call.warn) if saved else ()
    return {fields.text(obj, "metadata", "uid") for _kind, obj in objects}


def find_overwritten(
    context: RestoreContext, differences: Iterable[Difference], transform: Transform = lambda obj: obj
) -> list[Difference]:
    """Return the live objects that lose a value if the backup is applied."""
    overwritten = []
    for difference, backed_up in _own_differences(context, differences):
        entry, live, _paths = difference
        desired = transform(backed_up)
        if live is None or desired is None:
            continue

        only_gains_fields = all(field.change == object_diff.ADDED for field in _revertible(entry, desired, live))
        if not only_gains_fields:
            overwritten.append(difference)

    return overwritten


def save_overwritten(call: StepCall, transform: Transform) -> None:
    """Make sure that the saved state has each live object that is about to lose a value, by its UID.

    Raises:
        DrkitError: see ``SavedState.save``; or a backup cannot read the object.
    """
    context = call.context
    saved = context.shared(SavedState)
    overwritten = find_overwritten(context, find_final_differences(call), transform)
    if not (overwritten and saved.is_required):
        return

    def find_unsaved() -> list[ObjectEntry]:
        uids = find_saved_uids(call)
        return [entry for entry, live, _paths in overwritten if fields.text(live, "metadata", "uid") not in uids]

    if not find_unsaved():
        return

    saved.save([_selector_to_revert(context, difference.entry) for difference in overwritten])
    if unsaved := find_unsaved():
        raise RestoreFailed(
            f"cannot save {join_truncated(list(map(str, unsaved)), _MAX_LISTED_FIELDS)}, so no object was applied",
            "let the account for backups read them: drkit setup check\n"
            f"to overwrite them for good: {context.undo_command([entry.selector for entry in unsaved])} --no-save",
        )


def _check_namespaces(cluster: LiveObjects, entries: Sequence[ObjectEntry]) -> Iterator[PlannedChange]:
    """Require that the objects' namespaces exist or are restored, and yield a wait for each terminating one."""
    restored = {entry.name for entry in entries if entry.kind.kind == "Namespace"}
    needed = {entry.namespace for entry in entries if entry.namespace}

    for namespace in sorted(needed | restored):
        if namespace not in restored and not cluster.has_namespace(namespace):
            hint = f"restore that first: drkit undo {MANIFESTS_SOURCE}/-/Namespace/{namespace}"
            raise PreflightFailed(f"namespace {namespace} was deleted too", hint)
        if cluster.is_terminating(namespace):
            yield PlannedChange(f"wait until namespace {namespace} is deleted")


def _stays_empty(obj: Object, pending: PendingData) -> bool:
    """Return whether the object is a claim or a CloudNativePG Cluster that would be created without its data."""
    name = fields.namespaced_name(obj)

    if restorable.is_claim(obj):
        keeps_volume = bool(fields.text(obj, "spec", "volumeName"))
        return name not in pending.claims and not keeps_volume
    return _is_cluster(obj) and name not in pending.clusters


def revertible_fields(entry: ObjectEntry, desired: Object, live: Object) -> list[str]:
    """Return the paths of the fields that differ and that an undo sets, such as ``data.theme``."""
    return [field.path for field in _revertible(entry, desired, live)]


def _revertible(entry: ObjectEntry, desired: Object, live: Object) -> list[FieldChange]:
    if restorable.is_finished_job(desired) and not fields.at(live, "spec", "suspend"):
        return []  # the live Job is a later run, and stays

    desired = with_fixed_fields(entry, desired, live)
    before = {**restorable.desired_state(entry.kind, live), "status": {}}
    after = {**desired, "status": {}}

    changes = object_diff.diff_objects([(entry.kind, before)], [(entry.kind, after)])
    return [field for change in changes for field in change.fields if not _stays(field, entry, live)]


def _stays(field: FieldChange, entry: ObjectEntry, live: Object) -> bool:
    """Return whether a difference belongs to a controller, so that an undo cannot remove it for good."""
    if field.path.startswith(("metadata.finalizers", "spec.claimRef")):
        return True
    if field.path == "spec.replicas":
        return _is_autoscaled(live)
    return field.change == object_diff.REMOVED and keeps_added_fields(entry.kind)


def _is_autoscaled(workload: Object) -> bool:
    """Return whether a HorizontalPodAutoscaler was the last to set the replicas."""
    return any(
        entry.get("subresource") == "scale" and entry.get("manager") in _AUTOSCALER_MANAGERS
        for entry in fields.items(workload, "metadata", "managedFields")
    )
