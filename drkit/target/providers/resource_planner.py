"""Planning of a restore's resources from the backed-up topology and the target's settings. It sends no request.

Each new machine is modeled on the Hetzner server that its node ran on: it gets the same type, image, location, labels,
firewalls and traffic. A setting of the target overrides the recorded one. A machine that replaces no Hetzner server is
*additional*. Public machines that inherit no firewall get drkit's *own firewall*, which the restore creates for them.

The *topology* is the backup's description of the old cluster. The planner reads three parts, which may be missing:

- ``nodes``: the name, labels and addresses of each Kubernetes node.
- ``hosts``: facts from each machine's operating system, such as its addresses and swap space, by name.
- ``hetzner``: unmodified documents of the Hetzner Cloud API (https://docs.hetzner.cloud/), by collection.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.nodes import inventory
from drkit.cluster.topology import ClusterTopology, MachineFacts, RecordedNode, hetzner_resources
from drkit.common.errors import ConfigurationError
from drkit.config.sections import Server, Target
from drkit.target.providers import naming
from drkit.target.providers.base import (
    AGENT,
    ETCD,
    SERVER,
    SSH_PORT,
    WEB_PORTS,
    DesiredFirewall,
    DesiredFloatingIp,
    DesiredLoadBalancer,
    DesiredMachine,
    DesiredNetwork,
    DesiredResources,
    MachineSize,
    OldMachine,
    OldResource,
    SshKey,
)
from drkit.target.providers.hetzner import firewall_rules, old_servers, project
from drkit.target.providers.hetzner.shared_resources import describe_network
from drkit.target.providers.hetzner.ssh_firewall import with_ssh_firewall, without_ssh_firewalls
from drkit.target.providers.plugins import default_balancer, find_plugin

_log = logging.getLogger(__name__)

Raw = Mapping[str, Any]
"""A document of the Hetzner Cloud API, as the topology records it."""

CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
EXAMPLE_SERVER = {"server_type": "cx23", "location": "fsn1", "image": "debian-13"}
"""The values that hints suggest for a Hetzner target."""

_IDENTIFYING_COLLECTIONS = ("networks", "load_balancers", "firewalls", "placement_groups", "ssh_keys")
"""The resources by which the old cluster's project is recognized when its machines no longer exist."""

_BLANK_SNAPSHOT_LABELS = frozenset({"microos-snapshot", "leapmicro-snapshot"})
"""kube-hetzner's Packer templates put these on their snapshots, which have only the operating system."""


class OwnFirewallPlan(NamedTuple):
    """What drkit's own firewall would cover.

    Attributes:
        nodes: names of the machines with a public address that inherit no Hetzner firewall from the backup.
        ports: the ports that are open to everyone, such as ``443/tcp``.
    """

    nodes: list[str]
    ports: list[str]


def plan_resources(
    topology: ClusterTopology,
    target: Target,
    restore_id: str,
    keys: Sequence[str],
    *,
    section: str,
    replace: bool = False,
    replaced_nodes: Mapping[str, str] | None = None,
    keeps_other_nodes: bool = False,
) -> DesiredResources:
    """Return the resources that a restore needs. The target's settings override those in the backup.

    Args:
        topology: the document of the source ``topology``. Empty if the recovery point has none.
        keys: the public keys that may log in. The project's other keys are not added, because access may have been
            revoked on the machines since.
        section: the target's configuration key for messages, such as ``targets.new-cluster``.
        replace: whether the old machines are powered off first, and hand over their Primary IPs.
        replaced_nodes: maps machines with new names to the old nodes that they replace.
        keeps_other_nodes: whether the machines join the old cluster.

    Raises:
        ConfigurationError: a required setting is ambiguous, or missing from both the target and the backup.
    """
    planner = _ResourcePlanner(topology, target, restore_id, section, replaced_nodes or {}, replace=replace)
    desired = planner.plan(keys)
    if keeps_other_nodes:
        return with_ssh_firewall(planner.beside_other_nodes(desired))

    # The firewall that an earlier restore has created lists every machine of that cluster. The new cluster gets a
    # separate one: a firewall has no room for two large clusters, and the old addresses would stay in it.
    from_earlier_restores = [
        name for name in _firewalls_naming_old_machines(desired) if firewall_rules.is_own_firewall(name)
    ]
    return with_ssh_firewall(_with_separate_firewalls(desired, from_earlier_restores))


