"""The steps for Kubernetes objects: apply, restore owners, patch and verify.

A rebuild from manifests starts with ``ApplyManifests``. That step leaves out what would disturb the loading of data:
limits, policies and CloudNativePG's objects. ``VerifyObjects`` applies what is still left at the end, and compares.

A restore into a running cluster uses ``ApplySelectedObjects`` and ``ApplyDatabaseObjects``, which each compare what
they have applied.

A rebuild in mode ``etcd`` gets its objects from the datastore snapshot, so ``VerifyObjects`` only compares them.

A *transform* takes a backed-up object, and returns the object to apply, or None to leave it out. ``admit`` is the basic
one, from ``admission_filter``: it adapts an object to the target, and isolates a rehearsal. Other transforms wrap it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from drkit.cluster.declared_patches import InvalidPatch, apply_declared_patches, select_drifted
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, is_drkit_object, list_items
from drkit.cluster.kube.resources import CLUSTERS, POOLERS, SECRETS
from drkit.cluster.kube.restore_record import RESTORE_RECORD_PATH, build_restore_record, query_restore_id
from drkit.cluster.workloads.helm_charts import HELM_CHARTS
from drkit.cluster.workloads.pod_specs import REPLICATED_KINDS
from drkit.common.errors import RestoreFailed, TargetNotEmpty
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.config.patch_section import ChartPatch, ObjectPatch
from drkit.sources.interfaces.saved_state import LIVE_DATA, SavedState
from drkit.sources.objects.apply_order import ApplyPhase, can_be_operator
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.restore import owners, readiness
from drkit.sources.objects.restore.apply import ApplySummary, ObjectsRefused, Transform, apply
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, admission_filter
from drkit.sources.objects.restore.cnpg_objects import APPLIED_AFTER_LOAD, recreated_clusters, restored_cluster
from drkit.sources.objects.restore.field_managers import is_written_by_drkit
from drkit.sources.objects.restore.refused_objects import AppliedObjects, refusal_lookup
from drkit.sources.objects.restore.report import report_applied, report_comparison, report_unreadable
from drkit.sources.objects.restore.running_cluster import (
    find_differences,
    find_overwritten,
    follows_databases,
    list_attempts,
    list_object_changes,
    save_overwritten,
    waiting_for_data,
)
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects
from drkit.sources.objects.restore.service_balancers import link_balancers
from drkit.sources.objects.restore.static_claims import require_volumes_for_claims
from drkit.sources.objects.restore.verification import find_missing, verify_objects
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PendingData, PlannedChange
from drkit.steps.request import RestoreMode
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.held_claims import require_no_held_claims
from drkit.target.gate.superseded_pods import remove_superseded_pods
from drkit.target.live_objects import MANIFESTS_SOURCE, wait_for_deletions
from drkit.target.machines import TargetMachines
from drkit.target.ready_nodes import NODE_READY_SECONDS, wait_for_nodes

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

_log = logging.getLogger(__name__)


class ApplyOutcome(NamedTuple):
    """What ``try_apply`` has done."""

    summary: ApplySummary
    refused: Mapping[ObjectEntry, str]
    """The reason for each refused object."""


class _ApplyStep(Step):
    action = "apply"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    source: str = MANIFESTS_SOURCE

    @property
    def id(self) -> str:
        return "objects apply"

    def apply(self, call: StepCall, transform: Transform) -> tuple[AppliedObjects, Mapping[ObjectEntry, str]]:
        """Apply the objects, and return the result and the reason for each refused one."""
        backup = call.context.shared(BackedUpObjects)
        for message in backup.old_namespace_warnings()[:_MAX_LISTED]:
            call.warn(message)

        is_new_cluster = call.context.plan.mode.is_rebuild
        swaps_live_data = call.context.policies.swaps_live_data  # true in an undo
        summary, refused = try_apply(
            admin_api(call),
            backup.load(),
            transform,
            in_use=not is_new_cluster,
            defer_limits=is_new_cluster,
            exact=swaps_live_data,
            after_services=lambda: link_balancers(call, backup.load()),
        )

        for message in (*backup.warnings, *_describe_pinned_charts(backup, transform)):
            call.warn(message)
        skipped = summary.skipped if swaps_live_data else ()
        for note in skipped:
            call.warn(f"{note.name} was not changed: it is {note.reason}")
        report_applied(call, backup.load(), summary)

        result = AppliedObjects(
            applied=summary.applied,
            excluded=summary.excluded,
            refused=by_selector(refused),
            differing_objects=len(skipped),
        )
        return result, refused


def _describe_pinned_charts(backup: BackedUpObjects, transform: Transform) -> Iterator[str]:
    for chart in backup.of_kinds(HELM_CHARTS):
        version = backup.chart_versions.version_for(chart)
        if version and fields.text(transform(chart), "spec", "version") == version:
            yield (
                f"HelmChart {fields.qualified_name(chart)} now has spec.version {version}, as in the backup;"
                " change that field to upgrade"
            )


class ApplyManifests(_ApplyStep):
    """Fills a new cluster. CloudNativePG's objects are left to later steps."""

    title = "apply the Kubernetes objects"

    def run(self, call: StepCall) -> AppliedObjects:
        context = call.context
        _claim_cluster(admin_api(call), context.restore_id)

        result, _ = self.apply(call, without_databases(admission_filter(context)))

        report_unreadable(call, call.source)
        return result


