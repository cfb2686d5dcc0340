"""What the steps of a repair overwrite or abandon, and how each is looked at again. The diagnosis is never trusted."""

import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager

from drkit.backup.create_point import create_point
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.nodes import NodeView
from drkit.common.clock import SystemClock
from drkit.restore.rebuild.node_setups import DATASTORE, NodeSetups
from drkit.restore.rebuild.node_steps import RestoreDatastore
from drkit.restore.repair.examine import has_working_api, look_at
from drkit.restore.repair.living_nodes import discover_dumps, has_started, living_node, open_volumes, repair_of
from drkit.restore.repair.lost_data import pinned_directories, read_storage
from drkit.restore.repair.revert_steps import record_fence
from drkit.restore.workloads.node_data import has_changed_since, read_clock, stop_node
from drkit.restore.workloads.save_sources import CannotSave, look_for_volumes, save_sources
from drkit.sources.kinds import stop_writes
from drkit.steps.base import RestoreContext, Stake, StepCall
from drkit.steps.repair import ExaminedNode, NodeAccess, NodeCondition, Repair
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_summaries import restore_time
from drkit.steps.results import SavedEntry
from drkit.steps.stakes import PlanIsObsolete
from drkit.target.admin_api import AdminApi, admin_api
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import TargetMachines
from drkit.vault.points.applications import is_among


def has_replaced(context: RestoreContext) -> bool:
    """Return whether it is too late for a lost node to keep its place. If it comes back, it hands its files over."""
    return has_started(context, "remove-nodes") or has_started(context, "reset-etcd")


def copied_sources(repair: Repair, request: RestoreRequest) -> set[str]:
    """Return the sources that the repair promises to take from the lost nodes themselves, and not from a backup."""
    if request.no_save:
        return set()

    readable = {node.name for node in repair.lost if node.is_readable}
    copied = {f"volumes/{directory.claim}" for directory in repair.directories if directory.node in readable}
    copied |= {item.source for item in repair.data.sources if item.volumes and copied.issuperset(item.volumes)}
    copied |= {item.source for item in repair.data.sources if item.selector in repair.copied_dumps}

    return copied | {DATASTORE} if repair.copies_datastore else copied


def _last_save(context: RestoreContext, node: ExaminedNode) -> SavedEntry | None:
    return next((saved for saved in reversed(context.saves) if saved.node == node.name), None)


def _is_as_saved(context: RestoreContext, node: ExaminedNode) -> bool:
    """Return whether a stopped node has nothing that is newer than its save. The user may have started it meanwhile."""
    saved = _last_save(context, node)
    if saved is None or context.request.no_save:
        return saved is not None

    connection = context.shared(TargetMachines).existing_node(node)
    paths = [volume.directory.path for volume in open_volumes(context, connection)]
    if node.role == "server":
        paths.append(context.shared(NodeSetups).live_settings(node).database_directory)

    return not has_changed_since(connection, paths, saved.node_time)


def _require_planned_claims(api: KubeApi, repair: Repair) -> None:
    planned = {directory.claim for directory in repair.directories}

    for directory in pinned_directories(read_storage(api), repair.lost):
        if directory.claim not in planned:
            raise PlanIsObsolete(f"{directory.node} has got the claim {directory.claim} since the plan was made")


