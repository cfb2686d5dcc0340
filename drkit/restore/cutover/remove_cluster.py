"""The step with which the teardown of a move or a rebuild begins. It saves what the new cluster has written."""

from collections.abc import Iterable

from drkit.common.errors import NodeUnreachable
from drkit.common.process import DeadlineExceeded
from drkit.restore.cutover.delete_resources import DeletedResources, delete_resources
from drkit.restore.cutover.fencing import Fence
from drkit.restore.workloads.node_data import backed_up_directories, open_node_volumes, stop_node
from drkit.restore.workloads.save_sources import CannotSave, look_for_volumes, save_sources
from drkit.steps.base import Stake, Step, StepCall, StepCategory
from drkit.steps.results import OldDnsRecord
from drkit.target.gate.rebuild_steps import OpenGate, ReleaseReadyPods
from drkit.target.infrastructure import Infrastructure
from drkit.target.machines import TargetMachines


def has_released_pods(started_steps: Iterable[str]) -> bool:
    """Return whether applications may have run in the new cluster, given the ids of the steps that have started."""
    return any(step.partition(" ")[0] in {OpenGate.action, ReleaseReadyPods.action} for step in started_steps)


class _NewCluster(Stake):
    """The new nodes after the fence. Each one that answers is stopped, and saved if its pods have run."""

    def secure(self, call: StepCall) -> None:
        context = call.context
        if Fence().id not in context.started:
            return

        machines = context.shared(TargetMachines)
        saved = {entry.node for entry in context.saves}

        # The other machines run only etcd.
        names = [name for name in machines.created if name in machines.planned]
        if has_released_pods(context.started):
            look_for_volumes(call, [machines.node(name) for name in names])

        for name in names:
            try:
                self._stop_and_save(call, name)
            except (NodeUnreachable, DeadlineExceeded) as error:  # its loss may be why the restore has failed
                if _as_new(name) not in saved:
                    context.reporter.warn(f"could not stop k3s on {name}, or save its files: {error}; keep it off")
            except CannotSave as error:
                error.add_hint(f"to go on without its files, power off {name}, and run the command again")
                raise

    def _stop_and_save(self, call: StepCall, name: str) -> None:
        context = call.context
        machines = context.shared(TargetMachines)

        node = machines.node(name)
        stop_node(node, machines.planned[name].role)
        if not has_released_pods(context.started):
            return

        directories = backed_up_directories(context.sources.values())
        known = [item.replace(node=node.name) for item in directories if machines.successors().get(item.node) == name]
        volumes = open_node_volumes(context, node, known)
        save_sources(call, f"the files of {name}", volumes, node=_as_new(name))


def _as_new(name: str) -> str:
    """Return a new node's name for the journal. An old node may have had the same."""
    return f"{name} (new)"


class RemoveNewCluster(Step):
    """``old_records`` are the DNS records as they were before the restore."""

    action = "remove-new-cluster"
    title = "stop the new cluster, and delete what the restore has created"
    category = StepCategory.MACHINES
    stakes = (_NewCluster(),)

    old_records: tuple[OldDnsRecord, ...] = ()

    def run(self, call: StepCall) -> DeletedResources:
        context = call.context
        provider = context.shared(Infrastructure).provider

        return DeletedResources(
            resources=delete_resources(context.config, provider, context.restore_id, self.old_records)
        )
