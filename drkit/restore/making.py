"""The plan actions that provision servers (``network``, ``server``, ``mark``) and their preflight checks.

The actions are idempotent, because every created resource is labeled with the restore id. They also report which
external settings still refer to the old addresses.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.errors import NodeUnreachable, PreflightFailed, RestoreFailed, SourceFailed
from drkit.process import DeadlineExceeded
from drkit.providers import hostkeys
from drkit.providers.port import ADOPTED
from drkit.restore import rebuild_plan, reissue
from drkit.restore.engine.action import Action
from drkit.restore.etcd import machine as hosts
from drkit.restore.etcd import program
from drkit.restore.etcd.values import Machine, family
from drkit.restore.machines import to_result
from drkit.restore.wanted import SSH
from drkit.topology import nodes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.cluster.node import Node
    from drkit.providers.port import Server
    from drkit.restore.engine.action import Call
    from drkit.restore.ground import Ground

BOOT_SECONDS = 600.0
"""How long a running server may take to accept SSH and get its private address."""
_ASK_SECONDS = 30.0
_AGAIN_SECONDS = 1.0


class Making:
    """The actions that create the network and the servers."""

    def __init__(self, ground: Ground) -> None:
        self._ground = ground

    def actions(self) -> Mapping[str, Action]:
        """Return the actions by name."""
        return {
            rebuild_plan.NETWORK: Action(self.network, again=True),
            rebuild_plan.MAKE: Action(self.server),
            rebuild_plan.MARK: Action(self.mark),
        }

    def preflight(self, restore: str, *, vouched: bool, results: Mapping[str, Mapping[str, Any]] | None = None) -> None:
        """Check that the resources are available and that the old cluster is not in the way.

        Args:
            confirmed_dead: skip the check of the old cluster.
            results: the step results of earlier attempts.

        Raises:
            PreflightFailed: a resource is unavailable, an existing host has an incompatible k3s, or the old cluster is
                alive and cannot be fenced.
            TargetNotEmpty: k3s has run on an existing host, or another restore owns it.
            ConfigurationError: the target's settings contradict each other.
            ProviderFailed: the provider does not respond.
        """
        infra = self._ground
        for note in infra.provider.check(infra.wanted):
            infra.means.reporter.note(note)
        if infra.provider.name == SSH:
            self._see_hosts(restore)
        balancer = infra.wanted.balancer
        if not (vouched or infra.wanted.expires):
            # In all other cases the fence step powers the old servers off in time.
            must_be_off = not infra.replace and balancer is not None and balancer.by_cluster
            infra.see_dead(results or {}, at_once=must_be_off)

    def _see_hosts(self, restore: str) -> None:
        infra = self._ground
        planned = (step for step in infra.means.plan.steps if step.action == rebuild_plan.K3S)
        versions = {step.details["name"]: str(step.details["version"]) for step in planned}
        for name, step in infra.machines.steps.items():
            node = infra.machines.way_to(name, infra.provider.server(infra.wanted, infra.name_of(name)))
            try:
                hosts.see_free(node, restore)
                program.see_version(node, step.details["role"], versions.get(name, ""))
            except (NodeUnreachable, DeadlineExceeded) as error:
                hint = error.hint if isinstance(error, NodeUnreachable) else ""
                raise PreflightFailed(f"{error}; nothing was changed", hint) from error

    def network(self, call: Call) -> dict[str, Any]:
        """Create or adopt the resources that the servers share."""
        resources = self._ground.provider.foundation(self._ground.wanted)
        for resource in resources:
            if resource.became == ADOPTED:
                call.note(f"{resource.kind} {resource.name}: already exists and is adopted")
            elif resource.kind == "network" and _has_cloud_controller(self._ground.topology):
                call.warn(
                    f"the network {resource.name} is new: update the network and token in the Secret kube-system/hcloud"
                    " as soon as the API is up, because no pods are scheduled until Hetzner's cloud controller works"
                )
        return {"things": [{"kind": resource.kind, "name": resource.name, "became": resource.became} for resource in resources]}

    def server(self, call: Call) -> dict[str, Any]:
        """Create or adopt one server, wait for SSH, pin its host key and determine its addresses."""
        infra, name = self._ground, call.step.details["name"]
        created = infra.provider.server(infra.wanted, infra.name_of(name))
        node = infra.machines.way_to(name, created)
        deadline = time.monotonic() + BOOT_SECONDS
        _wait_for(node, deadline)

        def trust(server: Server) -> None:
            infra.machines.way_to(name, server)

        trusted = hostkeys.settle(infra.provider, created, node, trust)
        machine = _placed(node, call.step.details["role"], trusted, deadline)
        old_addresses = infra.old_addresses(name)
        for line in reissue.of_machine(call.step.details["node"], old_addresses, machine.addresses):
            call.reissue(line)
        all_old_addresses = {*old_addresses, *infra.old_interfaces(name)}
        for line in reissue.of_firewalls(infra.wanted.firewalls, call.step.details["node"], all_old_addresses, machine.addresses):
            call.warn(line)
        if name == infra.machines.first:
            for line in reissue.of_cluster(infra.means.plan.mode, machine.addresses):
                call.reissue(line)
        return to_result(trusted, machine)

    def mark(self, call: Call) -> None:
        """Claim a machine for this restore, unless k3s has run on it before."""
        hosts.mark(self._ground.machines.node(call.step.details["name"], call), call.restore)


def _has_cloud_controller(topology: Mapping[str, Any]) -> bool:
    """Return whether Hetzner's cloud controller managed the old nodes, as their ``providerID`` shows."""
    return any(str(node.get("provider_id", "")).startswith("hcloud://") for node in topology.get("nodes") or ())


