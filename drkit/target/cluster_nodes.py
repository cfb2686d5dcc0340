"""SSH access to a node of the target by its name in Kubernetes, whether this restore has built the cluster or not."""

from __future__ import annotations

from contextlib import ExitStack

from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import NodeView
from drkit.config.sections import Server
from drkit.steps.base import StepCall
from drkit.target.admin_api import admin_api
from drkit.target.machines import TargetMachines


def connect_target_node(node_name: str, call: StepCall, stack: ExitStack) -> Node | None:
    """Return a lazy connection that lasts at least as long as ``stack``, or None if there is no such node."""
    machines = call.context.shared(TargetMachines)
    target = call.context.target
    if machines.planned:
        return next((machines.node(name) for name, node in machines.node_names().items() if node == node_name), None)
    if server := machines.rebuilt_earlier().get(node_name):
        return machines.connect(node_name, server)
    members = inventory.merge_members((), NodeView.read_all(admin_api(call)))
    addresses = {member.name: member.address for member in members}
    for host in (*target.servers, *target.agents):
        if isinstance(host, Server) and host.address:
            addresses[host.name] = host.address
    if node_name not in addresses:
        return None
    node = connect_node(node_name, addresses[node_name], machines.ssh)
    if isinstance(node, SshNode):
        stack.callback(node.close)
    return node
