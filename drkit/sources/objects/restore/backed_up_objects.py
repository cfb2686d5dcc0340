"""The objects that a restore applies: those of the backup, selected, renamed and adapted to the target.

The steps get them from ``BackedUpObjects``, which follows ``--only`` and ``--namespace OLD=NEW``. They pass each object
through ``admission_filter`` before they apply or compare it. That filter is unrelated to admission in Kubernetes.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.resources import CLUSTERS, TypedObject
from drkit.common.values import Ref
from drkit.sources.objects import partial_manifests, read_export
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.restore.adapt_to_refill import select_for_refill
from drkit.sources.objects.restore.adapt_volumes import move_static_volume, without_volumes
from drkit.sources.objects.restore.apply import Transform
from drkit.sources.objects.restore.chart_versions import ChartVersions
from drkit.sources.objects.restore.create_paused import pause_recreated
from drkit.sources.objects.restore.delay_start import IsolatedClone
from drkit.sources.objects.restore.isolation import RehearsalFilter, find_backup_secrets
from drkit.sources.objects.restore.namespace_clone import CloneFilter
from drkit.sources.objects.restore.rename_namespaces import find_mentions, rename_in_objects
from drkit.sources.objects.restore.selection import SpooledObjects, parse_selector, select_objects, spool_objects
from drkit.sources.objects.restore.storage_moves import storage_moves
from drkit.steps.base import RestoreContext
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.target.admin_api import AdminApi
from drkit.target.live_objects import MANIFESTS_SOURCE, MissingFromBackup
from drkit.target.machines import TargetMachines
from drkit.target.readdressing import ReaddressingStep
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry

_BLOCK_BYTES = 256 * 1024
_DRKIT_WORKLOAD_KINDS = frozenset({"CronJob", "Job", "Deployment"})
"""The kinds that run drkit inside a cluster."""

_log = logging.getLogger(__name__)


def object_selectors(request: RestoreRequest) -> list[str]:
    """Return the values of ``--only`` that select a subset of the objects: ``manifests/NAMESPACE[/KIND[/NAME]]``."""
    return [selector for selector in request.only if selector.startswith(f"{MANIFESTS_SOURCE}/")]


def selects_object(request: RestoreRequest, kind: Resource, name: Ref) -> bool:
    """Return whether ``--only`` has an object, by its name or with its namespace."""
    obj = {"metadata": {"namespace": name.namespace, "name": name.name}}
    return any(parse_selector(selector).matches(kind, obj) for selector in object_selectors(request))


def selected_namespaces(request: RestoreRequest) -> list[str]:
    """Return the original namespaces of the individually selected objects, sorted.

    The result has ``-`` if cluster-scoped objects are selected.
    """
    namespaces = set()
    for selector in object_selectors(request):
        _source, namespace, *_ = selector.split("/")
        namespaces.add(namespace)

    return sorted(namespaces)


def entire_namespaces(request: RestoreRequest) -> list[str]:
    """Return the original names of the namespaces that are selected with all their objects, sorted."""
    if request.policies.follows_git:
        return []

    selectors = map(parse_selector, object_selectors(request))
    return sorted({selector.entire_namespace for selector in selectors} - {""})


def read_objects(
    vaults: Mapping[str, Vault], source: SourceEntry, warn: Callable[[str], None]
) -> Iterator[TypedObject]:
    """Yield the raw objects of an export, and those that older exports add to a partial one."""
    with open_checked(vaults[source.vault], source) as reader:
        yield from read_export.read_raw_objects(reader.read, ExportDetails.of(source))
        # The reader verifies the checksum only at the end of the archive.
        while reader.read(_BLOCK_BYTES):
            pass

    yield from partial_manifests.earlier_objects(vaults, source, warn)


class BackedUpObjects:
    """The backed-up Kubernetes objects, read from the vault on first use. Thread-safe.

    All steps of an *attempt*, which is a restore or one ``--resume`` of it, use ``context.shared(BackedUpObjects)``.
    """

    def __init__(self, context: RestoreContext) -> None:
        self._vaults = context.vaults
        self._sources = context.sources
        self._stack = context.stack
        self._refill = context.survey.refill
        self._admin_api = context.shared(AdminApi) if self._refill else None
        self._selectors = tuple(map(parse_selector, object_selectors(context.request)))
        self.namespaces: Mapping[str, str] = dict(context.request.namespaces)
        """A map from old to new namespace names."""
        self._is_clone = bool(self.namespaces) and not context.plan.mode.is_rebuild
        self.clone_filter = CloneFilter(self.namespaces)
        """Knows what a clone beside its original does not get. Valid after ``load``."""
        self.chart_versions = ChartVersions()
        """Valid after ``load``."""

        self._lock = threading.Lock()
        self._loaded: SpooledObjects | None = None
        self._loaded_archive = ""
        self._rehearsal_filter: RehearsalFilter | None = None
        self.warnings: list[str] = []
        """Names the kinds that come from older exports. Valid after ``load``."""

    @property
    def source(self) -> SourceEntry:
        return self._sources[MANIFESTS_SOURCE]

    def load(self) -> SpooledObjects:
        """Return the selected objects, with namespaces renamed. They are valid until the attempt ends.

        Raises:
            VerificationFailed: the archive does not match its checksum.
            NoSuchPoint: a requested object is not in the backup.
            RestoreFailed: there is not enough temporary space.
        """
        with self._lock:
            if self._loaded is None or self._loaded_archive != self.source.archive:  # a move takes later exports
                spooled = spool_objects(self._read_selected(), renamed=self.namespaces.values())
                self._loaded = self._stack.enter_context(spooled)
                self._loaded_archive = self.source.archive
            return self._loaded

    def of_kinds(self, *kinds: Resource) -> list[Object]:
        """Return the restorable objects of these kinds, in whichever API version the backup has them."""
        loaded = self.load()
        resources = {(kind.group, kind.plural) for kind in kinds}
        return [loaded.load(entry) for entry in loaded.entries if (entry.kind.group, entry.kind.plural) in resources]

    def find_cnpg_cluster(self, cluster: Ref) -> Object:
        """Return a backed-up CloudNativePG Cluster. If its namespace is renamed, pass the new name.

        Raises:
            MissingFromBackup: the selected objects do not include it.
        """
        for obj in self.of_kinds(CLUSTERS):
            if fields.namespaced_name(obj) == cluster:
                return obj

        raise MissingFromBackup(
            f"the manifests have no Cluster {cluster}, so it cannot be recreated",
            "choose a backup whose manifests include it, or name each of its databases with --give-up",
            selector=f"{MANIFESTS_SOURCE}/{cluster.namespace}/clusters.{CLUSTERS.group}/{cluster.name}",
        )

    def rehearsal_filter(self) -> RehearsalFilter:
        """Return the filter for a rehearsal."""
        with self._lock:
            if self._rehearsal_filter is None:
                renamed = rename_in_objects(self._read_drkit_candidates(), self.namespaces)
                self._rehearsal_filter = RehearsalFilter(find_backup_secrets(obj for _, obj in renamed))

            return self._rehearsal_filter

    def old_namespace_warnings(self) -> list[str]:
        """Return a warning for each object whose text appears to refer to a renamed namespace."""
        if not self.namespaces:
            return []

        loaded = self.load()
        warnings = []
        for entry in loaded.entries:
            if paths := find_mentions(loaded.load(entry), self.namespaces):
                warnings.append(f"{entry} may refer to a namespace by its old name: {', '.join(paths)}")

        return warnings

    def _read_drkit_candidates(self) -> Iterator[TypedObject]:
        """Yield the workloads that may be drkit's. A selection may include their Secrets without them."""
        objects = read_objects(self._vaults, self.source, warn=lambda _: None)
        return ((kind, obj) for kind, obj in objects if obj.get("kind") in _DRKIT_WORKLOAD_KINDS)

    def _read_selected(self) -> Iterator[TypedObject]:
        objects = self.chart_versions.collect(read_objects(self._vaults, self.source, self.warnings.append))
        if self._refill and self._admin_api:
            return select_for_refill(objects, self._refill, self._admin_api.reader())

        if self._selectors:
            objects = self._select(objects)
        if self._is_clone:
            backup_secrets = find_backup_secrets(obj for _, obj in self._read_drkit_candidates())
            self.clone_filter = CloneFilter(self.namespaces, backup_secrets)
            objects = self.clone_filter(objects)
        if self.namespaces:
            objects = rename_in_objects(objects, self.namespaces)

        return objects

    def _select(self, objects: Iterator[TypedObject]) -> Iterator[TypedObject]:
        requested_names = {selector.name for selector in self._selectors}

        for kind, obj in select_objects(objects, self._selectors):
            # A provisioned volume may have been deleted since, or be in use elsewhere, so the user has to name it.
            is_provisioned_volume = not kind.namespaced and bool(restorable.provisioner(obj))
            if is_provisioned_volume and fields.name(obj) not in requested_names:
                _log.info("skipping volume %s: a provisioned volume is restored only by name", fields.name(obj))
                continue

            yield kind, obj


