"""The rule that a machine has the CPU architecture of the node that it replaces.

Images that were built for one architecture do not start on another, and the files in volumes may depend on it too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.providers.factory import server_architecture
from drkit.steps.base import RestoreContext
from drkit.target.infrastructure import checking_hosts, connect_host, desired_resources
from drkit.target.machines import kubernetes_architecture

_UNAME_SECONDS = 30.0


def check_server_types(context: RestoreContext) -> None:
    """Raise ``PreflightFailed`` if the provider would create servers of another architecture. It is not queried."""
    servers = desired_resources(context).servers
    provider = context.target.provider
    if context.target.creates_servers:
        _compare(context, {server.node_name: server_architecture(provider, server.server_type) for server in servers})


def check_existing_hosts(context: RestoreContext, *, skip_unreachable: bool = False) -> None:
    """Log in to the target's own hosts, and raise ``PreflightFailed`` if they have another architecture."""
    if context.target.creates_servers or context.target.allow_other_architecture:
        return
    if not _recorded_architectures(context.topology):
        return
    nodes = {machine.name: connect_host(context, machine.name) for machine in context.plan.all_machines}
    with process.thread_pool(len(nodes), "uname") as pool:
        answers = {name: pool.submit(_read_architecture, node) for name, node in nodes.items()}
        reached = [name for name in answers if not (skip_unreachable and answers[name].exception())]
        _compare(context, {name: answers[name].result() for name in reached})


def _read_architecture(node: Node) -> str:
    with checking_hosts():
        result = node.run(["uname", "-m"], deadline=_UNAME_SECONDS)
    if result.status != 0:
        raise PreflightFailed(f"{node.name}: cannot read the CPU architecture: {process.tail(result.stderr)}")
    return result.stdout.decode(errors="replace").strip()


def _recorded_architectures(topology: Mapping[str, Any]) -> dict[str, str]:
    """Return the architecture of each old node for which the backup has it, from the API or else over SSH."""
    hosts = fields.mapping(topology, "hosts").items()
    nodes = ((node["name"], node) for node in fields.items(topology, "nodes"))
    recorded = ((name, fields.text(machine, "architecture")) for name, machine in (*hosts, *nodes))
    return {name: kubernetes_architecture(value) for name, value in recorded if value}


def _compare(context: RestoreContext, architectures: Mapping[str, str]) -> None:
    recorded = _recorded_architectures(context.topology)
    differences = []
    if context.target.allow_other_architecture or not recorded:
        return
    for machine in context.plan.all_machines:
        if reported := architectures.get(machine.name):
            new = kubernetes_architecture(reported)
            # An additional machine may have any architecture of the old cluster.
            old = {recorded[machine.old_node]} if machine.old_node in recorded else set(recorded.values())
            if new not in old:
                differences.append(f"{machine.name} is {new} instead of {' or '.join(sorted(old))}")
    if differences:
        section = f"targets.{context.plan.target}"
        choice = f"change {section}.server_type" if context.target.creates_servers else f"list other hosts in {section}"
        raise PreflightFailed(
            "the target has another CPU architecture than the backup, so images may not start: "
            + ", ".join(differences),
            f"{choice}; or, if your images exist for both, set {section}.allow_other_architecture: true",
        )
