"""The plan actions for Kubernetes objects: apply, recreate CloudNativePG clusters, patch and verify."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.declared_patches import apply_declared_patches, select_drifted
from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import KubeApi, Object, Resource, get_if_exists, list_items
from drkit.common.clock import parse_timestamp
from drkit.common.config.patch_section import ChartPatch, ObjectPatch
from drkit.common.errors import PreflightFailed, RestoreFailed, TargetNotEmpty
from drkit.common.text_format import join_truncated
from drkit.common.waiting import poll
from drkit.providers import naming
from drkit.restore.blocked_data import REFUSED_OBJECTS, create_or_omit_cluster, refusal_lookup
from drkit.restore.context import RestoreContext, database_hosts, parse_cluster_name, planned_databases
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import ETCD, MANIFESTS
from drkit.restore.request import RestoreRequest
from drkit.restore.restore_report import DIFFERING_OBJECTS
from drkit.sources.k3s.restore import cluster_api, stale_objects
from drkit.sources.k3s.restore.cluster_api import AdminApi
from drkit.sources.k3s.restore.node_steps import NODE_READY_SECONDS
from drkit.sources.k3s.restore.server_access import TargetMachines, node_successors
from drkit.sources.objects import partial_manifests, read_export
from drkit.sources.objects.apply_order import ApplyPhase, TypedObject, can_be_operator
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.restore import owners, readiness
from drkit.sources.objects.restore.apply import ApplySummary, ObjectsRefused, Transform, apply
from drkit.sources.objects.restore.isolation import (
    RehearsalFilter,
    create_namespaces,
    find_backup_secrets,
    find_mentions,
    namespace_labels,
    rename_in_objects,
)
from drkit.sources.objects.restore.object_selection import (
    MANIFESTS_SOURCE,
    ObjectEntry,
    SpooledObjects,
    parse_selector,
    select_objects,
    spool_objects,
)
from drkit.sources.objects.restore.object_verification import (
    ObjectVerification,
    find_missing,
    report_applied,
    report_comparison,
    report_unreadable,
    verify_objects,
)
from drkit.sources.objects.restore.suspend_workloads import (
    ObjectIdentity,
    find_database_clients,
    find_database_references,
    find_volume_users,
    object_identity,
    select_workloads,
    suspend,
)
from drkit.sources.postgres.restore.cnpg_clone import create_or_clone
from drkit.sources.postgres.restore.cnpg_spec import APPLIED_AFTER_LOAD, build_replacement
from drkit.sources.volumes.volume_claims import Claim
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import DumpDetails, PendingDataDetails, PostgresDetails
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

_COMPLETE_SECONDS = 60.0
"""How long operators and k3s may take to recreate the objects that they manage."""
_OPERATORS_SECONDS = 120.0
"""How long operators may take to become ready after the databases are restored."""
_OWNERS_SECONDS = 20.0
"""How long a running operator may take to generate an object that owns a restored one."""
_POLL_SECONDS = 2.0
_MAX_LISTED = 20

_CNPG_GROUP = "postgresql.cnpg.io"
_BLOCK_BYTES = 256 * 1024


class BackedUpObjects:
    """The backed-up Kubernetes objects, read from the vault on first use. Thread-safe.

    Args:
        request: selects the objects and renames their namespaces.
        stack: releases the objects' temporary storage.
    """

    def __init__(
        self,
        vaults: Mapping[str, Vault],
        sources: Mapping[str, SourceEntry],
        request: RestoreRequest,
        stack: ExitStack,
    ) -> None:
        self._vaults, self._sources, self._stack = vaults, sources, stack
        self._selectors = tuple(parse_selector(f"{MANIFESTS_SOURCE}/{selector}") for selector in request.objects)
        self.namespaces: Mapping[str, str] = dict(request.namespaces)
        """A map from old to new namespace names."""
        self._lock = threading.Lock()
        self._loaded: SpooledObjects | None = None
        self._rehearsal_filter: RehearsalFilter | None = None
        self.warnings: list[str] = []
        """Names the kinds that come from older exports. Valid after ``load``."""

    @property
    def source(self) -> SourceEntry:
        return self._sources[MANIFESTS_SOURCE]

    def load(self) -> SpooledObjects:
        """Return the selected objects, with namespaces renamed.

        Raises:
            VerificationFailed: the archive does not match its checksum.
            NoSuchPoint: a requested object is not in the backup.
            RestoreFailed: there is not enough temporary space.
        """
        with self._lock:
            if self._loaded is None:
                self._loaded = self._stack.enter_context(
                    spool_objects(self._read_selected(), renamed=self.namespaces.values())
                )
            return self._loaded

    def _read_all(self) -> Iterator[TypedObject]:
        source = self.source
        with open_checked(self._vaults[source.vault], source) as reader:
            yield from read_export.read_raw_objects(reader.read, ExportDetails.of(source))
            while reader.read(_BLOCK_BYTES):
                pass
        yield from partial_manifests.earlier_objects(self._vaults, source, self.warnings.append)

    def _read_selected(self) -> Iterator[TypedObject]:
        objects = self._read_all()
        if self._selectors:
            # A provisioned volume may have been deleted since, or be in use elsewhere, so the user has to name it.
            named = {selector.name for selector in self._selectors}
            objects = (
                (kind, obj)
                for kind, obj in select_objects(objects, self._selectors)
                if kind.namespaced or not restorable.provisioner(obj) or fields.name(obj) in named
            )
        return rename_in_objects(objects, self.namespaces) if self.namespaces else objects

    def of_kinds(self, *kinds: Resource) -> list[Object]:
        loaded, resources = self.load(), {(kind.group, kind.plural) for kind in kinds}
        return [loaded.load(entry) for entry in loaded.entries if (entry.kind.group, entry.kind.plural) in resources]

    def find_cnpg_cluster(self, cluster: PostgresCluster) -> Object:
        """Return a backed-up CloudNativePG Cluster, or raise ``PreflightFailed``."""
        for obj in self.of_kinds(stale_objects.CLUSTERS):
            if (obj["metadata"].get("namespace"), obj["metadata"]["name"]) == (cluster.namespace, cluster.name):
                return obj
        raise PreflightFailed(
            f"the manifests have no Cluster {cluster}, so it cannot be recreated",
            "choose a recovery point whose manifests include it, or exclude its databases",
        )

    def workloads_to_suspend(self, hosts: Sequence[str], claims: Collection[Claim]) -> frozenset[ObjectIdentity]:
        """Return the workloads that must not start before the data is restored.

        Args:
            hosts: the host names of external databases.
            claims: the claims whose files will be restored.
        """
        clusters, poolers = self.of_kinds(stale_objects.CLUSTERS), self.of_kinds(stale_objects.POOLERS)
        secrets = self.of_kinds(stale_objects.SECRETS)
        workloads = self.of_kinds(*stale_objects.WORKLOADS)
        references = find_database_references(clusters, poolers, secrets, hosts)
        dependents = find_database_clients(workloads, references, self.of_kinds(stale_objects.CONFIG_MAPS), secrets)
        selected = select_workloads(workloads, dependents | find_volume_users(workloads, claims))
        return frozenset(object_identity(workload) for workload in (*selected.workloads, *selected.replica_sets))

    def rehearsal_filter(self, provider_labels: Mapping[str, str]) -> RehearsalFilter:
        """Return the filter for a rehearsal. ``provider_labels`` must be the same on every call.

        The entire archive is scanned, because the selection may include drkit's Secrets without the jobs that use them.
        """
        with self._lock:
            if self._rehearsal_filter is None:
                jobs = (item for item in self._read_all() if item[1].get("kind") in {"CronJob", "Job"})
                self._rehearsal_filter = RehearsalFilter(
                    find_backup_secrets(obj for _, obj in rename_in_objects(jobs, self.namespaces)),
                    in_live_cluster=bool(self.namespaces),
                    provider_labels=tuple(provider_labels.items()),
                )
            return self._rehearsal_filter

    def old_namespace_warnings(self) -> list[str]:
        """Return a warning for each object whose text appears to refer to a renamed namespace."""
        if not self.namespaces:
            return []
        loaded = self.load()
        return [
            f"{entry} may refer to a namespace by its old name: {', '.join(paths)}"
            for entry in loaded.entries
            if (paths := find_mentions(loaded.load(entry), self.namespaces))
        ]


class ObjectSteps:
    """The actions that apply and verify the backed-up objects."""

    def __init__(
        self, context: RestoreContext, machines: TargetMachines, backup: BackedUpObjects, admin_api: AdminApi
    ) -> None:
        self._context, self._machines, self._backup, self._admin_api = context, machines, backup, admin_api
        self._fresh = context.plan.mode == MANIFESTS

    def actions(self) -> dict[str, StepAction]:
        """Return the actions by name."""
        return {
            cluster_plan.APPLY: StepAction(self._apply),
            cluster_plan.POSTGRES: StepAction(self._create_postgres, blocks_only_dependents=True),
            cluster_plan.OWNERS: StepAction(self._attach_owners),
            cluster_plan.PATCHES: StepAction(self._patch),
            cluster_plan.OBJECTS: StepAction(self._verify),
        }

    def _apply(self, call: StepCall) -> dict[str, Any]:
        api, details = self._admin_api.api(call), call.step.details_as(PendingDataDetails)
        expires = self._context.plan.request.expires
        admit = self._admission_filter(call)
        transform: Transform = admit
        if self._fresh:
            _claim_cluster(api, call.restore)
            suspended = self._backup.workloads_to_suspend(
                (*database_hosts(self._context), *details.services), details.claims
            )
            transform = SuspendTransform(suspended, admit)
        elif expires:
            labels = namespace_labels(call.restore, parse_timestamp(expires))
            create_namespaces(api, self._backup.namespaces.values(), labels)
            transform = NamespaceLabelTransform(labels, admit)
        for message in self._backup.old_namespace_warnings()[:_MAX_LISTED]:
            call.warn(message)
        objects = self._backup.load()
        result, refused = _try_apply(api, objects, transform, in_use=not self._fresh, defer_limits=self._fresh)
        for message in self._backup.warnings:
            call.warn(message)
        report_applied(call, objects, result)
        counts = {"applied": result.applied, "equal": result.equal, "excluded": result.excluded}
        if self._fresh:
            report_unreadable(call, self._backup.source)
        else:  # a partial restore has no verification step
            # Owners have had no time to generate their objects.
            comparison = verify_objects(api, replace(objects, skipped=()), transform)
            report_comparison(call, self._context, objects, comparison, refused)
            counts[DIFFERING_OBJECTS] = comparison.differing
        return {**counts, "cluster_managed": len(result.skipped), **_record_refusals(refused)}

    def _apply_remaining(self, api: KubeApi, call: StepCall) -> Mapping[ObjectEntry, str]:
        """Apply the deferred objects, and retry refused objects now that operators and aggregated APIs run."""
        objects, refusal = self._backup.load(), refusal_lookup(call)
        refused = {entry: reason for entry in objects.entries if (reason := refusal(entry.selector))}
        withheld = {entry: reason for entry, reason in refused.items() if self._would_start_empty(api, entry)}
        entries = [
            entry for entry in objects.entries if entry.phase.is_limit or (entry in refused and entry not in withheld)
        ]
        entries += [entry for entry in objects.entries if (entry.kind.group, entry.kind.kind) in APPLIED_AFTER_LOAD]
        if not entries:
            return withheld
        _, failed = _try_apply(api, replace(objects, entries=entries), self._admission_filter(call), in_use=True)
        return {**withheld, **failed}

    def _would_start_empty(self, api: KubeApi, entry: ObjectEntry) -> bool:
        """Return whether a refused claim or workload has missed the step that loads its data."""
        plan, names = self._context.plan, set[str]()
        if entry.kind.kind == "PersistentVolumeClaim":
            names = {name for step in plan.details_of(cluster_plan.APPLY, PendingDataDetails) for name in step.volumes}
        elif can_be_operator(entry.kind):
            names = {dump.workload for dump in plan.details_of(cluster_plan.LOAD_DUMP, DumpDetails)}
        return f"{entry.namespace}/{entry.name}" in names and get_if_exists(api, entry.path) is None

    def _admission_filter(self, call: StepCall) -> Transform:
        """Return the rehearsal filter, or for a real restore the filter that leaves out replaced volumes."""
        move = partial(stale_objects.move_static_volume, successors=node_successors(self._machines, call))
        if expires := self._context.plan.request.expires:
            isolate = self._backup.rehearsal_filter(naming.mark_created(call.restore, expires=expires))
            return lambda obj: isolate(move(obj))
        applied = self._context.plan.details_of(cluster_plan.APPLY, PendingDataDetails)
        cleaned = self._context.plan.details_of(cluster_plan.REMOVE_STALE_OBJECTS, PendingDataDetails)
        replaced = {name for details in (*applied, *cleaned) for name in details.replaced_volumes}
        return lambda obj: stale_objects.without_volumes(move(obj), replaced)

    def _create_postgres(self, call: StepCall) -> dict[str, Any]:
        api, postgres = self._admin_api.api(call), parse_cluster_name(call.step.details_as(PostgresDetails).cluster)
        create = partial(create_or_clone, api, self._context, call, postgres)
        if not self._fresh:
            return create_or_omit_cluster(self._context, call, postgres, create)
        secrets = [
            secret
            for secret in self._backup.of_kinds(stale_objects.SECRETS)
            if secret["metadata"]["namespace"] == postgres.namespace
        ]
        original = self._admission_filter(call)(self._backup.find_cnpg_cluster(postgres)) or {}
        replacement = build_replacement(original, secrets, planned_databases(self._context, postgres), call.restore)
        for warning in replacement.warnings:
            call.warn(f"{postgres}: {warning}")
        created = create_or_omit_cluster(self._context, call, postgres, partial(create, replacement))
        return {**created, **_record_refusals(self._create_poolers(api, postgres))}

    def _create_poolers(self, api: KubeApi, postgres: PostgresCluster) -> Mapping[ObjectEntry, str]:
        """Create a Cluster's Poolers, suspended, and return those that were refused."""
        objects = self._backup.load()
        poolers = [
            entry
            for entry in objects.entries
            if (entry.kind.group, entry.kind.kind, entry.namespace) == (_CNPG_GROUP, "Pooler", postgres.namespace)
            and fields.text(objects.load(entry), "spec", "cluster", "name") == postgres.name
        ]
        return _try_apply(api, replace(objects, entries=poolers), suspend, in_use=True)[1] if poolers else {}

    def _dependents(self, *, cnpg_owned: bool) -> list[owners.Dependent]:
        return [
            dependent
            for dependent in self._backup.load().dependents()
            if dependent.has_owner(stale_objects.CLUSTERS) == cnpg_owned
        ]

    def _attach_owners(self, call: StepCall) -> None:
        """Give CloudNativePG's Clusters their Secrets back, now that the databases are loaded.

        As soon as it owns the pooler's Secret, an operator before 1.28 creates ``public.user_search`` in every
        database. Any earlier, that would collide with the same function in the dumps.
        """
        api = self._admin_api.api(call)
        if self._context.plan.mode == ETCD:
            dependents = owners.find_annotated(stale_objects.SECRETS, list_items(api, stale_objects.SECRETS.path))
        elif self._fresh:
            dependents = self._dependents(cnpg_owned=True)
        else:
            dependents = self._backup.load().dependents()  # a partial restore has no later step
        _restore_owners(api, dependents, call)

    def _patch(self, call: StepCall) -> dict[str, Any]:
        return {"patched": reapply_patches(self._admin_api.api(call), self._context.config.patches)}

    def _verify(self, call: StepCall) -> dict[str, Any]:
        """Check that all nodes are ready, report missing objects, and warn about differences.

        An operator that is not ready only causes a warning: the data is restored, and health URLs are checked later.
        """
        api = self._admin_api.api(call)
        names = [self._machines.machine(name, call).name for name in self._machines.planned]
        cluster_api.wait_for_nodes(api, names, NODE_READY_SECONDS)
        operators = self._wait_for_operators(api, call)
        refused = self._apply_remaining(api, call) if self._fresh else {}
        if self._fresh:
            _restore_owners(api, self._dependents(cnpg_owned=False), call)
        objects, admit = self._backup.load(), self._admission_filter(call)
        if not self._fresh:  # kinds from an older export cannot be compared with the snapshot
            kinds = set(read_export.exported_kinds(ExportDetails.of(self._backup.source)).values())
            objects = replace(objects, entries=[entry for entry in objects.entries if entry.kind in kinds])
        comparison = self._compare(api, objects, lambda obj: self._comparable(obj, admit), refused)
        report_comparison(call, self._context, objects, comparison, refused)
        counts = {result.kind: result.found for result in comparison.kinds if result.expected}
        return {
            "equal": comparison.equal and not refused,
            "nodes": names,
            "objects": counts,
            "operators": operators,
            DIFFERING_OBJECTS: comparison.differing,
        }

    def _wait_for_operators(self, api: KubeApi, call: StepCall) -> list[str]:
        """Wait for the restored operators and return the names of those that are ready."""
        objects, admit = self._backup.load(), self._admission_filter(call)
        entries = [
            entry for entry in objects.entries if entry.phase is ApplyPhase.OPERATORS and admit(objects.load(entry))
        ]
        unready = readiness.wait_for_operators(api, entries, _OPERATORS_SECONDS)
        for entry, reason in unready.items():
            call.warn(f"{entry}: {reason}, after {_OPERATORS_SECONDS:.0f} s of waiting")
        return sorted(str(entry) for entry in entries if entry not in unready)

    def _compare(
        self, api: KubeApi, objects: SpooledObjects, transform: Transform, refused: Collection[ObjectEntry]
    ) -> ObjectVerification:
        """Compare until only refused objects are missing, or the time is up."""
        return poll(
            lambda: verify_objects(api, objects, transform),
            until=lambda comparison: all(entry in refused for entry in find_missing(objects, comparison)),
            seconds=_COMPLETE_SECONDS,
            interval=_POLL_SECONDS,
        )

    def _comparable(self, obj: Object, admit: Transform) -> Object | None:
        """Skip CloudNativePG Clusters, which differ by design, and bare pods that were lost with their node."""
        if obj.get("kind") == stale_objects.CLUSTERS.kind and is_cnpg_cluster_or_pooler(obj):
            return None
        return None if obj.get("kind") == "Pod" and not self._fresh else admit(obj)