def plan_own_firewall(topology: ClusterTopology, target: Target, replaced_nodes: Mapping[str, str]) -> OwnFirewallPlan:
    """Return which machines need drkit's own firewall.

    Raises:
        ConfigurationError: as ``plan_resources``.
    """
    # The restore has no id yet. The placeholder affects only names that are not part of the result.
    planner = _ResourcePlanner(
        topology, target, restore_id="plan", section="", replaced_nodes=replaced_nodes, replace=False
    )
    return OwnFirewallPlan(nodes=planner.unprotected_machines(), ports=planner.public_ports())


def require_blank_images(desired: DesiredResources, topology: ClusterTopology, section: str) -> None:
    """Raise ``ConfigurationError`` if a rehearsal's machine would boot from what may be a copy of a live server.

    Its k3s and its tunnels would start at once, before drkit can isolate the machine.
    """
    ordered = {machine.image for machine in desired.servers}

    for server in hetzner_resources(topology, "servers"):
        image = server.get("image") or {}
        is_blank = image.get("name") or not _BLANK_SNAPSHOT_LABELS.isdisjoint(image.get("labels", ()))

        if not is_blank and str(image.get("id")) in ordered:
            raise ConfigurationError(
                f"{server['name']} was made from the snapshot {image['id']}, whose programs could reach the live"
                " cluster before a rehearsal is isolated",
                f"set {section}.image to {EXAMPLE_SERVER['image']}, or to '{image['id']}' if that starts nothing",
            )


def for_rehearsal(desired: DesiredResources, expires: str) -> DesiredResources:
    """Adapt the resources for a rehearsal, which shares none with the live cluster.

    It gets a private network of its own, and a firewall that admits only SSH. The new machines do not inherit the old
    ones' labels, because the selector of a load balancer or a firewall would match them. They all get a public address,
    because a NAT gateway or a jump host is in the live network. Their names get a suffix, but their nodes' do not.

    Args:
        expires: when the rehearsal's resources may be removed (RFC 3339, UTC).
    """
    ssh_ports = [f"{machine.ssh_port or SSH_PORT}/tcp" for machine in desired.servers]
    firewall = firewall_rules.own_firewall(desired.restore_id, ssh_ports)

    machines = tuple(
        replace(
            machine,
            name=naming.machine_name(machine.node_name, desired.restore_id),
            labels={naming.NODE_NAME: machine.node_name},
            firewalls=(firewall.name,),
            placement_group=None,
            public_ipv4=True,
            primary_addresses=(),
            reverse_names={},
        )
        for machine in desired.servers
    )

    network = None
    if live := desired.network:
        own_name = f"drkit-{naming.short_id(desired.restore_id)}"
        network = DesiredNetwork(own_name, live.ip_range, live.subnets, model="" if live.ip_range else live.name)

    return replace(
        desired,
        servers=machines,
        network=network,
        firewalls=(firewall,),
        placement_groups=(),
        balancers=(),
        floating_ips=(),
        volumes=(),
        expires=expires,
    )


def _firewalls_naming_old_machines(desired: DesiredResources) -> list[str]:
    old_addresses = {address for machine in desired.servers for address in machine.old_addresses}
    return [firewall.name for firewall in desired.firewalls if firewall_rules.names_any(firewall.rules, old_addresses)]


