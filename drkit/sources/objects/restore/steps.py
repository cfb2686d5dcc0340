"""The steps for Kubernetes objects: apply, restore owners, patch and verify."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from drkit.cluster.declared_patches import InvalidPatch, apply_declared_patches, select_drifted
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_items
from drkit.common.errors import RestoreFailed, TargetNotEmpty
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.config.patch_section import ChartPatch, ObjectPatch
from drkit.sources.k3s.restore import cluster_api, stale_objects
from drkit.sources.objects.apply_order import ApplyPhase, can_be_operator
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.restore import owners, readiness
from drkit.sources.objects.restore.apply import ApplySummary, ObjectsRefused, Transform, apply
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, admission_filter
from drkit.sources.objects.restore.refused_objects import AppliedObjects, refusal_lookup
from drkit.sources.objects.restore.running_cluster import follows_databases, list_object_changes, waiting_for_data
from drkit.sources.objects.restore.selection import MANIFESTS_SOURCE, ObjectEntry, SpooledObjects
from drkit.sources.objects.restore.suspend_workloads import ObjectIdentity, object_identity, suspend
from drkit.sources.objects.restore.verification import (
    find_missing,
    report_applied,
    report_comparison,
    report_unreadable,
    verify_objects,
)
from drkit.sources.postgres.restore.cnpg_spec import APPLIED_AFTER_LOAD, restored_cluster
from drkit.sources.postgres.restore.database_steps import pending_hosts, recreated_clusters
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PendingData, PlannedChange
from drkit.steps.request import RestoreMode
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import wait_for_deletions
from drkit.target.machines import TargetMachines
from drkit.target.rehearsal_namespaces import create_namespaces, namespace_labels

_COMPLETE_SECONDS = 60.0
"""How long operators and k3s may take to recreate the objects that they manage."""
_OPERATORS_SECONDS = 120.0
"""How long operators may take to become ready after the databases are restored."""
_OWNERS_SECONDS = 20.0
"""How long a running operator may take to generate an object that owns a restored one."""
_POLL_SECONDS = 2.0
_MAX_LISTED = 20
_CNPG_GROUP = "postgresql.cnpg.io"

_COMPARED = ("Kubernetes objects",)


class _ApplyStep(Step):
    action = "apply"
    category = StepCategory.OBJECTS

    source: str = MANIFESTS_SOURCE

    @property
    def id(self) -> str:
        return "objects apply"

    def apply(self, call: StepCall, transform: Transform) -> tuple[AppliedObjects, Mapping[ObjectEntry, str]]:
        """Apply the objects, and return the result and the reason for each refused one."""
        backup = call.context.shared(BackedUpObjects)
        is_new = call.context.plan.mode.is_rebuild
        for message in backup.old_namespace_warnings()[:_MAX_LISTED]:
            call.warn(message)
        summary, refused = try_apply(
            admin_api(call),
            backup.load(),
            transform,
            in_use=not is_new,
            defer_limits=is_new,
            exact=call.context.policies.swaps_live_data,
        )
        for message in backup.warnings:
            call.warn(message)
        for skipped in summary.skipped if call.context.policies.swaps_live_data else ():
            call.warn(f"{skipped.name} was not changed: it is {skipped.reason}")
        report_applied(call, backup.load(), summary)
        return AppliedObjects(applied=summary.applied, excluded=summary.excluded, refused=by_selector(refused)), refused


class ApplyManifests(_ApplyStep):
    """Fills a new cluster. CloudNativePG's objects are left to later steps."""

    title = "apply the manifests, workloads suspended"

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        pending_hosts(context)  # reads the target's connection strings

    def run(self, call: StepCall) -> AppliedObjects:
        context = call.context
        _claim_cluster(admin_api(call), context.restore_id)
        backup = context.shared(BackedUpObjects)
        suspended = backup.workloads_to_suspend(pending_hosts(context), context.plan.pending.claims)
        result, _ = self.apply(call, SuspendTransform(suspended, admission_filter(context)))
        report_unreadable(call, call.source)
        return result