class ApplySelectedObjects(_ApplyStep):
    """Restores objects into a running cluster, and compares them: no verification step follows."""

    title = "apply {objects}"

    objects: str
    """The selectors for the title, such as ``shop/Deployment/web, blog``."""

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        require_volumes_for_claims(context)

    def list_changes(self, context: RestoreContext) -> Iterable[PlannedChange]:
        require_no_held_claims(context, context.plan.namespaces)  # pods are restarted, replaced or deleted
        return list_object_changes(context)

    def require_only_additions(self, call: StepCall) -> None:
        require_no_held_claims(call.context, call.context.plan.namespaces)  # an added field may start a rollout

        if overwritten := find_overwritten(call.context, find_differences(call.context)):
            raise call.context.shared(SavedState).refusal([difference.entry.selector for difference in overwritten])

    def preview_warnings(self, context: RestoreContext) -> Iterable[str]:
        if not context.request.namespaces:
            return ()

        backup = context.shared(BackedUpObjects)
        backup.load()
        return backup.clone_filter.warnings()

    def run(self, call: StepCall) -> AppliedObjects:
        api = admin_api(call)
        backup = call.context.shared(BackedUpObjects)
        wait_for_deletions(call)

        transform = waiting_for_data(api, call, admission_filter(call.context))
        save_overwritten(call, transform)
        attempted = list_attempts(call, transform) if call.context.policies.swaps_live_data else {}
        result, refused = self.apply(call, transform)

        objects = backup.load()
        remove_superseded_pods(api, _changed_workloads(api, objects))

        comparable = _comparable_now(objects, call.context.plan.pending)
        comparison = verify_objects(api, comparable, transform).without_owners()
        report_comparison(call, objects, comparison, refused)

        for message in backup.clone_filter.warnings():
            call.warn(message)

        differing = result.differing_objects + comparison.differing + backup.clone_filter.differing
        return result.replace(compared=_COMPARED, differing_objects=differing, attempted=attempted)


def _changed_workloads(api: KubeApi, objects: SpooledObjects) -> list[str]:
    """Return the API paths of the Deployments and StatefulSets that this restore has written to."""
    paths = [entry.path for entry in objects.entries if (entry.kind.group, entry.kind.kind) in REPLICATED_KINDS]
    return [path for path in paths if (live := get_if_exists(api, path)) and is_written_by_drkit(live)]


