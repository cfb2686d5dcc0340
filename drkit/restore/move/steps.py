"""The steps that turn a rebuild into a move.

1. The volumes are filled from the backup with which the move has begun, and CloudNativePG starts its empty clusters.
   The old cluster serves meanwhile.
2. The gate of the old cluster stops its writers, and a final backup takes what they have changed. The outage begins.
3. The new cluster gets the changed objects and files, and the databases from their final dumps.
4. The old cluster is shut down, and the new one starts its pods and gets the traffic. The outage ends.

So the outage grows with the databases and with the number of files, but not with the size of the volumes.
"""

from contextlib import closing

from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.nodes import inventory
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.restore.cutover.fencing import Fence, FencedCluster, cloud_controller_takes_over, power_off_old_machines
from drkit.restore.engine.way import Way
from drkit.restore.move.changed_objects import send_changed_objects
from drkit.restore.move.old_cluster import StartOldCluster, old_nodes
from drkit.restore.move.stakes import OLD_WRITERS, STOPPED_CLUSTER
from drkit.restore.rebuild import install_k3s
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.postgres.restore.cnpg_step import RecreateCluster
from drkit.sources.volumes.host_path_step import RestoreHostPath
from drkit.sources.volumes.steps import LoadVolume, MergeFiles
from drkit.sources.volumes.survivors import OldVolumes
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.policies import Operation
from drkit.steps.results import FinalPoint


class _Move(Way):
    operation = Operation.MOVE

    def plan_after_sources(self, draft: PlanDraft) -> None:
        _plan_move(draft)
        _name_volumes_left_behind(draft)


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

    final_backup = draft.add(RestorePhase.FINAL_BACKUP, TakeFinalBackup())
    draft.add(RestorePhase.FINAL_BACKUP, UpdateObjects(), final_backup)
    draft.fence = ShutDownOldCluster()

    for load in draft.steps[RestorePhase.PRELOAD]:
        if isinstance(load, RestoreHostPath):
            draft.add(RestorePhase.DATA, UpdateHostPath(**dict(load)))
        elif isinstance(load, MergeFiles):
            draft.add(RestorePhase.DATA, UpdateVolume(**dict(load)))
        elif isinstance(load, LoadVolume) and not load.has_twin:  # or else its twin updates the directory
            draft.add(RestorePhase.DATA, UpdateVolume(source=load.source, claim=load.claim, leave_out=load.leave_out))


def _name_volumes_left_behind(draft: PlanDraft) -> None:
    """Count it as a loss if a volume on a storage server has no backup, and the new cluster does not mount it."""
    for claim, volume in draft.shared(OldVolumes).replaced.items():
        if f"volumes/{claim}" not in draft.sources and not volume.cnpg:
            draft.warn_of_loss(f"the files of {claim} cannot be carried over", "name the claim under volumes")


class TakeFinalBackup(Step):
    """Its stake does the work. All later steps read their data from the point that this has saved."""

    action = "final-backup"
    instead_of_done = RESULT_IS_NEEDED
    title = "stop the writers of the old cluster, and back up what they have changed"
    stakes = (OLD_WRITERS,)

    def run(self, call: StepCall) -> FinalPoint:
        saved = call.context.saves[-1]
        return FinalPoint(point=saved.point, sources=saved.sources)


class UpdateObjects(Step):
    """It precedes the loads, so that a database server starts with the Secret that matches its dump."""

    action = "update-objects"
    title = "send the objects that have changed since the first backup"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> None:
        old_api = connect_cluster(call.context.config.cluster)
        assert old_api is not None  # noqa: S101 - a move starts only with a kubeconfig

        with closing(old_api):
            send_changed_objects(call, old_api)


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
    stakes = (STOPPED_CLUSTER,)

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

        call.before_change(StartOldCluster())
        statuses = power_off_old_machines(call)
        off = {status.name for status in statuses if status.off}

        def disable(member: NodeView) -> None:
            install_k3s.disable_k3s(inventory.connect_machine(context.config.cluster, member), member.role)

        # A later attempt must not depend on old machines that the user has switched off meanwhile.
        running = [] if self.id in context.results else [node for node in old_nodes(call) if node.name not in off]
        with process.thread_pool(max(len(running), 1), "disable") as pool:
            list(pool.map(disable, running))

        return FencedCluster.of(statuses)