class ApplySelectedObjects(_ApplyStep):
    """Restores objects into a running cluster, and compares them: no verification step follows."""

    title = "apply {objects}"

    objects: str

    def list_changes(self, context: RestoreContext) -> Iterable[PlannedChange]:
        return list_object_changes(context)

    def run(self, call: StepCall) -> AppliedObjects:
        api = admin_api(call)
        backup = call.context.shared(BackedUpObjects)
        wait_for_deletions(call)
        transform = waiting_for_data(api, call.context, admission_filter(call.context))
        if expires := call.context.request.expires:
            labels = namespace_labels(call.context.restore_id, expires)
            create_namespaces(api, backup.namespaces.values(), labels)
            transform = NamespaceLabelTransform(labels, transform)
        result, refused = self.apply(call, transform)
        # Owners have had no time to generate their objects. A claim gets its new volume in the step that fills it.
        objects = backup.load()
        filled = call.context.plan.pending.claims
        entries = [
            entry for entry in objects.entries if not (entry.unbound and (entry.namespace, entry.name) in filled)
        ]
        comparison = verify_objects(api, replace(objects, entries=entries, skipped=()), transform).without_owners()
        report_comparison(call, backup.load(), comparison, refused)
        return result.replace(compared=_COMPARED, differing_objects=comparison.differing)


class ApplyDatabaseObjects(Step):
    """Applies what ``ApplySelectedObjects`` has left until the databases are loaded."""

    action = "database-objects"
    title = "apply the poolers and other objects of the CloudNativePG clusters"
    category = StepCategory.OBJECTS

    def run(self, call: StepCall) -> StepResult:
        api = admin_api(call)
        plan = call.context.plan
        objects = call.context.shared(BackedUpObjects).load()
        entries = [entry for entry in objects.entries if follows_databases(objects.load(entry), plan.pending)]
        objects = replace(objects, entries=entries, skipped=())
        admit = admission_filter(call.context)
        _, refused = try_apply(api, objects, admit, in_use=True, exact=plan.policies.swaps_live_data)
        comparison = verify_objects(api, objects, admit).without_owners()
        report_comparison(call, objects, comparison, refused)
        return StepResult(differing_objects=comparison.differing)


class RestoreOwners(Step):
    """Gives CloudNativePG's Clusters their Secrets back, now that the databases are loaded.

    As soon as it owns the pooler's Secret, an operator before 1.28 creates ``public.user_search`` in every
    database. Any earlier, that would collide with the same function in the dumps.
    """

    action = "owners"
    title = "restore owner references, so that operators recognize their objects"
    category = StepCategory.OBJECTS

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        match call.context.plan.mode:
            case RestoreMode.ETCD:
                dependents = owners.find_annotated(stale_objects.SECRETS, list_items(api, stale_objects.SECRETS.path))
            case RestoreMode.MANIFESTS:
                dependents = _dependents(call.context, cnpg_owned=True)
            case _:  # no later step restores the other references
                dependents = call.context.shared(BackedUpObjects).load().dependents()
        _restore_owners(api, dependents, call)


class ApplyPatches(Step):
    """Applies ``patches`` of ``drkit.yaml``."""

    action = "patches"
    title = "apply the declared patches again"
    category = StepCategory.OBJECTS

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        config = call.context.config
        # Merged with those of `failover`, the user's patches keep their numbers.
        count = len(config.patches)
        reapply_patches(api, config.all_patches[:count])
        for reason in try_patches(api, config.all_patches[count:]):
            call.warn(f"a setting of drkit harden --failover was not applied: {reason}")


class VerifiedObjects(StepResult):
    """What the final comparison found in the cluster."""

    equal: bool
    objects: dict[str, int]
    operators: tuple[str, ...]