def _comparable_now(objects: SpooledObjects, pending: PendingData) -> SpooledObjects:
    """Return the objects that can be compared directly after they were applied."""
    entries = []
    for entry in objects.entries:
        # Such a claim gets its new volume only in the step that fills it.
        awaits_volume = entry.unbound and Ref(entry.namespace, entry.name) in pending.claims
        if not awaits_volume:
            entries.append(entry)

    # The owners have had no time to generate the objects that were skipped.
    return replace(objects, entries=entries, skipped=())


class ApplyDatabaseObjects(Step):
    """Applies what ``ApplySelectedObjects`` has left until the databases are loaded."""

    action = "database-objects"
    title = "apply the poolers and other objects of the CloudNativePG clusters"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> StepResult:
        api = admin_api(call)
        plan = call.context.plan

        objects = call.context.shared(BackedUpObjects).load()
        entries = [entry for entry in objects.entries if follows_databases(objects.load(entry), plan.pending)]
        deferred = replace(objects, entries=entries, skipped=())

        admit = admission_filter(call.context)
        outcome = try_apply(api, deferred, admit, in_use=True, exact=plan.policies.swaps_live_data)

        comparison = verify_objects(api, deferred, admit).without_owners()
        report_comparison(call, deferred, comparison, outcome.refused)
        return StepResult(differing_objects=comparison.differing)


class RestoreOwners(Step):
    """Restores owner references once the databases are loaded, above all from Secrets to CloudNativePG's Clusters.

    As soon as it owns the pooler's Secret, an operator before 1.28 creates ``public.user_search`` in every
    database. Any earlier, that would collide with the same function in the dumps.
    """

    action = "owners"
    title = "restore owner references, so that operators recognize their objects"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> None:
        api = admin_api(call)

        match call.context.plan.mode:
            case RestoreMode.ETCD:  # the step that recreates a Cluster has saved the references in an annotation
                secrets = list_items(api, SECRETS.path)
                dependents = owners.find_annotated(SECRETS, secrets)
            case RestoreMode.MANIFESTS:  # VerifyObjects restores the other references
                dependents = _dependents(call.context, cnpg_owned=True)
            case _:  # no later step restores the other references
                dependents = call.context.shared(BackedUpObjects).load().dependents()

        _restore_owners(api, dependents, call)


class ApplyPatches(Step):
    """Applies ``patches`` of ``drkit.yaml``."""

    action = "patches"
    title = "apply the declared patches again"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        config = call.context.config

        # The user's patches come first and keep their numbers, even if settings of `failover` are merged into them.
        user_count = len(config.patches)
        user_patches = config.all_patches[:user_count]
        failover_patches = config.all_patches[user_count:]

        reapply_patches(api, user_patches)
        for reason in try_patches(api, failover_patches):
            call.warn(f"a setting of drkit drill harden --failover was not applied: {reason}")


class VerifiedObjects(StepResult):
    """What the final comparison found in the cluster."""

    equal: bool
    """Nothing is refused or missing, and a rule explains every difference."""
    objects: dict[str, int]
    """How many of the backed-up objects exist, by kind, such as ``apps/deployments``."""
    operators: tuple[str, ...]
    """The operators that are ready, as ``KIND NAMESPACE/NAME``."""


