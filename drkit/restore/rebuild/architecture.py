"""The rule that a machine has the CPU architecture of the node that it replaces.

Images that were built for one architecture do not start on another, and the files in volumes may depend on it too.
A restore checks the rule before it changes anything, unless the target has ``allow_other_architecture``.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import ClusterTopology
from drkit.common import process
from drkit.common.errors import PreflightFailed
from drkit.steps.base import RestoreContext
from drkit.target.infrastructure import checking_machines, connect_existing_machine, desired_resources
from drkit.target.machines import kubernetes_architecture
from drkit.target.providers.factory import machine_architecture

_log = logging.getLogger(__name__)

_UNAME_SECONDS = 30.0


def check_server_types(context: RestoreContext) -> None:
    """Raise ``PreflightFailed`` if the provider would create machines of another architecture. No request is sent."""
    # This comes first, because it also reports an incomplete configuration of a target with existing machines.
    servers = desired_resources(context).servers
    if not context.target.creates_machines:
        return

    provider = context.target.provider
    _compare(context, {server.node_name: machine_architecture(provider, server.server_type) for server in servers})


def check_existing_machines(context: RestoreContext, *, skip_unreachable: bool = False) -> None:
    """Log in to the target's own machines, and raise ``PreflightFailed`` if they have another architecture."""
    if context.target.creates_machines or context.target.allow_other_architecture:
        return
    if not _recorded_architectures(context.topology):
        _log.info("not comparing CPU architectures: the backup has recorded none")
        return

    nodes = {machine.name: connect_existing_machine(context, machine.name) for machine in context.plan.all_machines}
    architectures = {}
    with process.thread_pool(len(nodes), "uname") as pool:
        answers = {name: pool.submit(_read_architecture, node) for name, node in nodes.items()}
        for name, answer in answers.items():
            if skip_unreachable and answer.exception():
                _log.info("not comparing the CPU architecture of %s: it could not be read", name)
            else:
                architectures[name] = answer.result()

    _compare(context, architectures)


def _read_architecture(node: Node) -> str:
    with checking_machines():
        result = node.run(["uname", "-m"], deadline=_UNAME_SECONDS)

    if result.status != 0:
        raise PreflightFailed(f"{node.name}: cannot read the CPU architecture: {process.tail(result.stderr)}")
    return result.stdout.decode(errors="replace").strip()


def _recorded_architectures(topology: ClusterTopology) -> dict[str, str]:
    """Return the architecture of each old node for which the backup has it, from the API or else over SSH."""
    from_ssh = [(name, facts.get("architecture")) for name, facts in topology.get("hosts", {}).items()]
    from_api = [(node["name"], node.get("architecture")) for node in topology.get("nodes", ())]

    return {name: kubernetes_architecture(reported) for name, reported in (*from_ssh, *from_api) if reported}


def _compare(context: RestoreContext, architectures: Mapping[str, str]) -> None:
    """Raise ``PreflightFailed`` for a mismatch. ``architectures`` is by new machine; one without an entry passes."""
    recorded = _recorded_architectures(context.topology)
    if context.target.allow_other_architecture or not recorded:
        return

    differences = []
    for machine in context.plan.all_machines:
        if reported := architectures.get(machine.name):
            new = kubernetes_architecture(reported)
            # An additional machine may have any architecture of the old cluster.
            old = {recorded[machine.old_node]} if machine.old_node in recorded else set(recorded.values())
            if new not in old:
                differences.append(f"{machine.name} is {new} instead of {' or '.join(sorted(old))}")

    if differences:
        section = f"targets.{context.plan.target}"
        choice = (
            f"change {section}.server_type" if context.target.creates_machines else f"list other machines in {section}"
        )
        raise PreflightFailed(
            "the target has another CPU architecture than the backup, so images may not start: "
            + ", ".join(differences),
            f"{choice}; or, if your images exist for both, set {section}.allow_other_architecture: true",
        )
