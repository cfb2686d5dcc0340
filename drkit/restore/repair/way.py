"""The repair as a way back: what it looks at, which backups it reads, and which steps it hands to the planner."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

from drkit.cluster.kube.api import KubeApi
from drkit.common.errors import DrkitError, NoSuchPoint, PreflightFailed, SourceFailed
from drkit.config.model import Config
from drkit.config.sections import LIVE_TARGET
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.planner import build_plan
from drkit.restore.engine.previous_runs import read_previous
from drkit.restore.engine.request_checks import get_target
from drkit.restore.engine.select_sources import Selection, SourceSelector
from drkit.restore.engine.way import Way
from drkit.restore.rebuild.node_setups import DATASTORE
from drkit.restore.repair.examine import ClusterState, diagnose, examine_cluster, find_stranded
from drkit.restore.repair.failing_server import require_replaceable_datastore, require_undamaged_datastore
from drkit.restore.repair.lost_data import (
    StorageObjects,
    find_lost_data,
    newer_databases,
    pinned_directories,
    read_storage,
)
from drkit.restore.repair.node_steps import RestartMachines
from drkit.restore.repair.plan import plan_repair
from drkit.restore.workloads.node_data import backed_up_directories
from drkit.sources.interfaces.source_discovery import discover_all
from drkit.sources.inventory import storage as inventory_storage
from drkit.sources.inventory.host_paths import find_host_data
from drkit.sources.inventory.volumes import list_directories
from drkit.sources.k3s.details import DatastoreDetails
from drkit.sources.kinds import discover_kind
from drkit.sources.objects.restore.backed_up_objects import read_objects
from drkit.sources.volumes.kind import Volumes
from drkit.sources.volumes.source import ClaimSource
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.policies import Operation
from drkit.steps.repair import REPAIR_JOURNALS, Damage, DataDirectory, ExaminedNode, NodeAccess, Repair
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.survey import Survey
from drkit.target.infrastructure import Infrastructure
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.points.model import SourceArchives
from drkit.vault.points.selection import SelectedSource

_CLUSTER_KINDS = ("topology", "server-files", "datastore")
_DATA_KINDS = ("volumes", "command", "database")
_RESTART_COUNTS_FOR = timedelta(hours=6)
"""How long a machine that has stayed silent after a restart gets no further one."""


class NothingToRepair(DrkitError):
    """All nodes are ready."""


class RepairWay(Way):
    """The repair of the cluster as it is now. Each plan needs a new instance.

    Attributes:
        nodes: all nodes, once ``look`` has examined them.
    """

    operation = Operation.REPAIR

    def __init__(self) -> None:
        self.nodes: tuple[ExaminedNode, ...] = ()
        self._newest: dict[str, SelectedSource] = {}

    def look(self, backups: Backups, request: RestoreRequest, survey: Survey) -> tuple[RestoreRequest, Survey]:
        """Choose the repair that loses least: start k3s, restart a machine, copy from it, or use the backup.

        Raises:
            NothingToRepair, ClusterIsLost: all nodes are ready, or none is left.
            PreflightFailed: replacing nodes would not help.
        """
        self._newest = _choose(backups, request, (*_CLUSTER_KINDS, MANIFESTS_SOURCE), with_removed=True)
        sources = backups.archives(self._newest.values())

        with ExitStack() as stack:
            with backups.reporter.task("looking at the nodes"):
                examined = examine_cluster(backups.config, backups.topology(sources), stack)
            self.nodes = examined.nodes

            repair = self._find_restartable(backups, request) or _diagnose(backups.config, request, examined, sources)
            if repair.damage not in {Damage.STOPPED, Damage.SILENT}:
                repair = self._with_data(backups, request, repair, examined.api)

        return _with_target(backups.config, request, repair), survey.replace(repair=repair)

    def select(self, selector: SourceSelector) -> Selection:  # noqa: ARG002 - the loss has decided
        used = [choice for choice in self._newest.values() if choice.source.kind in _CLUSTER_KINDS]

        return Selection(mode=RestoreMode.PARTIAL, requested=(), available=used, warnings=())

    def plan_before_sources(self, draft: PlanDraft) -> None:
        plan_repair(draft)

    def _find_restartable(self, backups: Backups, request: RestoreRequest) -> Repair | None:
        """Return the restart of the silent machines that the provider has, unless that has been tried."""
        tried = _silent_after_restart(backups.config)
        silent = [node for node in self.nodes if node.is_lost and node.access is NodeAccess.NONE]
        untried = [node for node in silent if node.name not in tried]
        others = [node for node in self.nodes if not node.is_lost]

        repair = Repair(damage=Damage.SILENT, nodes=(*others, *untried))
        request = _with_target(backups.config, request, repair)
        has_decided = request.nodes or request.old_is_dead or request.roll_back_datastore
        if has_decided or not (untried and get_target(backups.config, request.target).creates_machines):
            return None

        with ExitStack() as stack:
            plan = build_plan(backups, request, Survey(repair=repair), self)
            infrastructure = backups.context(plan, stack, restore_id="plan").shared(Infrastructure)
            statuses = infrastructure.provider.old_machine_statuses(infrastructure.desired)

        # If no node answers, the fault may be on this side, and a reset would interrupt a healthy cluster.
        restartable = {status.name for status in statuses if status.exists and (status.off or others)}
        chosen = [node for node in untried if node.name in restartable]
        return repair.replace(nodes=(*others, *chosen)) if chosen else None

    def _with_data(self, backups: Backups, request: RestoreRequest, repair: Repair, api: KubeApi | None) -> Repair:
        """Add where the nodes have data, and how that of the lost ones comes back."""
        if repair.damage is Damage.DATASTORE and DATASTORE not in self._newest:
            raise NoSuchPoint("the datastore has no backup", "rebuild from the objects: drkit restore --to new-cluster")

        # Later backups know little of the lost nodes, and may take their data for removed.
        before_loss = request.replace(at=_end_of_complete_backups(backups, self._newest, repair.lost))
        newest_data = _choose(backups, request, _DATA_KINDS, with_removed=False)
        self._newest |= newest_data | _choose(backups, before_loss, ("topology", *_DATA_KINDS), with_removed=False)
        mounted = _mounted_host_paths(api, repair.lost) if api else []
        self._newest = _still_mounted(backups, request, mounted) | self._newest
        sources = backups.archives(self._newest.values())

        has_live_objects = repair.damage is not Damage.DATASTORE or repair.copies_datastore
        storage = read_storage(api) if api and has_live_objects else _read_backed_up_storage(backups, sources)

        # Of two places for one volume, the later one counts.
        directories = [*backed_up_directories(sources.values()), *pinned_directories(storage, repair.nodes)]
        if api and repair.lost:
            directories += [*mounted, *_live_host_paths(backups.config, repair.lost)]
        directories = list({directory.claim: directory for directory in directories}.values())

        data = find_lost_data(storage, sources.values(), repair.lost, directories)
        lost_names = {item.source for item in data.sources}

        described = []
        for item in data.sources:
            point = newest_data.get(item.source, self._newest[item.source]).point
            databases = newer_databases(item, lost_names, backups.descriptor(point).applications)
            described.append(item.replace(point=point.id, newer_databases=databases))

        return repair.replace(
            data=data.replace(sources=tuple(described)),
            directories=tuple(directories),
            stranded=find_stranded(api, repair.lost) if api and has_live_objects else (),
        )


def _diagnose(config: Config, request: RestoreRequest, examined: ClusterState, sources: SourceArchives) -> Repair:
    datastore = DatastoreDetails.of(sources[DATASTORE]).datastore if DATASTORE in sources else None
    rolls_back = request.roll_back_datastore

    repair = diagnose(examined, request.nodes, datastore, rolls_back=rolls_back)
    if repair is None:
        raise NothingToRepair("all nodes are ready")

    if kept := repair.kept_server:
        require_replaceable_datastore(config.cluster, kept, examined.api_error, rolls_back=rolls_back)
    if repair.damage is Damage.QUORUM and repair.server:
        require_undamaged_datastore(config.cluster, repair.server)

    return repair


def _with_target(config: Config, request: RestoreRequest, repair: Repair) -> RestoreRequest:
    """Add the target whose provider fences the lost nodes and supplies their replacements."""
    if not repair.lost:
        return request.replace(target=LIVE_TARGET)

    # A machine that the provider has powered off can hand on its name, and with it its addresses and pinned workloads.
    target = request.target or next(iter(config.rebuild_targets), LIVE_TARGET)
    return request.replace(target=target, replace_servers=get_target(config, target).creates_machines)


def _silent_after_restart(config: Config) -> set[str]:
    since = datetime.now(UTC) - _RESTART_COUNTS_FOR
    recent = [run for run in read_previous(config, REPAIR_JOURNALS) if run.last_active and run.last_active > since]

    return {name for run in recent for name in run.results.get(RestartMachines.action, {}).get("silent", ())}


def _choose(
    backups: Backups, request: RestoreRequest, kinds: Collection[str], *, with_removed: bool
) -> dict[str, SelectedSource]:
    chosen = backups.select(request, (), with_removed=with_removed).chosen

    return {choice.source.name: choice for choice in chosen if choice.source.kind in kinds}


def _end_of_complete_backups(
    backups: Backups, newest: dict[str, SelectedSource], lost: Sequence[ExaminedNode]
) -> datetime | None:
    """Return a time just before the first backup that has not reached a lost node; None if all have."""
    reached = [choice.point.created for node in lost if (choice := newest.get(f"server-files/{node.name}"))]
    later = [point.created for point in backups.catalog.points if reached and point.created > min(reached)]

    return min(later) - timedelta(seconds=1) if later else None


def _read_backed_up_storage(backups: Backups, sources: SourceArchives) -> StorageObjects:
    objects = list(read_objects(backups.vaults, sources[MANIFESTS_SOURCE], backups.warnings.append))

    return StorageObjects(
        claims=[obj for kind, obj in objects if kind.kind == "PersistentVolumeClaim"],
        volumes=[obj for kind, obj in objects if kind.kind == "PersistentVolume"],
    )


def _live_host_paths(config: Config, lost: Sequence[ExaminedNode]) -> Iterator[DataDirectory]:
    """Yield each ``hostPath`` that pods use on the lost nodes, also one that is newer than the backup, or skipped."""
    try:
        sources = discover_kind(Volumes(), discover_all(config))
    except SourceFailed as error:  # an operator's webhook may have been lost with the node
        if any(node.is_readable for node in lost):
            raise PreflightFailed(f"cannot find all volumes to copy: {error.message}", error.hint) from error
        return

    names = {node.name for node in lost}
    for source in sources:
        if isinstance(source, ClaimSource) and source.host and source.host.node in names:
            yield DataDirectory(node=source.host.node, claim=source.claim, path=source.host.path)


def _mounted_host_paths(api: KubeApi, lost: Sequence[ExaminedNode]) -> list[DataDirectory]:
    """Return each ``hostPath`` that the objects expect on a reinstalled node. Its disk no longer shows them."""
    blank = {node.name for node in lost if node.access is NodeAccess.BLANK}
    if not blank:
        return []

    storage = inventory_storage.read_storage(api)
    host_data = find_host_data(storage, {})

    return [
        DataDirectory(node=node, claim=claim, path=path)
        for claim, node, path in list_directories(storage, host_data)
        if node in blank and claim not in storage.claims
    ]


def _still_mounted(
    backups: Backups, request: RestoreRequest, mounted: Sequence[DataDirectory]
) -> dict[str, SelectedSource]:
    """Return the last backup of each directory. A later one may have found the empty disk, and taken it for removed."""
    names = {f"volumes/{directory.claim}" for directory in mounted}
    chosen = _choose(backups, request, ("volumes",), with_removed=True) if names else {}

    return {name: choice for name, choice in chosen.items() if name in names}