class VerifyObjects(Step):
    """Applies the objects that are left, then reports missing objects and warns about differences.

    An operator that is not ready only causes a warning: the data is restored, and health URLs are checked later.
    """

    action = "objects"
    is_essential = False
    title = "compare all objects with the backup; check that nodes and operators are ready"
    category = StepCategory.VERIFICATION
    stakes = (LIVE_DATA,)

    source: str = MANIFESTS_SOURCE

    @classmethod
    def prefetch(cls, context: RestoreContext) -> None:
        context.shared(BackedUpObjects).load()

    def run(self, call: StepCall) -> VerifiedObjects:
        api = admin_api(call)
        context = call.context

        wait_for_nodes(api, context.shared(TargetMachines).planned, NODE_READY_SECONDS)
        objects = context.shared(BackedUpObjects).load()
        operators = _wait_for_operators(api, call, objects)

        refused: Mapping[ObjectEntry, str] = {}
        if context.plan.mode is RestoreMode.MANIFESTS:
            refused = _apply_remaining(api, context, objects)
            _restore_owners(api, _dependents(context, cnpg_owned=False), call)
        else:  # kinds from an older export cannot be compared with the snapshot
            kinds = {kind.resource for kind in ExportDetails.of(call.source).kinds.values()}
            objects = replace(objects, entries=[entry for entry in objects.entries if entry.kind in kinds])

        # Operators and k3s may still create missing objects. It is no use to wait for the refused ones.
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
    """Return the names of the operators that become ready, and warn about the others."""
    admit = admission_filter(call.context)
    operators = [entry for entry in objects.entries if entry.phase is ApplyPhase.OPERATORS]

    # drkit's own pod may get its image only when the cluster is adopted.
    others = [entry for entry in operators if not is_drkit_object(objects.load(entry))]
    admitted = [entry for entry in others if admit(objects.load(entry))]

    # A blocked cloud controller never becomes ready, and the wait would count for the rehearsal's RTO.
    has_all_objects = call.context.plan.mode is RestoreMode.ETCD
    if has_all_objects and call.context.policies.isolates_workloads:
        return ()

    unready = readiness.wait_for_operators(api, admitted, _OPERATORS_SECONDS)
    for entry, reason in unready.items():
        call.warn(f"{entry}: {reason}, after {_OPERATORS_SECONDS:.0f} s of waiting")

    return tuple(sorted(str(entry) for entry in admitted if entry not in unready))


def _apply_remaining(api: KubeApi, context: RestoreContext, objects: SpooledObjects) -> Mapping[ObjectEntry, str]:
    """Apply the deferred objects, and retry refused objects now that operators and aggregated APIs run.

    Returns:
        The reason for each object that is still not applied.
    """
    find_refusal = refusal_lookup(context)
    withheld: dict[ObjectEntry, str] = {}
    entries: list[ObjectEntry] = []

    for entry in objects.entries:
        refusal = find_refusal(entry.selector)
        if refusal and _would_start_empty(api, entry, context.plan.pending):
            _log.info("not trying %s again: it has missed the step that loads its data", entry)
            withheld[entry] = refusal
        elif refusal or entry.phase.is_limit:
            entries.append(entry)

    entries += [entry for entry in objects.entries if (entry.kind.group, entry.kind.kind) in APPLIED_AFTER_LOAD]
    if not entries:
        return withheld

    outcome = try_apply(api, replace(objects, entries=entries), admission_filter(context), in_use=True)
    return {**withheld, **outcome.refused}


def _would_start_empty(api: KubeApi, entry: ObjectEntry, pending: PendingData) -> bool:
    """Return whether a refused claim or workload is still missing, although an earlier step had to load its data."""
    name = Ref(entry.namespace, entry.name)
    is_claim = entry.kind.kind == "PersistentVolumeClaim" and name in pending.claims
    is_workload = can_be_operator(entry.kind) and name in pending.workloads
    return (is_claim or is_workload) and get_if_exists(api, entry.path) is None


def _comparison_filter(context: RestoreContext) -> Transform:
    """Return the transform that gives each object's expected state at the end of a rebuild.

    It excludes the CloudNativePG Clusters that were not recreated, and bare pods that were lost with their node.
    """
    admit = admission_filter(context)
    recreated = recreated_clusters(context)

    def expected_cluster(cluster: Object) -> Object | None:
        if Ref(fields.namespace(cluster), fields.name(cluster)) not in recreated:
            return None

        admitted = admit(cluster)
        if admitted is None:
            return None

        restored, _warnings = restored_cluster(admitted, context.restore_id)
        return restored

    def expected_state(obj: Object) -> Object | None:
        if obj.get("kind") == CLUSTERS.kind and fields.api_group(obj) == _CNPG_GROUP:
            return expected_cluster(obj)
        if obj.get("kind") == "Pod" and context.plan.mode is RestoreMode.ETCD:
            return None
        return admit(obj)

    return expected_state