class VerifyObjects(Step):
    """Reports missing objects, and warns about differences.

    An operator that is not ready only causes a warning: the data is restored, and health URLs are checked later.
    """

    action = "objects"
    is_essential = False
    title = "compare all objects with the backup; check that nodes and operators are ready"
    category = StepCategory.VERIFICATION

    source: str = MANIFESTS_SOURCE

    @classmethod
    def prefetch(cls, context: RestoreContext) -> None:
        context.shared(BackedUpObjects).load()

    def run(self, call: StepCall) -> VerifiedObjects:
        api = admin_api(call)
        context = call.context
        nodes = context.shared(TargetMachines).node_names().values()
        cluster_api.wait_for_nodes(api, nodes, cluster_api.NODE_READY_SECONDS)
        objects = context.shared(BackedUpObjects).load()
        operators = _wait_for_operators(api, call, objects)
        refused: Mapping[ObjectEntry, str] = {}
        if context.plan.mode is RestoreMode.MANIFESTS:
            refused = _apply_remaining(api, context, objects)
            _restore_owners(api, _dependents(context, cnpg_owned=False), call)
        else:  # kinds from an older export cannot be compared with the snapshot
            kinds = {kind.resource for kind in ExportDetails.of(call.source).kinds.values()}
            objects = replace(objects, entries=[entry for entry in objects.entries if entry.kind in kinds])
        comparison = poll(
            partial(verify_objects, api, objects, _comparison_filter(context)),
            until=lambda current: all(entry in refused for entry in find_missing(objects, current)),
            seconds=_COMPLETE_SECONDS,
            interval=_POLL_SECONDS,
        )
        report_comparison(call, objects, comparison, refused)
        return VerifiedObjects(
            equal=comparison.equal and not refused,
            objects={result.kind: result.found for result in comparison.kinds if result.expected},
            operators=operators,
            compared=_COMPARED,
            differing_objects=comparison.differing,
        )


def _wait_for_operators(api: KubeApi, call: StepCall, objects: SpooledObjects) -> tuple[str, ...]:
    admit = admission_filter(call.context)
    entries = [entry for entry in objects.entries if entry.phase is ApplyPhase.OPERATORS and admit(objects.load(entry))]
    unready = readiness.wait_for_operators(api, entries, _OPERATORS_SECONDS)
    for entry, reason in unready.items():
        call.warn(f"{entry}: {reason}, after {_OPERATORS_SECONDS:.0f} s of waiting")
    return tuple(sorted(str(entry) for entry in entries if entry not in unready))


def _apply_remaining(api: KubeApi, context: RestoreContext, objects: SpooledObjects) -> Mapping[ObjectEntry, str]:
    """Apply the deferred objects, and retry refused objects now that operators and aggregated APIs run."""
    refusal = refusal_lookup(context)
    pending = context.plan.pending
    refused = {entry: reason for entry in objects.entries if (reason := refusal(entry.selector))}
    withheld = {entry: reason for entry, reason in refused.items() if _would_start_empty(api, entry, pending)}
    entries = [
        entry for entry in objects.entries if entry.phase.is_limit or (entry in refused and entry not in withheld)
    ]
    entries += [entry for entry in objects.entries if (entry.kind.group, entry.kind.kind) in APPLIED_AFTER_LOAD]
    if not entries:
        return withheld
    _, failed = try_apply(api, replace(objects, entries=entries), admission_filter(context), in_use=True)
    return {**withheld, **failed}


def _would_start_empty(api: KubeApi, entry: ObjectEntry, pending: PendingData) -> bool:
    """Return whether a refused claim or workload has missed the step that loads its data."""
    name = Ref(entry.namespace, entry.name)
    is_claim = entry.kind.kind == "PersistentVolumeClaim" and name in pending.claims
    is_workload = can_be_operator(entry.kind) and name in pending.workloads
    return (is_claim or is_workload) and get_if_exists(api, entry.path) is None


def _comparison_filter(context: RestoreContext) -> Transform:
    """Skip the CloudNativePG Clusters that were not recreated, and bare pods that were lost with their node."""
    admit = admission_filter(context)
    recreated = recreated_clusters(context)

    def comparable(obj: Object) -> Object | None:
        if obj.get("kind") == stale_objects.CLUSTERS.kind and is_cnpg_cluster_or_pooler(obj):
            admitted = admit(obj) if Ref(fields.namespace(obj), fields.name(obj)) in recreated else None
            return admitted and restored_cluster(admitted, context.restore_id)[0]
        return None if obj.get("kind") == "Pod" and context.plan.mode is RestoreMode.ETCD else admit(obj)

    return comparable


def _dependents(context: RestoreContext, *, cnpg_owned: bool) -> list[owners.Dependent]:
    dependents = context.shared(BackedUpObjects).load().dependents()
    return [dependent for dependent in dependents if dependent.has_owner(stale_objects.CLUSTERS) == cnpg_owned]