class SuspendTransform:
    """A transform that suspends the given workloads and defers CloudNativePG's objects."""

    def __init__(self, suspended: frozenset[ObjectIdentity], admit: Transform) -> None:
        self._suspended, self._admit = suspended, admit

    def __call__(self, obj: Object) -> Object | None:
        group_kind = fields.text(obj, "apiVersion").partition("/")[0], fields.text(obj, "kind")
        admitted = None if is_cnpg_cluster_or_pooler(obj) or group_kind in APPLIED_AFTER_LOAD else self._admit(obj)
        if admitted is None:
            return None
        return suspend(admitted) if object_identity(obj) in self._suspended else admitted


class NamespaceLabelTransform:
    """A transform that adds a rehearsal's labels to Namespace objects."""

    def __init__(self, labels: Mapping[str, str], admit: Transform) -> None:
        self._labels, self._admit = labels, admit

    def __call__(self, obj: Object) -> Object | None:
        admitted = self._admit(obj)
        if admitted is None or admitted.get("kind") != "Namespace":
            return admitted
        metadata = admitted["metadata"]
        return {**admitted, "metadata": {**metadata, "labels": {**(metadata.get("labels") or {}), **self._labels}}}


def _try_apply(
    api: KubeApi, objects: SpooledObjects, transform: Transform, *, in_use: bool, defer_limits: bool = False
) -> tuple[ApplySummary, Mapping[ObjectEntry, str]]:
    try:
        return apply(api, objects, transform, in_use=in_use, defer_limits=defer_limits), {}
    except ObjectsRefused as error:
        return error.summary, error.refused


def _record_refusals(refused: Mapping[ObjectEntry, str]) -> dict[str, Any]:
    return {REFUSED_OBJECTS: [[entry.selector, reason or "no reason given"] for entry, reason in refused.items()]}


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
    group = str(obj.get("apiVersion", "")).partition("/")[0]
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