def _dependents(context: RestoreContext, *, cnpg_owned: bool) -> list[owners.Dependent]:
    dependents = context.shared(BackedUpObjects).load().dependents()
    return [dependent for dependent in dependents if dependent.has_owner(CLUSTERS) == cnpg_owned]


def by_selector(refused: Mapping[ObjectEntry, str]) -> dict[str, str]:
    """Return refusals in the form of ``AppliedObjects.refused``. No reason is empty, which would mean no refusal."""
    return {entry.selector: reason or "no reason given" for entry, reason in refused.items()}


def without_databases(admit: Transform) -> Transform:
    """Return a transform that leaves CloudNativePG's objects to later steps."""

    def transform(obj: Object) -> Object | None:
        group_kind = (fields.api_group(obj), fields.text(obj, "kind"))
        if is_cnpg_cluster_or_pooler(obj) or group_kind in APPLIED_AFTER_LOAD:
            return None
        return admit(obj)

    return transform


def try_apply(
    api: KubeApi,
    objects: SpooledObjects,
    transform: Transform,
    *,
    in_use: bool,
    defer_limits: bool = False,
    exact: bool = False,
    after_services: Callable[[], None] = lambda: None,
) -> ApplyOutcome:
    """Call ``apply``, which explains the options, but return the refused objects instead of raising an error.

    Raises:
        KubeUnreachable: the API server stayed unreachable.
        KubeRefused: the live objects cannot be read.
    """
    try:
        summary = apply(
            api,
            objects,
            transform,
            in_use=in_use,
            defer_limits=defer_limits,
            exact=exact,
            after_services=after_services,
        )
    except ObjectsRefused as error:
        return ApplyOutcome(error.summary, error.refused)

    return ApplyOutcome(summary, refused={})


def _restore_owners(api: KubeApi, dependents: Sequence[owners.Dependent], call: StepCall) -> None:
    if unresolved := owners.restore_owner_references(api, dependents, seconds=_OWNERS_SECONDS):
        call.warn(
            f"owner references not restored: {join_truncated(unresolved, _MAX_LISTED)}; "
            "operators may ignore these objects until you add the owner to their metadata.ownerReferences"
        )


def _claim_cluster(api: KubeApi, restore_id: str) -> None:
    """Record the restore id in the cluster, or raise ``TargetNotEmpty`` if another restore owns it."""
    owner = query_restore_id(api)
    if owner not in {"", restore_id}:
        raise TargetNotEmpty(f"the cluster belongs to restore {owner}, not to {restore_id}", "use clean machines")

    api.apply(RESTORE_RECORD_PATH, build_restore_record(restore_id), dry_run=False)


def is_cnpg_cluster_or_pooler(obj: Object) -> bool:
    """Return whether the object is a CloudNativePG Cluster or Pooler, which a later step creates."""
    group = fields.api_group(obj)
    return group == _CNPG_GROUP and obj.get("kind") in {CLUSTERS.kind, POOLERS.kind}


def reapply_patches(api: KubeApi, patches: Iterable[ObjectPatch | ChartPatch]) -> list[str]:
    """Apply the declared patches to a restored cluster and return the patched objects. Idempotent.

    Field ownership is forced, because only drkit and k3s have set fields in a new cluster.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch.
        RestoreFailed: the API server rejects a patch, or the object does not exist.
    """
    results = apply_declared_patches(api, patches, take_over=True)

    if failures := select_drifted(results):
        first = failures[0]
        raise RestoreFailed(f"patches[{first.number}]: {first.subject}: {first.reason}")

    return [result.subject for result in results]


def try_patches(api: KubeApi, patches: Iterable[ObjectPatch | ChartPatch]) -> list[str]:
    """Apply patches that must not stop a restore, and return the failures.

    A patch can fail because the recovery point is older than the object that it changes.
    """
    failures = []
    for patch in patches:
        try:
            results = apply_declared_patches(api, [patch], take_over=True)
        except InvalidPatch as error:
            failures.append(error.reason)
        else:
            failures += [f"{result.subject}: {result.reason}" for result in select_drifted(results)]

    return failures
