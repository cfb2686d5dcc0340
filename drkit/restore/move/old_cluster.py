"""What a move does to the old cluster before it shuts that down: stop its writers, back them up, or let them go on."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from drkit.backup.create_point import create_point
from drkit.cluster.kube import fields
from drkit.cluster.workloads.cluster_pods import ClusterPods, workload_of
from drkit.common import process, shutdown, stall_timer
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.common.waiting import NotReady, wait_for
from drkit.config.sections import LIVE_TARGET
from drkit.restore.cutover.fencing import Fence
from drkit.restore.engine.open_backups import Backups, open_backups
from drkit.restore.engine.previous_runs import read_restore
from drkit.restore.move.steps import TakeFinalBackup, final_backup, revert_shutdown
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import allow_writes, content_of, discover_sources, stop_writes
from drkit.sources.objects.stored_export import diff_stored_objects
from drkit.steps.base import RestoreContext, RestorePlan, StepCall
from drkit.steps.executor import unrecorded_call
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.results import FinalPoint
from drkit.target.admin_api import admin_api
from drkit.target.gate.admission_policy import read_gate
from drkit.target.gate.data_users import is_part_of_database
from drkit.target.gate.keeper import gatekeeper, planned_data
from drkit.target.gate.model import AwaitedData, Gate, GateStage
from drkit.target.gate.required_pods import RequiredPods
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.site import Site

_MAX_NAMED = 10
_START_SECONDS = 600.0
"""How long the old cluster may take to boot, and to start its database servers."""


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
    except (DrkitError, KeyboardInterrupt) as error:
        if old.has_stopped and not old.may_be_shut_down():
            old.try_to_serve_again()
        if old.may_be_shut_down() and isinstance(error, DrkitError):
            error.add_hint(f"to go back to the old cluster: drkit restore teardown --to {context.plan.target}")
        raise


def give_up_move(site: Site, journal: Path, reporter: Reporter) -> None:
    """Let the old cluster serve again, however far its move has got.

    Raises:
        DrkitError: the old cluster was shut down, and does not start. Call this again once that is fixed.
    """
    backups = open_backups(site, RestoreRequest(), reporter)
    history = read_restore(journal)

    with ExitStack() as stack:
        plan = history.plan.replace(sources=(), steps=())
        old = _OldCluster(site, backups, backups.context(plan, stack, restore_id=history.restore_id))

        if Fence().id in history.steps:
            context = backups.context(history.plan, stack, restore_id=history.restore_id)
            context.results = history.results

            reporter.note("starting the old cluster")
            revert_shutdown(context)
            old.serve_after_boot()
        elif TakeFinalBackup().id in history.steps:
            old.try_to_serve_again()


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
        data = [source for source in found if _changes_until_the_end(source.name)]

        first_point = self._backups.catalog.find(self._context.request.point)
        if new := sorted({source.name for source in data} - {source.name for source in first_point.sources}):
            raise RestoreFailed(f"{', '.join(new)} was created during the move", self._start_over, explains_resume=True)

        return [source for source in data if source.name in self._context.sources]

    @property
    def _start_over(self) -> str:
        return f"start again: drkit restore teardown --to {self._context.plan.target}; {self._context.plan.command}"

    def take_final_backup(self, call: StepCall) -> FinalPoint:
        sources = self._moved_sources()
        self._stop_writers()

        # Clients outside the cluster cannot be stopped, so PostgreSQL refuses their writes from here on.
        with stall_timer.own_deadline(), stop_writes(sources):
            final = create_point(self._site, sources, SystemClock(), call.context.reporter, before_undo=True)

        stored = {entry.name for entry in final.descriptor.sources if entry.ok and entry.vault not in final.unsealed}
        needed = set(filter(_changes_until_the_end, self._context.sources))
        if missing := sorted(needed - stored):
            raise RestoreFailed(f"the final backup of {', '.join(missing)} has failed")

        self._compare_objects(call, final.descriptor)
        self.read_from(final.descriptor)
        return FinalPoint(point=final.descriptor.id, sources=tuple(sorted(stored)))

    def _compare_objects(self, call: StepCall, final: Descriptor) -> None:
        """Name the objects that have changed since the new cluster got them, or raise if a program has."""
        first = self._context.sources.get(MANIFESTS_SOURCE)
        last = next((entry for entry in final.sources if entry.name == MANIFESTS_SOURCE and entry.ok), None)
        if first is None or last is None:
            return

        changes = diff_stored_objects(first, last, self._context.vaults)
        for change in changes:
            # The earlier version would start on data that the later one may have migrated.
            if any(field.path.endswith((".image", ".imageName")) for field in change.fields):
                raise RestoreFailed(
                    f"{change.label} got another image during the move", self._start_over, explains_resume=True
                )

        if changes:
            names = join_truncated([change.label for change in changes], _MAX_NAMED)
            call.warn(
                f"these objects were changed during the move, and the new cluster has them as before: {names};"
                f" to see how: drkit backups diff {self._context.request.point} {final.id}"
            )

    def read_from(self, final: Descriptor) -> None:
        """Have all later steps read the final data, if possible from the vault that they have used so far."""
        sources = self._context.sources

        for name in {entry.name for entry in final.sources if entry.ok}.intersection(sources) - {MANIFESTS_SOURCE}:
            entries = [entry for entry in final.sources if entry.name == name and entry.ok]
            sources.use(next((entry for entry in entries if entry.vault == sources[name].vault), entries[0]))

    def _stop_writers(self) -> None:
        with self._as_target() as call:
            data = _with_all_workloads(planned_data(self._context), ClusterPods(admin_api(call)))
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

    def try_to_serve_again(self) -> None:
        """Release the writers, even after a signal. Warn if that fails."""
        # After a signal, drkit refuses new processes and requests, and exits soon. This cleanup is exempt.
        process.allow_spawning()
        try:
            with shutdown.reverting(), process.cleaning_up():
                self._serve_again()
        except DrkitError as error:
            self._context.reporter.warn(
                f"the old cluster may still be stopped: {error.message};"
                f" once its nodes run: drkit restore teardown --to {self._context.plan.target}"
            )

    def serve_after_boot(self) -> None:
        """Release the writers once the API server and the database servers are up, or raise ``RestoreFailed``."""

        def attempt() -> None:
            try:
                self._serve_again()
            except DrkitError as error:
                raise NotReady(error.message) from error

        hint = f"check its nodes, then run again: drkit restore teardown --to {self._context.plan.target}"
        wait_for("the old cluster", attempt, seconds=_START_SECONDS, interval=5.0, error=RestoreFailed, hint=hint)

    def _serve_again(self) -> None:
        with self._as_target() as call:
            gatekeeper(call).change(self._opened)
            allow_writes(discover_sources(start_discovery(self._site.config)))

        self._context.reporter.warn("the move has not finished, and the old cluster serves again")

    def _opened(self, gate: Gate) -> Gate:
        is_own = gate.command == self._context.plan.resume_command
        return gate.replace(stage=GateStage.WAITING, awaits=(), servers=()) if is_own else gate


def _changes_until_the_end(source: str) -> bool:
    """Return whether the final backup must have a source: the applications' data, their roles and their objects."""
    return bool(content_of(source)) or source == MANIFESTS_SOURCE or source.startswith("globals")


def _with_all_workloads(data: Sequence[AwaitedData], cluster: ClusterPods) -> list[AwaitedData]:
    """Count each workload that the final backup can do without as a client. Any might write after that backup."""
    pods = [*cluster.existing(), *cluster.expected()]
    required = RequiredPods(cluster, pods)
    applications = [pod for pod in pods if fields.namespace(pod) != "kube-system" and not is_part_of_database(pod)]
    clients = tuple(sorted({workload_of(pod) for pod in applications if pod not in required}))

    # All data is released at once, so one source is enough to hold them.
    return [*(item.replace(location=replace(item.location, clients=clients)) for item in data[:1]), *data[1:]]
