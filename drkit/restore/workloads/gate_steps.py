"""The steps that close and open the gate around a restore into a running cluster.

``drkit undo`` uses ``HoldDataUsers`` in three ways, in this order:

1. ``list_changes`` shows the user which workloads will stop.
2. ``stop_writers`` stops them around the save of the live data and the restore, and releases them whatever happens.
3. ``run`` is the step in the plan. It also holds the users of data that is missing, and has nothing to save.

A restore that is no undo stops nothing. It only keeps new pods from starting before their data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.cluster_pods import ClusterPods, belongs_to, describe_workload, is_on_node, workload_of
from drkit.common import process, shutdown
from drkit.common.errors import DrkitError
from drkit.common.values import Ref
from drkit.restore.workloads.application_steps import HeldData, plan_application_steps
from drkit.restore.workloads.changed_images import list_changed_images
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.steps.base import RESULT_IS_NEEDED, RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.data_users import is_part_of_database
from drkit.target.gate.held_claims import require_no_held_claims
from drkit.target.gate.keeper import gatekeeper, planned_data
from drkit.target.gate.model import AwaitedData, Gate, GateStage
from drkit.target.gate.passes import PodVerdicts
from drkit.target.gate.rebuild_steps import report_closed_gate
from drkit.target.live_objects import LiveObjects, wait_for_deletions


def plan_gate(draft: PlanDraft) -> None:
    """Add the steps that hold and release pods to a plan for a running cluster."""
    is_undo = draft.policies.swaps_live_data
    replaces_data = draft.replaces_pod_data

    loads_data = any(step.loads_source for steps in draft.steps.values() for step in steps)
    creates_users = loads_data and bool(draft.namespaces)

    if creates_users or (replaces_data and is_undo):
        draft.add(RestorePhase.CLOSE_GATE, HoldDataUsers())
    if creates_users or replaces_data:  # an earlier restore may have left pods waiting for this data
        draft.add(RestorePhase.RELEASE, ReleaseDataUsers())

    if is_undo and (replaces_data or draft.namespaces):
        plan_application_steps(draft)


class HoldDataUsers(Step):
    """Closes the namespaces of the data and of its users. In an undo, it also stops those users."""

    action = "hold-pods"
    instead_of_done = RESULT_IS_NEEDED
    title = "keep the pods that use this data from running until it is restored"
    category = StepCategory.OBJECTS
    always_run = True  # each attempt needs its gatekeeper
    stakes = (LIVE_DATA,)

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        live = context.shared(LiveObjects)
        cluster = ClusterPods(live.api)
        data = _with_connected_clients(context, cluster, planned_data(context))

        verdicts = PodVerdicts(Gate(stage=GateStage.RESTORING, awaits=tuple(data)), cluster)
        users = [pod for pod in cluster.existing() if live.has_namespace(fields.namespace(pod))]
        stopped = sorted({workload_of(pod) for pod in users if verdicts.awaited_by(pod)})
        require_no_held_claims(context, {workload.namespace for workload in stopped})

        for workload in stopped:
            description = f"stop {describe_workload(workload)} until the data is restored"
            yield PlannedChange(description, ends_pods_of=(workload,))

        yield from list_changed_images(context, cluster, data)

    @contextmanager
    def stop_writers(self, call: StepCall, sources: Collection[str], *, before_save: bool) -> Iterator[None]:
        """Stop the users of ``sources`` during the block. With ``before_save``, keep those that the save needs."""
        context = call.context
        data = [item for item in planned_data(context) if item.source in sources]
        if not data:
            yield
            return

        # Data that was awaited before the block does not become usable just because the block ends.
        gate = gatekeeper(call).read()
        awaited_before = {item.key for item in gate.awaits} if gate else set()
        intact = [item for item in data if item.key not in awaited_before]

        # Until the first step, there is no journal from which to resume.
        command = context.plan.resume_command if context.started else context.request.command

        try:
            _hold(call, data, command, keeps_servers=before_save)
            yield
        finally:
            if intact:
                _release_after_any_end(call, intact)

    def run(self, call: StepCall) -> StepResult:
        context = call.context
        gatekeeper(call)
        if self.id in context.results:
            return context.results[self.id]

        wait_for_deletions(call)  # the pods of a namespace that is being deleted would count as running

        held = _hold(call, planned_data(context), context.plan.resume_command, keeps_servers=False)
        return HeldData(data=tuple(held))


class ReleaseDataUsers(Step):
    """Starts the pods that have waited for the restored data, even if an earlier restore has held them."""

    action = "release-pods"
    title = "start the pods that have waited for this data"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> None:
        context = call.context
        restored = [data for data in planned_data(context) if data.source not in context.given_up]

        gate = gatekeeper(call).change(lambda old: _ended(old.without(restored)))
        if gate and context.given_up:
            report_closed_gate(call, gate)


def _hold(call: StepCall, data: Sequence[AwaitedData], command: str, *, keeps_servers: bool) -> Sequence[AwaitedData]:
    """Close the gate for the data and, in an undo, stop its users. Return the data with the clients that were found.

    Args:
        keeps_servers: the running workloads of dumps stay, even if they use other data too.
    """
    context = call.context
    keeper = gatekeeper(call)
    is_undo = context.policies.swaps_live_data
    cluster = ClusterPods(admin_api(call))

    gate = keeper.read() or Gate(stage=GateStage.RESTORING)
    if not gate.belongs_to_rebuild:
        gate = gate.replace(stage=GateStage.RESTORING, command=command, restored_namespaces=context.plan.namespaces)

    if is_undo:
        data = _with_connected_clients(context, cluster, data, known=gate.awaits)

    servers = _servers_for_save(context, cluster, data) if keeps_servers else ()
    keeper.close(gate.awaiting(data).replace(servers=servers))

    if is_undo:
        keeper.stop_users(data)
    return data


def _with_connected_clients(
    context: RestoreContext, cluster: ClusterPods, data: Sequence[AwaitedData], known: Sequence[AwaitedData] = ()
) -> list[AwaitedData]:
    """Add the workloads that are connected to each database now, and the ``known`` ones that were before."""
    addresses = connected_addresses(context)
    earlier_clients = {item.key: item.location.clients for item in known}

    result = []
    for item in data:
        connected = [pod for pod in cluster.existing() if _is_client(pod, addresses.get(item.source, set()))]
        clients = {*map(workload_of, connected), *item.location.clients, *earlier_clients.get(item.key, ())}
        result.append(item.replace(location=replace(item.location, clients=tuple(sorted(clients)))))

    return result


def connected_addresses(context: RestoreContext) -> dict[str, set[str]]:
    """Return the IP addresses of the clients of each source that the plan loads."""
    loads = [step for step in context.plan.steps if step.loads_source and step.source not in context.request.give_up]

    addresses: dict[str, set[str]] = {}
    for load in loads:
        addresses.setdefault(load.source, set()).update(load.connected_addresses(context))

    return addresses


def _is_client(pod: Object, addresses: Collection[str]) -> bool:
    # All pods on a node's own network have the same address.
    has_own_address = not fields.at(pod, "spec", "hostNetwork")
    is_connected = any(fields.text(entry, "ip") in addresses for entry in fields.items(pod, "status", "podIPs"))
    return has_own_address and is_connected and not is_part_of_database(pod)


def _servers_for_save(context: RestoreContext, cluster: ClusterPods, saved: Sequence[AwaitedData]) -> tuple[Ref, ...]:
    """Return the servers that run or have yet to be saved. Any other one that the gate holds has no unsaved data."""
    running = [pod for pod in cluster.existing() if is_on_node(pod)]
    unsaved = {data.location.server for data in saved}

    broken = {data.location.server for data in planned_data(context) if context.survey.data_of(data.source).broken}
    servers = [server for server in context.plan.pending.workloads if server not in broken]
    return tuple(server for server in servers if server in unsaved or any(belongs_to(pod, server) for pod in running))


def _ended(gate: Gate) -> Gate:
    """Return the gate as this restore leaves it. That of an unfinished rebuild stays in its stage."""
    if gate.belongs_to_rebuild:
        return gate
    return gate.replace(stage=GateStage.WAITING, restored_namespaces=(), servers=())


def _release_after_any_end(call: StepCall, intact: Sequence[AwaitedData]) -> None:
    """Start the pods that ``stop_writers`` has stopped, even after an interruption or a failure.

    Their data is complete in any case, because a source is replaced entirely or not at all.
    """
    planned = {data.key for data in planned_data(call.context)}

    def release(old: Gate) -> Gate:
        gate = old.without(intact)
        is_unfinished = any(data.key in planned for data in gate.awaits)
        return gate if is_unfinished else _ended(gate)

    # After a signal, drkit refuses new processes and requests, and exits soon. This cleanup is exempt, and gets time.
    process.allow_spawning()
    try:
        with shutdown.reverting(), process.cleaning_up():
            gatekeeper(call).change(release)
    except DrkitError as error:
        call.warn(f"pods may still be held back: {error.message}; repeat the command to start them")
