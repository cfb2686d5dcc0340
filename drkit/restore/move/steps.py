"""The steps that turn a rebuild into a move.

1. The volumes are filled from the backup with which the move has begun, and CloudNativePG starts its empty clusters.
   The old cluster serves meanwhile.
2. The gate of the old cluster stops its writers, and a final backup takes what they have changed. The outage begins.
3. The new cluster gets the changed files, and the databases from their final dumps.
4. The old cluster is shut down, and the new one starts its pods and gets the traffic. The outage ends.

So the outage grows with the databases and with the number of files, but not with the size of the volumes.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from drkit.cluster.nodes import inventory
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import NodeUnreachable, PreflightFailed, RestoreFailed
from drkit.common.process import DeadlineExceeded
from drkit.restore.cutover.fencing import Fence, FencedCluster, cloud_controller_takes_over
from drkit.restore.cutover.old_cluster import recorded_nodes
from drkit.restore.engine.way import Way
from drkit.restore.rebuild import install_k3s
from drkit.sources.postgres.restore.cnpg_step import RecreateCluster
from drkit.sources.volumes.host_path_step import RestoreHostPath
from drkit.sources.volumes.steps import LoadVolume, MergeFiles
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.policies import Operation
from drkit.steps.results import FinalPoint
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import TargetMachines


class _Move(Way):
    operation = Operation.MOVE

    def plan_after_sources(self, draft: PlanDraft) -> None:
        _plan_move(draft)


MOVE = _Move()


def _plan_move(draft: PlanDraft) -> None:
    """Load the files and create the database servers ahead of the final backup, and send the changes after it."""
    for phase in (RestorePhase.BACKGROUND_DATA, RestorePhase.DATA):
        early = [step for step in draft.steps[phase] if isinstance(step, LoadVolume | MergeFiles | RecreateCluster)]
        draft.steps[phase] = [step for step in draft.steps[phase] if step not in early]
        draft.steps[RestorePhase.PRELOAD] += early

    # No pod may start early, because none has its final data before the others.
    draft.steps[RestorePhase.EARLY_RELEASE].clear()
    draft.steps[RestorePhase.BACKGROUND_RELEASE].clear()

    draft.add(RestorePhase.FINAL_BACKUP, TakeFinalBackup())
    draft.fence = ShutDownOldCluster()

    for load in draft.steps[RestorePhase.PRELOAD]:
        if isinstance(load, RestoreHostPath):
            draft.add(RestorePhase.DATA, UpdateHostPath(**dict(load)))
        elif isinstance(load, MergeFiles):
            draft.add(RestorePhase.DATA, UpdateVolume(**dict(load)))
        elif isinstance(load, LoadVolume) and not load.has_twin:  # or else its twin updates the directory
            draft.add(RestorePhase.DATA, UpdateVolume(source=load.source, claim=load.claim, leave_out=load.leave_out))


@dataclass(kw_only=True)
class FinalBackup:
    """How the step reaches the old cluster and the vaults. ``old_cluster.py`` provides it."""

    take: Callable[[StepCall], FinalPoint] | None = None
    is_fencing: bool = False
    """Whether this attempt has begun to shut down the old cluster."""


def final_backup(_context: RestoreContext) -> FinalBackup:
    """Get it with ``context.shared``."""
    return FinalBackup()


class TakeFinalBackup(Step):
    """All later steps read their data from the point that this one creates."""

    action = "final-backup"
    instead_of_done = RESULT_IS_NEEDED
    title = "stop the writers of the old cluster, and back up what they have changed"

    def run(self, call: StepCall) -> FinalPoint:
        take = call.context.shared(final_backup).take
        assert take is not None  # noqa: S101 - every attempt of a move sets it

        return take(call)


class UpdateVolume(MergeFiles):
    """Makes a volume that was filled from an earlier backup equal to the final one."""

    action = "update-volume"
    updates_own_files = True

    def describe(self) -> str:
        return "send the files that have changed since the first backup"


class UpdateHostPath(RestoreHostPath):
    """The same for a ``hostPath``."""

    action = "update-host-path"
    updates_own_files = True

    def describe(self) -> str:
        return f"send the files in {self.path} that have changed since the first backup"


class ShutDownOldCluster(Fence):
    """The fence of a move. A machine that the provider cannot power off is stopped over SSH."""

    instead_of_done = "power off the old machines yourself, then continue with --resume"
    title = "power off the old machines, or stop k3s on them"

    def describe(self) -> str:
        return self.title

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        if cloud_controller_takes_over(context):
            raise PreflightFailed(
                "the new cluster's cloud controller would take over the traffic long before the data is there",
                "stop the applications, run drkit backup, and then restore with --replace --switch-off",
            )

    def run(self, call: StepCall) -> FencedCluster:
        context = call.context
        if context.given_up:
            raise RestoreFailed(f"the new cluster does not have {', '.join(sorted(context.given_up))}")

        context.shared(final_backup).is_fencing = True
        infrastructure = context.shared(Infrastructure)
        statuses = infrastructure.provider.fence(infrastructure.desired)
        off = {status.name for status in statuses if status.off}

        def disable(member: NodeView) -> None:
            install_k3s.disable_k3s(inventory.connect_machine(context.config.cluster, member), member.role)

        # A later attempt must not depend on old machines that the user has switched off meanwhile.
        running = [] if self.id in context.results else [node for node in _old_nodes(context) if node.name not in off]
        with process.thread_pool(max(len(running), 1), "disable") as pool:
            list(pool.map(disable, running))

        return FencedCluster.of(statuses)


def revert_shutdown(context: RestoreContext) -> None:
    """Stop the new cluster, and start k3s on the old machines. The machines that the move created are deleted already.

    Raises:
        DrkitError: an old machine cannot be started.
    """
    if not context.target.creates_machines:
        _stop_new_machines(context)

    infrastructure = context.shared(Infrastructure)
    infrastructure.provider.power_on_old_machines(infrastructure.desired)

    statuses = infrastructure.provider.old_machine_statuses(infrastructure.desired)
    powered_on = {status.name for status in statuses if status.exists}
    for node in _old_nodes(context):
        if node.name not in powered_on:
            install_k3s.enable_k3s(inventory.connect_machine(context.config.cluster, node), node.role)


def _stop_new_machines(context: RestoreContext) -> None:
    machines = context.shared(TargetMachines)

    for name, planned in machines.planned.items():
        try:
            install_k3s.disable_k3s(machines.node(name), planned.role)
        except (NodeUnreachable, DeadlineExceeded) as error:  # its loss may be why the move has failed
            context.reporter.warn(f"could not stop k3s on {name}: {error}; keep it off until you have reinstalled it")


def _old_nodes(context: RestoreContext) -> Sequence[NodeView]:
    return inventory.merge_members(context.config.cluster.servers, recorded_nodes(context.topology))