def _with_separate_firewalls(desired: DesiredResources, originals: Sequence[str]) -> DesiredResources:
    """Give these firewalls new names in the plan, so that the restore creates them and leaves the originals alone."""
    new_names = naming.new_names(originals, desired.restore_id)
    for original, new_name in new_names.items():
        _log.info("planning firewall %s in place of %s, whose rules name the old machines", new_name, original)

    def renamed(name: str) -> str:
        return new_names.get(name, name)

    firewalls = [replace(firewall, name=renamed(firewall.name)) for firewall in desired.firewalls]
    machines = [replace(machine, firewalls=tuple(map(renamed, machine.firewalls))) for machine in desired.servers]
    return replace(desired, servers=tuple(machines), firewalls=tuple(firewalls))


@dataclass(frozen=True)
class _Machine:
    """A machine to restore.

    Attributes:
        old_server: the API document of the Hetzner server that it replaces. Empty if the backup has none.
    """

    name: str
    role: str
    old_server: Raw

    def has_public(self, family: str) -> bool:
        """Return whether the machine gets a public ``ipv4`` or ``ipv6`` address. By default it gets both."""
        if not self.old_server:
            return True

        return bool(fields.at(self.old_server, "public_net", family))

    @property
    def is_public(self) -> bool:
        return self.has_public("ipv4") or self.has_public("ipv6")

    def was_among(self, targets: Iterable[Raw]) -> bool:
        """Return whether one of these load balancer targets selected the old Hetzner server."""
        if not self.old_server:
            return False

        return any(project.target_matches(target, self.old_server) for target in targets)


class _MachineDefaults(NamedTuple):
    """A provider's settings for new machines. None means that the target or the backup must have a value."""

    server_type: str | None = None
    image: str | None = None
    location: str | None = None


