"""How the steps of a move reach the old cluster: to read all its data, to stop its writers, and to let them go on."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.nodes import inventory
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.workloads.cluster_pods import ClusterPods, workload_of
from drkit.common.errors import DrkitError, RestoreFailed
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.config.sections import LIVE_TARGET
from drkit.restore.cutover.old_cluster import recorded_nodes
from drkit.restore.rebuild import install_k3s
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.interfaces.source_discovery import discover_all
from drkit.sources.kinds import allow_writes, discover_sources
from drkit.steps.base import RestorePlan, Step, StepCall, StepCategory
from drkit.steps.executor import unrecorded_call
from drkit.steps.plan_contents import DataLocation
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.stakes import require_stake
from drkit.target.admin_api import admin_api
from drkit.target.gate.data_users import is_part_of_database
from drkit.target.gate.keeper import gatekeeper, planned_data
from drkit.target.gate.model import AwaitedData, Gate, GateStage
from drkit.target.gate.required_pods import RequiredPods
from drkit.target.infrastructure import Infrastructure

_START_SECONDS = 600.0
"""How long the old cluster may take to boot, and to start its database servers."""


def start_over_hint(plan: RestorePlan) -> str:
    """Return what to do about a move that cannot be finished."""
    return f"start again: drkit restore teardown --to {plan.target}; {plan.command} --move"


def old_nodes(call: StepCall) -> list[NodeView]:
    """Return the nodes of the old cluster."""
    require_stake(call)
    return list(inventory.merge_members(call.context.config.cluster.servers, recorded_nodes(call.context.topology)))


@contextmanager
def _in_old_cluster(call: StepCall) -> Iterator[StepCall]:
    """Yield a call whose API and gatekeeper are those of the old cluster, as in an undo."""
    request = RestoreRequest(operation=Operation.UNDO, target=LIVE_TARGET)
    plan = RestorePlan(cluster=call.context.plan.cluster, request=request, mode=RestoreMode.PARTIAL)

    with ExitStack() as stack:
        context = replace(call.context, plan=plan, stack=stack, started=frozenset(), results={})
        yield unrecorded_call(call.step, context)


def stop_applications(call: StepCall) -> None:
    """Close the old cluster's gate, and end each pod that the final backup can do without. Any of them might write."""
    plan = call.context.plan
    call.before_change(ReleaseOldWriters())

    with _in_old_cluster(call) as old:
        applications = DataLocation(clients=_find_applications(ClusterPods(admin_api(old))))
        data = [*planned_data(call.context), AwaitedData(source="the end of the move", location=applications)]
        gate = Gate(stage=GateStage.RESTORING, command=plan.resume_command, servers=tuple(plan.pending.workloads))

        keeper = gatekeeper(old)
        keeper.close(gate.awaiting(data))
        keeper.stop_users(data)


def _find_applications(cluster: ClusterPods) -> tuple[Ref, ...]:
    pods = [*cluster.existing(), *cluster.expected()]
    required = RequiredPods(cluster, pods)
    applications = [pod for pod in pods if fields.namespace(pod) != "kube-system" and not is_part_of_database(pod)]

    return tuple(sorted({workload_of(pod) for pod in applications if pod not in required}))


class StartOldCluster(Step):
    """Takes the shutdown back. A teardown has stopped the new cluster before."""

    action = "start-old-cluster"
    title = "power on the old machines, or start k3s on them"
    category = StepCategory.CLUSTER
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> None:
        infrastructure = call.context.shared(Infrastructure)
        infrastructure.provider.power_on_old_machines(infrastructure.desired)

        statuses = infrastructure.provider.old_machine_statuses(infrastructure.desired)
        powered_on = {status.name for status in statuses if status.exists}
        for node in old_nodes(call):
            if node.name not in powered_on:
                install_k3s.enable_k3s(inventory.connect_machine(call.context.config.cluster, node), node.role)


class ReleaseOldWriters(Step):
    """Opens the gate of the old cluster, and makes its databases writable."""

    action = "release-old-writers"
    title = "let the old cluster serve again"
    category = StepCategory.CLUSTER
    stakes = (LIVE_DATA,)
    always_run = True  # a later attempt may have stopped the writers again

    def run(self, call: StepCall) -> None:
        context = call.context
        seconds = _START_SECONDS if context.plan.steps_of(StartOldCluster) else 0
        hint = f"check its nodes, then run: drkit restore teardown --to {context.plan.target}"

        release = partial(self._release, call)
        wait_for("the old cluster", release, seconds=seconds, interval=5.0, error=RestoreFailed, hint=hint)
        context.reporter.warn("the move has not finished, and the old cluster serves again")

    def _release(self, call: StepCall) -> None:
        def opened(gate: Gate) -> Gate:
            is_own = gate.command == call.context.plan.resume_command
            return gate.replace(stage=GateStage.WAITING, awaits=(), servers=()) if is_own else gate

        try:
            with _in_old_cluster(call) as old:
                gatekeeper(old).change(opened)
                allow_writes(discover_sources(discover_all(call.context.config)))
        except DrkitError as error:
            raise NotReady(error.message) from error