def admission_filter(context: RestoreContext) -> Transform:
    """Return the transform that adapts a backed-up object to the target, or excludes it by returning None.

    It moves the pod network's settings and the storage to the new nodes. A rehearsal then isolates the object from
    the live cluster, whereas a real restore leaves out the volumes that it replaces. In a running cluster, the objects
    with which Flux and Argo CD deploy are created paused.
    """
    moves = storage_moves(context)
    adapt_to_target = _target_filter(context)

    def admit(obj: Object) -> Object | None:
        # A restored datastore has the finished Jobs too, so Helm does not run again.
        if context.plan.mode is RestoreMode.MANIFESTS:
            obj = context.shared(BackedUpObjects).chart_versions.pin(obj)

        moved = moves.adapt(obj)
        return None if moved is None else adapt_to_target(moved)

    return admit


def _target_filter(context: RestoreContext) -> Transform:
    successors = context.shared(TargetMachines).successors()  # the name of each new node, by the old one

    def move_to_new_nodes(obj: Object) -> Object:
        if context.plan.mode.is_rebuild and successors:
            obj = ReaddressingStep.of(context).move_pod_network(context, obj)
        return move_static_volume(obj, successors=successors)

    if context.policies.isolates_workloads:
        isolate = context.shared(BackedUpObjects).rehearsal_filter()
        return lambda obj: isolate(move_to_new_nodes(obj))

    def admit(obj: Object) -> Object | None:
        adapted = pause_recreated(move_to_new_nodes(obj), context)
        for isolated in context.results_of(IsolatedClone):
            adapted = isolated.delay_start(adapted)

        return without_volumes(adapted, context.plan.pending.replaced_volumes)

    return admit