class _ResourcePlanner:
    """Selects the machines to restore, and derives all other resources from them. See ``plan_resources``."""

    def __init__(
        self,
        topology: ClusterTopology,
        target: Target,
        restore_id: str,
        section: str,
        replaced_nodes: Mapping[str, str],
        *,
        replace: bool,
    ) -> None:
        self._target = target
        self._restore_id = restore_id
        self._section = section
        self._replaced_nodes = replaced_nodes
        self._replace = replace
        self._provider = target.provider or "hetzner"

        self._old_nodes: Sequence[RecordedNode] = topology.get("nodes") or ()
        self._machine_facts: Mapping[str, MachineFacts] = topology.get("hosts") or {}
        self._published_ports = topology.get("published_ports", [])

        # Hetzner's networks, server types and load balancers do not apply to other providers.
        self._hetzner_resources: Mapping[str, Sequence[Raw]] = {}
        if self._provider == "hetzner":
            self._hetzner_resources = topology.get("hetzner") or {}

        self._machines = self._select_machines()

    def plan(self, keys: Sequence[str]) -> DesiredResources:
        machines = {machine.name: self._plan_machine(machine) for machine in self._machines}
        firewalls = [_parse_firewall(firewall) for firewall in self._recorded("firewalls")]

        needing_firewall = self.unprotected_machines()
        if needing_firewall:
            own_firewall = firewall_rules.own_firewall(self._restore_id, self.public_ports())
            _log.info("planning firewall %s: %d public machines inherit none", own_firewall.name, len(needing_firewall))
            firewalls.append(own_firewall)
            for name in needing_firewall:
                machines[name] = replace(machines[name], firewalls=(own_firewall.name,))

        without_comments = dict.fromkeys(" ".join(key.split()[:2]) for key in keys)
        return DesiredResources(
            restore_id=self._restore_id,
            servers=tuple(machines.values()),
            keys=tuple(self._ssh_key(number, key) for number, key in enumerate(without_comments, start=1)),
            network=self._network(),
            firewalls=tuple(firewalls),
            placement_groups=tuple(str(group["name"]) for group in self._recorded("placement_groups")),
            balancers=self._balancers(),
            floating_ips=tuple(self._floating_ips()),
            old_servers=self._old_machines(),
            replace=self._replace,
            volumes=tuple(volume["id"] for volume in self._recorded("volumes")),
            old_resources=tuple(self._old_resources()),
        )

    def beside_other_nodes(self, desired: DesiredResources) -> DesiredResources:
        """Give each machine exactly the firewalls and the traffic of the node that it replaces, where that is known.

        drkit's own firewall would keep the other nodes out, and a load balancer gets no other target than it had.
        """
        recorded = {machine.name: machine for machine in self._machines if machine.old_server}
        machines = [
            self._in_place_of(recorded[spec.name], spec) if spec.name in recorded else spec for spec in desired.servers
        ]
        machines = [spec if spec.public_ipv4 or spec.public_ipv6 else replace(spec, firewalls=()) for spec in machines]
        used_firewalls = {name for spec in machines for name in spec.firewalls}

        old_targets = {document["name"]: document.get("targets", ()) for document in self._recorded("load_balancers")}
        balancers = []
        for balancer in desired.balancers:
            targets = balancer.targets
            if balancer.name in old_targets:
                targets = tuple(name for name, old in recorded.items() if old.was_among(old_targets[balancer.name]))
            balancers.append(replace(balancer, targets=targets))

        return replace(
            desired,
            servers=tuple(machines),
            firewalls=tuple(firewall for firewall in desired.firewalls if firewall.name in used_firewalls),
            balancers=tuple(balancers),
            keeps_other_nodes=True,
        )

    def _in_place_of(self, old: _Machine, spec: DesiredMachine) -> DesiredMachine:
        spec = replace(spec, firewalls=self._firewalls(old))

        # The other nodes, and whatever else calls the API, know a k3s server by its private address.
        network = self._choose_recorded("networks", self._target.network, setting="network") or {}
        for attachment in old.old_server.get("private_net", ()):
            if spec.role == SERVER and attachment["network"] == network.get("id"):
                return replace(spec, private_address=attachment["ip"])

        return spec

    def unprotected_machines(self) -> list[str]:
        """Return the names of the public machines that inherit no Hetzner firewall."""
        if self._provider != "hetzner":
            return []

        return [machine.name for machine in self._machines if machine.is_public and not self._firewalls(machine)]

    def public_ports(self) -> list[str]:
        """Return the ports for SSH, the web and public load balancers, those that are published, and the user's.

        If the backup does not show the old servers, a firewall may have kept the published ports closed.
        """
        tcp_ports = [self._target.ssh.port or SSH_PORT, *WEB_PORTS]

        over_public_network = [balancer for balancer in self._balancers() if not balancer.private]
        for balancer in over_public_network:
            for service in balancer.services:
                tcp_ports.extend((service["destination_port"], service["health_check"].get("port")))

        ports = [f"{port}/tcp" for port in tcp_ports if port]
        if self._recorded("servers"):
            ports.extend(self._published_ports)

        ports.extend(self._target.open_ports)
        return list(dict.fromkeys(ports))

    # Which machines are restored, and which ones they replace.

    def _select_machines(self) -> list[_Machine]:
        """Return the machines that the target lists. If it lists none, return the nodes in the backup."""
        configured = [
            *self._configured_machines(self._target.servers, SERVER),
            *self._configured_machines(self._target.agents, AGENT),
            *self._configured_machines(self._target.etcd, ETCD),
        ]
        machines = configured or self._recorded_machines()
        if not machines:
            raise self._config_error("servers", "the names of the nodes to restore: servers: [k3s-mgr]")

        names = [machine.name for machine in machines]
        duplicates = sorted({name for name in names if names.count(name) > 1})
        if duplicates:
            raise self._config_error("servers", f"each name once; {', '.join(duplicates)} is listed twice")

        return machines

    def _configured_machines(self, entries: Iterable[str | Server], role: str) -> list[_Machine]:
        names = [entry if isinstance(entry, str) else str(entry.name) for entry in entries]
        return [_Machine(name, role, self._find_old_server(name)) for name in names]

    def _recorded_machines(self) -> list[_Machine]:
        """Return a machine for each node in the backup, with the k3s servers first."""
        machines: list[_Machine] = []
        for node in self._old_nodes:
            role = SERVER if CONTROL_PLANE in node["labels"] else AGENT
            machines.append(_Machine(node["name"], role, self._find_old_server(node["name"])))

        return sorted(machines, key=lambda machine: machine.role != SERVER)

    def _find_old_server(self, name: str) -> Raw:
        """Return the Hetzner server that a machine replaces, matched by name or else by address. Empty if none does."""
        old_name = self._old_name(name)
        node = next((node for node in self._old_nodes if node["name"] == old_name), None)
        addresses = self._node_addresses(node) if node else self._machine_addresses(old_name)

        for server in self._recorded("servers"):
            if _planned_name(server) == old_name:
                return server

        # Nodes report their own addresses. A compromised node could report those of another node to get its firewall
        # rules, so a Hetzner server that has a node's name is never matched by address.
        node_names = {other["name"] for other in self._old_nodes}
        for server in self._recorded("servers"):
            if _planned_name(server) not in node_names and addresses & project.resource_addresses(server):
                return server

        return {}

    def _old_name(self, name: str) -> str:
        return self._replaced_nodes.get(name) or name

    def _node_addresses(self, node: RecordedNode) -> set[str]:
        """Return the addresses of the Node object and of its machine. They differ if the cluster uses a VPN."""
        machine_addresses = self._machine_addresses(node["name"])
        reported_addresses = {str(address["address"]) for address in node.get("addresses", ())}
        return reported_addresses | machine_addresses

    def _machine_addresses(self, old_name: str) -> set[str]:
        return inventory.machine_addresses(self._machine_facts.get(old_name) or {})

    def _old_machines(self) -> tuple[OldMachine, ...]:
        """Return the machines to fence: all old nodes, and the members of an external etcd that are replaced."""
        addresses = {node["name"]: frozenset(self._node_addresses(node)) for node in self._old_nodes}

        # If the backup lists no nodes, the mapping must stay empty: select_old_servers then takes every Hetzner server
        # in the backup. With an etcd member in the mapping, it would take only that member.
        if self._old_nodes:
            for member in self._machines_with_role(ETCD):
                if old_name := self._replaced_nodes.get(member.name):
                    addresses[old_name] = frozenset(self._machine_addresses(old_name))

        ids = {_planned_name(server): server["id"] for server in self._recorded("servers")}
        return old_servers.select_old_servers(addresses, ids)

    def _old_resources(self) -> Iterable[OldResource]:
        for collection in _IDENTIFYING_COLLECTIONS:
            for resource in self._recorded(collection):
                if "id" in resource:
                    yield OldResource(collection, resource["id"], str(resource["name"]))

    # The settings of one machine.

    def _plan_machine(self, machine: _Machine) -> DesiredMachine:
        old_server = machine.old_server
        defaults = self._machine_defaults()

        recorded_type = fields.text(old_server, "server_type", "name")
        server_type = self._target.server_type or recorded_type or defaults.server_type
        location = self._target.location or project.server_location(old_server) or defaults.location

        inherited_labels = naming.without_drkit_labels(old_server.get("labels") or {})
        old_public_addresses = project.public_addresses(old_server)
        facts = self._machine_facts.get(self._old_name(machine.name), {})
        users = {self._target.ssh.user or "", facts.get("host", {}).get("ssh_user", "")}

        return DesiredMachine(
            name=machine.name,
            node_name=machine.name,
            role=machine.role,
            server_type=self._require_setting("server_type", server_type, machine),
            image=self._image(machine) if defaults.image is None else defaults.image,
            location=self._require_setting("location", location, machine),
            labels={**inherited_labels, naming.NODE_NAME: machine.name},
            firewalls=self._firewalls(machine) if machine.is_public else (),
            placement_group=self._placement_group(old_server),
            public_ipv4=machine.has_public("ipv4"),
            public_ipv6=machine.has_public("ipv6"),
            recorded_size=_size_of(old_server) if server_type == recorded_type else None,
            is_bound_to_location=bool(self._target.location or self._recorded("volumes")),
            primary_addresses=self._primary_ips(old_server, "server"),
            reverse_names=_reverse_names(old_server),
            old_addresses=tuple(sorted(old_public_addresses)),
            swap=facts.get("swap", 0),
            ssh_port=self._target.ssh.port,
            sudo_users=tuple(sorted(users - {"", "root"})),
        )

    def _machine_defaults(self) -> _MachineDefaults:
        if plugin := find_plugin(self._provider):
            return _MachineDefaults(*plugin.default_machine)

        if self._provider == "ssh":  # existing machines offer no choice
            return _MachineDefaults(server_type="host", image="", location="")

        return _MachineDefaults()

    def _image(self, machine: _Machine) -> str:
        recorded = machine.old_server.get("image") or {}
        # A snapshot has no name, only an id.
        image = self._target.image or recorded.get("name") or recorded.get("id")
        return self._require_setting("image", image, machine)

    def _require_setting(self, key: str, value: str | int | None, machine: _Machine) -> str:
        if value is not None:
            return str(value)

        unset = [f"{name}: {example}" for name, example in EXAMPLE_SERVER.items() if not getattr(self._target, name)]
        raise ConfigurationError(
            f"{self._section}.{key}: expected a value such as {EXAMPLE_SERVER[key]}:"
            f" the backup has none for {machine.name}",
            f"for example, add to {self._section}: {{{', '.join(unset)}}}",
        )

    def _firewalls(self, machine: _Machine) -> tuple[str, ...]:
        """Return the names of the firewalls that a machine inherits."""
        if machine.old_server:
            return tuple(self._applied_firewalls(machine.old_server))

        # An additional machine gets the firewalls of a peer, preferably of one with the same role.
        same_role = [peer.old_server for peer in self._machines_with_role(machine.role)]
        for server in (*same_role, *self._recorded("servers")):
            if firewalls := tuple(self._applied_firewalls(server)):
                return firewalls

        return ()

    def _applied_firewalls(self, old_server: Raw) -> Iterable[str]:
        if not old_server:
            return

        for firewall in self._recorded("firewalls"):
            if any(project.target_matches(target, old_server) for target in firewall.get("applied_to", ())):
                yield str(firewall["name"])

    def _placement_group(self, old_server: Raw) -> str | None:
        if not old_server:
            return None

        for group in self._recorded("placement_groups"):
            if old_server["id"] in group.get("servers", ()):
                return str(group["name"])

        return None

    def _primary_ips(self, owner: Raw, kind: str) -> tuple[str, ...]:
        """Return the names of the Primary IPs that outlive their owner, a ``server`` or ``load_balancer``."""
        if not owner:
            return ()

        return tuple(
            str(address["name"])
            for address in self._recorded("primary_ips")
            if project.assignee(address, kind) == owner["id"] and not address.get("auto_delete")
        )

    # The resources that the machines share.

    def _ssh_key(self, number: int, key: str) -> SshKey:
        """Name the first key ``drkit-3fa9c2``, the second one ``drkit-3fa9c2-2``, and so on."""
        name = f"drkit-{naming.short_id(self._restore_id)}"
        if number > 1:
            name += f"-{number}"

        return SshKey(name, key)

    def _network(self) -> DesiredNetwork | None:
        if self._provider != "hetzner":
            return None

        name = self._target.network
        recorded = self._choose_recorded("networks", name, setting="network")
        if recorded is not None:
            return _parse_network(recorded)

        if name is None:
            return None
        return DesiredNetwork(name)  # the backup does not have its settings, so it must exist already

    def _balancers(self) -> tuple[DesiredLoadBalancer, ...]:
        """Return the load balancer that the target names, followed by all others of the cluster."""
        recorded = {document["name"]: self._plan_balancer(document) for document in self._recorded("load_balancers")}

        name = self._target.load_balancer or default_balancer(self._provider)
        if name is None:
            return tuple(recorded.values())

        # If the backup does not have its settings, it must exist already.
        named = recorded.pop(name, None) or DesiredLoadBalancer(name, targets=self._balancer_targets(old_targets=()))
        return (named, *recorded.values())

    def _plan_balancer(self, document: Raw) -> DesiredLoadBalancer:
        targets = self._balancer_targets(document.get("targets", ()))
        balancer = _parse_load_balancer(document, self._target.location, targets)

        # The target may have more k3s servers than the old cluster had, and an agent cannot answer for them.
        if balancer.serves_api and not balancer.may_serve_web:
            targets = tuple(machine.name for machine in self._machines_with_role(SERVER))

        return replace(
            balancer,
            targets=targets,
            foreign_targets=tuple(filter(self._is_foreign, document.get("targets", ()))),
            primary_addresses=self._primary_ips(document, "load_balancer"),
        )

    def _is_foreign(self, target: Raw) -> bool:
        """Return whether a load balancer's target is known to lead to no machine of the old cluster."""
        if not self._old_nodes:  # any Hetzner server may have been an agent
            return False

        is_node = any(fields.text(target, "ip", "ip") in self._node_addresses(node) for node in self._old_nodes)
        return not is_node and not any(project.target_matches(target, server) for server in self._recorded("servers"))

    def _choose_recorded(self, collection: str, name: str | None, *, setting: str) -> Raw | None:
        """Return the recorded resource with this name, or the only one if no name is given. None if there is none.

        Raises:
            ConfigurationError: there are several, so the target's ``setting`` must name one.
        """
        resources = self._recorded(collection)
        if name is not None:
            resources = [resource for resource in resources if resource["name"] == name]
        elif len(resources) > 1:
            names = sorted(resource["name"] for resource in resources)
            raise self._config_error(setting, f"one of {', '.join(names)}")

        return resources[0] if resources else None

    def _balancer_targets(self, old_targets: Sequence[Raw]) -> tuple[str, ...]:
        """Return the names of the old targets' replacements. Fall back to all k3s agents, then to all k3s servers."""
        replacements = [machine for machine in self._machines if machine.was_among(old_targets)]
        targets = replacements or self._machines_with_role(AGENT) or self._machines_with_role(SERVER)
        return tuple(machine.name for machine in targets)

    def _floating_ips(self) -> Iterable[DesiredFloatingIp]:
        by_old_id = {machine.old_server["id"]: machine for machine in self._machines if machine.old_server}

        for address in self._recorded("floating_ips"):
            machine = by_old_id.get(address.get("server"))
            if machine is not None:
                in_use = _used_addresses(address["ip"], self._machine_addresses(self._old_name(machine.name)))
                yield DesiredFloatingIp(str(address["name"]), machine.name, in_use)

    # Helpers of all parts.

    def _recorded(self, collection: str) -> Sequence[Raw]:
        resources = self._hetzner_resources.get(collection, ())

        # An earlier version of drkit has recorded its own firewalls for SSH among the user's.
        return without_ssh_firewalls(resources) if collection == "firewalls" else resources

    def _machines_with_role(self, role: str) -> list[_Machine]:
        return [machine for machine in self._machines if machine.role == role]

    def _config_error(self, key: str, expected: str) -> ConfigurationError:
        return ConfigurationError(f"{self._section}.{key}: expected {expected}")