def _wait_for(node: Node, until: float) -> None:
    while True:
        try:
            node.run(["true"], deadline=_ASK_SECONDS)
        except (NodeUnreachable, DeadlineExceeded) as error:
            if time.monotonic() > until:
                raise RestoreFailed(
                    f"{node.name} exists, but SSH login did not succeed within {BOOT_SECONDS:.0f} s: {error}",
                    "check the server's console, then retry with --resume or start over after --destroy",
                ) from error
            process.pause(_AGAIN_SECONDS)
        else:
            return


def _placed(node: Node, role: Any, server: Server, until: float) -> Machine:
    """Wait for the server's private interface, which may come up after the public one."""
    while True:
        try:
            host = nodes.look(node)
        except SourceFailed as error:
            raise RestoreFailed(error.message, error.hint) from error
        new_node = placed(server, role, host)
        if new_node is not None:
            return new_node
        if time.monotonic() > until:
            raise RestoreFailed(
                f"{node.name}: none of its interfaces has the address {', '.join(server.private)}",
                "use an image that configures the private network through DHCP, as Hetzner's images do",
            )
        process.pause(_AGAIN_SECONDS)


def placed(server: Server, role: Any, host: Mapping[str, Any]) -> Machine | None:
    """Choose a new node's addresses, or return None if its internal address is not on an interface yet.

    Args:
        role: ``server`` or ``agent``.
        host: the interfaces and routes that the machine reports.
    """
    interfaces = {address.partition("/")[0]: str(link["name"]) for link in host["interfaces"] for address in link["addresses"]}
    internal = tuple(_one_of_each(server.private))
    if internal and internal[0] not in interfaces:
        return None
    if not internal:
        internal = tuple(_one_of_each(address for address in server.public if address in interfaces)) or _by_the_way_out(host, interfaces)
    if not internal:
        return None
    external, interface = tuple(_one_of_each(server.public)), interfaces[internal[0]]
    return Machine(server.name, role, internal, external, interface, provider_id=server.provider_id)


def _one_of_each(addresses: Iterable[str]) -> Iterator[str]:
    seen: set[int] = set()
    for address in addresses:
        kind = family(address)
        if kind and kind not in seen:
            seen.add(kind)
            yield address


def _by_the_way_out(host: Mapping[str, Any], own: Mapping[str, str]) -> tuple[str, ...]:
    """Return the addresses of the default route's interface, which k3s uses if ``--node-ip`` is unset."""
    device = next((route.get("dev") for route in host["routes"] if route.get("dst") == "default"), None)
    return tuple(_one_of_each(address for address, interface in own.items() if interface == device))
