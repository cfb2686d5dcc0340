"""The refusal to end a pod whose database is in no volume.

Such a database is in a container's own files or in an ``emptyDir``, often because its claim is mounted at another path
than its image uses. It is lost with the pod, and the save of the pod's volumes does not have it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from drkit.backup.recovery_key.risk_record import accepted_risks, outside_risk
from drkit.cluster.kube import fields
from drkit.cluster.workloads.cluster_pods import ClusterPods, without_kind, workload_of
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.sources.inventory.database_servers import FoundServer, find_ephemeral_databases, visible_containers
from drkit.sources.inventory.server_processes import find_server_processes
from drkit.steps.base import RestoreContext
from drkit.steps.plan_contents import PlannedChange
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.gate.held_claims import command_to_keep, find_held_claims
from drkit.target.live_objects import LiveObjects


def check_ephemeral_databases(context: RestoreContext, changes: Sequence[PlannedChange]) -> Iterator[PlannedChange]:
    """Raise ``PreflightFailed`` if the changes would destroy such a database. With ``--no-save``, yield a warning."""
    if context.policies.fills_new_cluster:  # it has no data to lose
        return

    dumped = _entirely_dumped(context)
    accepted = accepted_risks(context.config.cluster.name).read()
    ending = {without_kind(workload): workload for change in changes for workload in change.ends_pods_of}

    for found in _find_in(context, set(ending.values())):
        workload = found.server.workload
        is_saved = workload in dumped and bool(found.server.preset)
        if is_saved or outside_risk(workload.namespace, workload.name) in accepted:
            continue

        loss = f"{found.server.title} in {workload}: {found.reason}"
        if not context.request.no_save:
            raise PreflightFailed(
                f"this undo would end a pod, and destroy data that it cannot save: {loss}",
                "to keep that data, first move it into a claim\n"
                f"if you do not need it: {_command_to_give_up(context, ending[workload])}",
            )

        yield PlannedChange(f"not saved, and lost for good: {loss}", is_warning=True)


def _command_to_give_up(context: RestoreContext, workload: Ref) -> str:
    """Return a command that ends the workload's pods, and loses nothing else. A deleted claim would go with them."""
    if held := find_held_claims(context.shared(LiveObjects), [workload.namespace]):
        return f"{command_to_keep(held)} --no-save"

    return f"kubectl scale -n {workload.namespace} {workload.name.lower()} --replicas=0"


def _entirely_dumped(context: RestoreContext) -> set[Ref]:
    """Return the servers of which the undo saves and loads every database."""
    servers = set()
    for step in context.plan.remaining_steps:
        location = step.data_location(context)
        if location and location.server and not context.request.new_name and not step.databases_not_loaded(context):
            servers.add(location.server)

    return servers


def _find_in(context: RestoreContext, workloads: set[Ref]) -> Iterator[FoundServer]:
    """Ask the nodes on which the workloads run. The last backup may not know their present state."""
    if not workloads:
        return

    live = context.shared(LiveObjects)
    pods = [pod for pod in ClusterPods(live.api).existing() if workload_of(pod) in workloads]
    containers = list(visible_containers(pod for pod in pods if live.has_namespace(fields.namespace(pod))))

    nodes = {}
    for name in {fields.text(container.pod, "spec", "nodeName") for container in containers}:
        if node := connect_target_node(name, context, live.api, context.stack):
            nodes[name] = node

    yield from find_ephemeral_databases(containers, find_server_processes(containers, live.api, nodes))