class _LostNodes(Stake):
    """The nodes that the repair gives up. One that answers keeps its place, or else is stopped and copied."""

    def check(self, context: RestoreContext) -> None:
        list(self._find_unsaved(context))

    def secure(self, call: StepCall) -> None:
        if repair_of(call.context).has_api:
            admin_api(call)  # this waits for the lease of a drill, which may have cut the power on purpose

        with call.context.shared(_one_at_a_time):
            for node in list(self._find_unsaved(call.context)):
                self._rescue(call, node)

    def _find_unsaved(self, context: RestoreContext) -> Iterator[ExaminedNode]:
        """Yield the lost nodes that answer, and may have written since they were saved."""
        repair = repair_of(context)
        infrastructure = context.shared(Infrastructure)
        reused = infrastructure.provider.machine_addresses(infrastructure.desired)

        may_return = not has_replaced(context)
        ready = set()
        if repair.has_api and may_return:
            api = context.shared(AdminApi).reader()
            ready = {node.name for node in NodeView.read_all(api) if node.ready}
            _require_planned_claims(api, repair)

        for node in repair.lost:
            is_gone = node.address in reused
            now = node.replace(access=NodeAccess.NONE) if is_gone else look_at(context.config.cluster, node)
            is_saved = context.request.no_save or _last_save(context, node) is not None

            is_back = node.name in ready or now.access in {NodeAccess.READABLE, NodeAccess.REFUSED}
            if is_back and may_return and node.name not in context.request.nodes:
                raise PlanIsObsolete(f"{node.name} has recovered")
            if node.is_readable and not (now.is_readable or is_saved):
                raise PlanIsObsolete(f"{node.name} no longer answers, so its files cannot be copied")

            if now.is_readable and not (now.condition is NodeCondition.STOPPED and _is_as_saved(context, node)):
                yield now

    def _rescue(self, call: StepCall, node: ExaminedNode) -> None:
        context = call.context
        connection = living_node(call, node)
        record_fence(call)

        try:
            if not context.request.no_save:
                self._save_while_running(call, node)

            stop_node(connection, node.role)
            call.note(f"k3s is stopped and disabled on {node.name}, which keeps its files")

            volumes = [] if context.request.no_save else open_volumes(context, connection)
            save_sources(call, f"the files of {node.name}", volumes, node=node.name, node_time=read_clock(connection))
        except CannotSave as error:
            error.add_hint("to use the last backup instead: drkit restore --no-save")
            raise

    def _save_while_running(self, call: StepCall, node: ExaminedNode) -> None:
        """Send most files before the outage begins, and take the dumps that only a running node can give."""
        context = call.context
        is_running = node.condition is not NodeCondition.STOPPED
        if repair_of(context).has_api:
            look_for_volumes(call, [living_node(call, node)])

        if is_running and context.site and (volumes := open_volumes(context, living_node(call, node))):
            create_point(context.site, volumes, SystemClock(), context.reporter, before_undo=True)

        repair = repair_of(context)
        selectors = [*repair.copied_dumps, *([DATASTORE] if repair.copies_datastore else [])]
        if selectors and _last_save(context, node) and not has_replaced(context):
            raise PlanIsObsolete(f"{node.name} has run again since it was copied")
        if not selectors or any(saved.is_carried_over for saved in context.saves):
            return

        dumps = discover_dumps(context.config, selectors) if is_running else []
        if missing := [name for name in selectors if not any(is_among(dump.name, [name]) for dump in dumps)]:
            raise PlanIsObsolete(f"{missing[0]} can no longer be copied")

        with stop_writes(dumps):
            save_sources(call, "the last changes to its databases", dumps, is_carried_over=True)


def _one_at_a_time(_context: RestoreContext) -> AbstractContextManager[object]:
    """Return the lock that keeps steps which run side by side from saving the same data."""
    return threading.Lock()


class _Datastore(Stake):
    """The datastore that the repair replaces or resets. Unless the user has asked for that, it must not work."""

    def check(self, context: RestoreContext) -> None:
        repair = repair_of(context)
        is_own_work = has_started(context, RestoreDatastore.action) or has_replaced(context)
        if is_own_work or repair.copies_datastore or not repair.needs_api:
            return

        # It may have failed again by now, but a backup has reached it in between.
        started = restore_time(context.restore_id)
        later = [point for point in context.catalog.points if started and point.created > started]
        was_backed_up = any(source.name == DATASTORE and source.ok for point in later for source in point.sources)

        was_broken = not repair.working
        if was_backed_up or (was_broken and has_working_api(context.config, context.topology)):
            raise PlanIsObsolete("the API server has recovered")

    def secure(self, call: StepCall) -> None:
        self.check(call.context)


class _SurvivingData(Stake):
    """The volumes of every node that stays, whatever its role. An older datastore will decide what runs on them."""

    def secure(self, call: StepCall) -> None:
        context = call.context
        saved_by = context.shared(_savers_in_this_attempt)
        if saved_by or context.request.no_save or not context.plan.steps_of(RestoreDatastore):
            return

        nodes = [living_node(call, node) for node in repair_of(context).survivors]
        try:
            save_sources(
                call, "the files on the nodes", [item for node in nodes for item in open_volumes(context, node)]
            )
        except CannotSave as error:
            error.add_hint("to go on without saving them: drkit restore --no-save")
            raise

        saved_by.append(call.step.id)


def _savers_in_this_attempt(_context: RestoreContext) -> list[str]:
    return []


LOST_NODES = _LostNodes()
LIVING_DATASTORE = _Datastore()
SURVIVING_DATA = _SurvivingData()