def _planned_name(server: Raw) -> str:
    return naming.planned_name(server["name"], server.get("labels") or {})


def _size_of(server: Raw) -> MachineSize | None:
    server_type = fields.mapping(server, "server_type")
    if "memory" not in server_type:
        return None

    return MachineSize(server_type["architecture"], server_type["memory"], server_type["disk"])


def _reverse_names(server: Raw) -> dict[int, str]:
    """Return the reverse DNS names that the owner has set. Hetzner's default has the address in it."""
    ipv6_entries = fields.items(server, "public_net", "ipv6", "dns_ptr")
    names = {
        4: fields.text(server, "public_net", "ipv4", "dns_ptr"),
        6: ipv6_entries[0]["dns_ptr"] if ipv6_entries else "",
    }

    return {version: name for version, name in names.items() if name and not name.endswith(".your-server.de")}


def _used_addresses(floating_ip: str, old_addresses: Iterable[str]) -> tuple[str, ...]:
    """Return the old machine's addresses within a Floating IP, which for IPv6 is a network, or else the first one."""
    network = ip_network(floating_ip, strict=False)

    used = []
    for address in sorted(old_addresses):
        with suppress(ValueError):  # a node may report anything
            plain = ip_address(ip_address(address).packed)  # without a zone, which may be any text
            if plain in network:
                used.append(str(plain))

    first = next(iter(network.hosts()))
    return tuple(used) or (str(first),)


