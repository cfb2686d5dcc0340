"""What a move does to the old cluster before it shuts that down: stop its writers, back them up, or let them go on."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from drkit.backup.create_point import create_point
from drkit.backup.run import reopen_sources
from drkit.cluster.kube import fields
from drkit.cluster.workloads.cluster_pods import ClusterPods, workload_of
from drkit.common import process, shutdown, stall_timer
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed
from drkit.config.sections import LIVE_TARGET
from drkit.restore.cutover.fencing import Fence
from drkit.restore.move.steps import TakeFinalBackup, final_backup
from drkit.restore.open_backups import Backups
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import discover_sources, stop_writes
from drkit.steps.base import RestoreContext, RestorePlan, StepCall
from drkit.steps.executor import unrecorded_call
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.results import FinalPoint
from drkit.target.admin_api import admin_api
from drkit.target.gate.admission_policy import REMOVE_COMMAND, read_gate
from drkit.target.gate.data_users import is_part_of_database
from drkit.target.gate.keeper import gatekeeper, planned_data
from drkit.target.gate.model import AwaitedData, Gate, GateStage
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.site import Site

_DATA_KINDS = frozenset({"volumes", "command", "database", "globals"})


@contextmanager
def moving(site: Site, backups: Backups, context: RestoreContext) -> Iterator[None]:
    """Give the steps their final backup. If they fail before the old cluster is shut down, that one serves again.

    Raises:
        PreflightFailed: the move is resumed, but the old cluster has served since its final backup.
    """
    old = _OldCluster(site, backups, context)
    context.shared(final_backup).take = old.take_final_backup

    for final in context.results_of(FinalPoint):
        if Fence().id not in context.started:
            old.require_stopped()
        old.read_from(backups.descriptor(backups.catalog.find(final.point)))

    try:
        yield
    except (DrkitError, KeyboardInterrupt):
        if old.has_stopped and not old.may_be_shut_down():
            old.serve_again()
        raise


class _OldCluster:
    def __init__(self, site: Site, backups: Backups, context: RestoreContext) -> None:
        self._site = site
        self._backups = backups
        self._context = context
        self.has_stopped = bool(context.results_of(FinalPoint))

    @contextmanager
    def _as_target(self) -> Iterator[StepCall]:
        """Yield a call whose API and gatekeeper are those of the old cluster, as in an undo."""
        request = RestoreRequest(operation=Operation.UNDO, target=LIVE_TARGET)
        plan = RestorePlan(cluster=self._context.plan.cluster, request=request, mode=RestoreMode.PARTIAL)

        with ExitStack() as stack:
            context = replace(self._context, plan=plan, stack=stack, started=frozenset(), results={})
            yield unrecorded_call(TakeFinalBackup(), context)

    def _moved_sources(self) -> list[Source]:
        """Return the data that the plan loads, or raise if the old cluster has got more since the first backup."""
        found = discover_sources(start_discovery(self._site.config))
        data = [source for source in found if source.kind in _DATA_KINDS]

        first_point = self._backups.catalog.find(self._context.request.point)
        if new := sorted({source.name for source in data} - {source.name for source in first_point.sources}):
            raise RestoreFailed(f"{', '.join(new)} was created during the move", self._start_over, explains_resume=True)

        return [source for source in data if source.name in self._context.sources]

    @property
    def _start_over(self) -> str:
        return f"start again: drkit teardown --to {self._context.plan.target}; {self._context.plan.command}"

    def take_final_backup(self, call: StepCall) -> FinalPoint:
        sources = self._moved_sources()
        self._stop_writers()

        # Clients outside the cluster cannot be stopped, so PostgreSQL refuses their writes from here on.
        with stall_timer.own_deadline(), stop_writes(sources):
            final = create_point(self._site, sources, SystemClock(), call.context.reporter, before_undo=True)

        stored = {entry.name for entry in final.descriptor.sources if entry.ok and entry.vault not in final.unsealed}
        needed = {name for name, entry in self._context.sources.items() if entry.kind in _DATA_KINDS}
        if missing := sorted(needed - stored):
            raise RestoreFailed(f"the final backup of {', '.join(missing)} has failed")

        self.read_from(final.descriptor)
        return FinalPoint(point=final.descriptor.id, sources=tuple(sorted(stored)))

    def read_from(self, final: Descriptor) -> None:
        """Have all later steps read the final backup, if possible from the vault that they have used so far."""
        sources = self._context.sources

        for name in {entry.name for entry in final.sources if entry.ok}.intersection(sources):
            entries = [entry for entry in final.sources if entry.name == name and entry.ok]
            sources.use(next((entry for entry in entries if entry.vault == sources[name].vault), entries[0]))

    def _stop_writers(self) -> None:
        with self._as_target() as call:
            data = _with_all_neighbors(planned_data(self._context), ClusterPods(admin_api(call)))
            servers = tuple(self._context.plan.pending.workloads)
            gate = Gate(stage=GateStage.RESTORING, command=self._context.plan.resume_command, servers=servers)

            self.has_stopped = True
            keeper = gatekeeper(call)
            keeper.close(gate.awaiting(data))
            keeper.stop_users(data)

    def require_stopped(self) -> None:
        with self._as_target() as call:
            if read_gate(admin_api(call)) is None:
                raise PreflightFailed(
                    "the old cluster has served since the final backup, so the new one is outdated",
                    self._start_over,
                    explains_resume=True,
                )

    def may_be_shut_down(self) -> bool:
        """Return whether the fence has begun. The new cluster then has all data, and may have newer data."""
        return self._context.shared(final_backup).is_fencing or Fence().id in self._context.started

    def serve_again(self) -> None:
        reporter = self._context.reporter

        # After a signal, drkit refuses new processes and requests, and exits soon. This cleanup is exempt.
        process.allow_spawning()
        try:
            with shutdown.reverting(), process.cleaning_up(), self._as_target() as call:
                gatekeeper(call).change(lambda gate: gate.replace(stage=GateStage.WAITING, awaits=(), servers=()))
                reopen_sources(self._site.config)
        except DrkitError as error:
            reporter.warn(
                f"the old cluster may still be stopped: {error.message}; run: {REMOVE_COMMAND}; drkit backup --reopen"
            )
        else:
            reporter.warn("the move has failed, and the old cluster serves again")


def _with_all_neighbors(data: Sequence[AwaitedData], cluster: ClusterPods) -> list[AwaitedData]:
    """Count every workload beside the data as its client. One that is missed would write after the final backup."""
    pods = [pod for pod in cluster.expected() if not is_part_of_database(pod)]

    awaited = []
    for item in data:
        namespace = item.location.namespace
        neighbors = {workload_of(pod) for pod in pods if fields.namespace(pod) == namespace != "kube-system"}
        awaited.append(item.replace(location=replace(item.location, clients=tuple(sorted(neighbors)))))

    return awaited