def by_selector(refused: Mapping[ObjectEntry, str]) -> dict[str, str]:
    """Return refusals in the form of ``AppliedObjects.refused``."""
    return {entry.selector: reason or "no reason given" for entry, reason in refused.items()}


class SuspendTransform:
    """A transform that suspends the given workloads and defers CloudNativePG's objects."""

    def __init__(self, suspended: frozenset[ObjectIdentity], admit: Transform) -> None:
        self._suspended = suspended
        self._admit = admit

    def __call__(self, obj: Object) -> Object | None:
        group_kind = fields.api_group(obj), fields.text(obj, "kind")
        admitted = None if is_cnpg_cluster_or_pooler(obj) or group_kind in APPLIED_AFTER_LOAD else self._admit(obj)
        if admitted is None:
            return None
        return suspend(admitted) if object_identity(obj) in self._suspended else admitted


class NamespaceLabelTransform:
    """A transform that adds a rehearsal's labels to Namespace objects."""

    def __init__(self, labels: Mapping[str, str], admit: Transform) -> None:
        self._labels = labels
        self._admit = admit

    def __call__(self, obj: Object) -> Object | None:
        admitted = self._admit(obj)
        if admitted is None or admitted.get("kind") != "Namespace":
            return admitted
        metadata = admitted["metadata"]
        return {**admitted, "metadata": {**metadata, "labels": {**(metadata.get("labels") or {}), **self._labels}}}


def try_apply(
    api: KubeApi,
    objects: SpooledObjects,
    transform: Transform,
    *,
    in_use: bool,
    defer_limits: bool = False,
    exact: bool = False,
) -> tuple[ApplySummary, Mapping[ObjectEntry, str]]:
    """Apply the objects, and return the summary and the reason for each refused one."""
    try:
        return apply(api, objects, transform, in_use=in_use, defer_limits=defer_limits, exact=exact), {}
    except ObjectsRefused as error:
        return error.summary, error.refused


def _restore_owners(api: KubeApi, dependents: Sequence[owners.Dependent], call: StepCall) -> None:
    if unresolved := owners.restore_owner_references(api, dependents, seconds=_OWNERS_SECONDS):
        call.warn(
            f"owner references not restored: {join_truncated(unresolved, _MAX_LISTED)}; "
            "operators may ignore these objects until you add the owner to their metadata.ownerReferences"
        )


def _claim_cluster(api: KubeApi, restore_id: str) -> None:
    """Record the restore id in the cluster, or raise ``TargetNotEmpty`` if another restore owns it."""
    owner = cluster_api.read_restore_id(api)
    if owner not in {"", restore_id}:
        raise TargetNotEmpty(f"the cluster belongs to restore {owner}, not to {restore_id}", "use clean machines")
    api.apply(stale_objects.RESTORE_RECORD_PATH, stale_objects.build_restore_record(restore_id), dry_run=False)


def is_cnpg_cluster_or_pooler(obj: Object) -> bool:
    """Return whether the object is a CloudNativePG Cluster or Pooler, which a later step creates."""
    group = fields.api_group(obj)
    return group == _CNPG_GROUP and obj.get("kind") in {stale_objects.CLUSTERS.kind, stale_objects.POOLERS.kind}


def reapply_patches(api: KubeApi, patches: Iterable[ObjectPatch | ChartPatch]) -> list[str]:
    """Apply the declared patches to a restored cluster and return the patched objects. Idempotent.

    Field ownership is forced, because only drkit and k3s have set fields in a new cluster.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch.
        RestoreFailed: the API server rejects a patch, or the object does not exist.
    """
    results = apply_declared_patches(api, patches, take_over=True)
    for result in select_drifted(results):
        raise RestoreFailed(f"patches[{result.number}]: {result.subject}: {result.reason}")
    return [result.subject for result in results]


def try_patches(api: KubeApi, patches: Iterable[ObjectPatch | ChartPatch]) -> list[str]:
    """Apply patches that must not stop a restore, and return the failures. A point may be older than their objects."""
    failures = []
    for patch in patches:
        try:
            results = apply_declared_patches(api, [patch], take_over=True)
        except InvalidPatch as error:
            failures.append(error.reason)
        else:
            failures += [f"{result.subject}: {result.reason}" for result in select_drifted(results)]

    return failures