def _parse_network(network: Raw) -> DesiredNetwork:
    from hcloud.networks import NetworkRoute, NetworkSubnet  # noqa: PLC0415 - slow to import

    subnets = [NetworkSubnet.from_dict(subnet) for subnet in network.get("subnets", ())]
    routes = [NetworkRoute.from_dict(route) for route in network.get("routes", ())]
    return describe_network(network["name"], network["ip_range"], subnets, routes)


def _parse_firewall(firewall: Raw) -> DesiredFirewall:
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    rules = tuple(FirewallRule.from_dict(rule) for rule in firewall.get("rules", ()))
    return DesiredFirewall(firewall["name"], rules)


def _parse_load_balancer(balancer: Raw, new_location: str | None, targets: tuple[str, ...]) -> DesiredLoadBalancer:
    """Convert an API document into a desired load balancer with new targets and an optional new location."""
    old_targets = balancer.get("targets", ())
    selectors = [target["label_selector"]["selector"] for target in old_targets if "label_selector" in target]

    balancer_type = balancer.get("load_balancer_type") or {}
    old_location = balancer.get("location") or {}
    algorithm = balancer.get("algorithm") or {}
    public_net = balancer.get("public_net") or {}
    labels = balancer.get("labels") or {}

    return DesiredLoadBalancer(
        name=balancer["name"],
        kind=balancer_type.get("name", ""),
        location=new_location or old_location.get("name", ""),
        algorithm=algorithm.get("type", "round_robin"),
        services=tuple(_service_body(service) for service in balancer.get("services", ())),
        targets=targets,
        selector=selectors[0] if selectors else "",
        private=any(target.get("use_private_ip") for target in old_targets),
        public=bool(public_net.get("enabled", True)),
        service_uid=labels.get(project.SERVICE_UID_LABEL, ""),
        degraded_ports={int(port): count for port, count in balancer.get(project.DEGRADED_PORTS, {}).items()},
        ipv6=any(project.target_ipv6(target) for target in old_targets),
    )


def _service_body(service: Raw) -> Raw:
    """Return the request that recreates a service. Responses may have a null ``http``, which requests omit."""
    check = _non_null_fields(service["health_check"], "protocol", "port", "interval", "timeout", "retries", "http")
    forwarding = _non_null_fields(service, "protocol", "listen_port", "destination_port", "http")
    return {**forwarding, "proxyprotocol": bool(service.get("proxyprotocol")), "health_check": check}


def _non_null_fields(document: Raw, *keys: str) -> Raw:
    return {key: document[key] for key in keys if document.get(key) is not None}
