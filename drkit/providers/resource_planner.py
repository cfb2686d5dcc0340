"""Planning of a restore's resources from the backed-up topology and the target's settings.

The topology contains unmodified documents of the Hetzner Cloud API (https://docs.hetzner.cloud/).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.nodes import inventory
from drkit.common.errors import ConfigurationError
from drkit.config.sections import Target
from drkit.providers import naming
from drkit.providers.base import (
    AGENT,
    ETCD,
    SERVER,
    SSH_PORT,
    DesiredFirewall,
    DesiredFloatingIp,
    DesiredLoadBalancer,
    DesiredNetwork,
    DesiredResources,
    DesiredServer,
    ServerFallback,
    SshKey,
)
from drkit.providers.hetzner import firewall_rules, old_servers, project
from drkit.providers.hetzner.shared_resources import describe_network
from drkit.providers.plugins import default_balancer, find_plugin

Raw = Mapping[str, Any]


_CLOUD_CONTROLLER_LABEL = "hcloud-ccm/service-uid"
"""Hetzner's cloud controller puts this label on the load balancers that it manages."""

CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
EXAMPLE_SERVER = {"server_type": "cx23", "location": "fsn1", "image": "debian-13"}
"""The values that hints suggest for a Hetzner target."""
_DEFAULTS = {"ssh": ("host", "", "")}
"""Server type, image and location for providers that offer no choice."""


def parse_network(raw: Raw) -> DesiredNetwork:
    """Convert an API document into a desired network."""
    from hcloud.networks import NetworkRoute, NetworkSubnet  # noqa: PLC0415 - slow to import

    subnets = map(NetworkSubnet.from_dict, raw.get("subnets", ()))
    routes = map(NetworkRoute.from_dict, raw.get("routes", ()))
    return describe_network(raw["name"], raw["ip_range"], list(subnets), list(routes))


def parse_firewall(raw: Raw) -> DesiredFirewall:
    """Convert an API document into a desired firewall."""
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    return DesiredFirewall(raw["name"], tuple(FirewallRule.from_dict(rule) for rule in raw.get("rules", ())))


def parse_load_balancer(raw: Raw, new_location: str | None, targets: tuple[str, ...]) -> DesiredLoadBalancer:
    """Convert an API document into a desired load balancer with new targets and an optional new location."""
    selectors = [
        target["label_selector"]["selector"] for target in raw.get("targets", ()) if "label_selector" in target
    ]
    return DesiredLoadBalancer(
        name=raw["name"],
        kind=(raw.get("load_balancer_type") or {}).get("name", ""),
        location=new_location or (raw.get("location") or {}).get("name", ""),
        algorithm=(raw.get("algorithm") or {}).get("type", "round_robin"),
        services=tuple(_service_body(service) for service in raw.get("services", ())),
        targets=targets,
        selector=selectors[0] if selectors else "",
        private=any(target.get("use_private_ip") for target in raw.get("targets", ())),
        public=bool((raw.get("public_net") or {}).get("enabled", True)),
        managed_by_cluster=_CLOUD_CONTROLLER_LABEL in (raw.get("labels") or {}),
        ipv6=any(project.target_ipv6(target) for target in raw.get("targets", ())),
    )


def _service_body(raw: Raw) -> Raw:
    """Return the request that recreates a service. Responses may have a null ``http``, which requests omit."""
    check = _select_fields(raw["health_check"], "protocol", "port", "interval", "timeout", "retries", "http")
    service = _select_fields(raw, "protocol", "listen_port", "destination_port", "http")
    return {**service, "proxyprotocol": bool(raw.get("proxyprotocol")), "health_check": check}


def _select_fields(raw: Raw, *keys: str) -> Raw:
    return {key: raw[key] for key in keys if raw.get(key) is not None}


def plan_resources(
    topology: Raw,
    target: Target,
    restore_id: str,
    keys: Sequence[str],
    *,
    section: str,
    replace: bool = False,
    replaced_nodes: Raw | None = None,
) -> DesiredResources:
    """Return the resources that a restore needs. The target's settings override those in the backup.

    Args:
        topology: the document of the source ``topology``. Empty if the recovery point has none.
        keys: the public keys that may log in. The project's other keys are not added, because access may have been
            revoked on the servers since.
        section: the target's configuration key for messages, such as ``targets.new-cluster``.
        replace: whether the new servers take over the old servers' names.
        replaced_nodes: maps machines with new names to the old nodes that they replace.

    Raises:
        ConfigurationError: a required setting is ambiguous, or missing from both the target and the backup.
    """
    desired = _ResourcePlanner(topology, target, restore_id, section, replaced_nodes or {}, replace=replace).plan(keys)
    # An earlier restore's own firewall has no room for two large clusters, and the old addresses would stay in it.
    return _copy_firewalls(desired, filter(firewall_rules.is_own_firewall, _naming_old_servers(desired)))


def plan_own_firewall(topology: Raw, target: Target, replaced_nodes: Raw) -> tuple[list[str], list[str]]:
    """Return the public nodes that the backup has no Hetzner firewall for, and the ports that drkit's own one opens.

    Raises:
        ConfigurationError: as ``plan_resources``.
    """
    planner = _ResourcePlanner(topology, target, "plan", "", replaced_nodes, replace=False)
    return planner.unprotected_nodes(), planner.public_ports()


def for_rehearsal(desired: DesiredResources, expires: str) -> DesiredResources:
    """Adapt the resources for a rehearsal, which must take no traffic from the live cluster.

    The load balancer, Floating IPs and volumes are left alone. The old servers' labels are not copied, because a load
    balancer's selector would match them. A firewall whose rules would change is copied. ``expires`` is in RFC 3339,
    UTC.
    """
    desired = _copy_firewalls(desired, _naming_old_servers(desired))
    servers = tuple(replace(server, labels={naming.NODE_NAME: server.node_name}) for server in desired.servers)
    return replace(desired, servers=servers, balancer=None, floating_ips=(), volumes=(), expires=expires)


def _naming_old_servers(desired: DesiredResources) -> list[str]:
    old = {address for server in desired.servers for address in server.old_addresses}
    return [firewall.name for firewall in desired.firewalls if firewall_rules.names_any(firewall.rules, old)]


def _copy_firewalls(desired: DesiredResources, originals: Iterable[str]) -> DesiredResources:
    names = naming.new_names(list(originals), desired.restore_id, replace=False)
    firewalls = tuple(replace(firewall, name=names.get(firewall.name, firewall.name)) for firewall in desired.firewalls)
    servers = tuple(
        replace(server, firewalls=tuple(names.get(name, name) for name in server.firewalls))
        for server in desired.servers
    )
    return replace(desired, servers=servers, firewalls=firewalls)


@dataclass(frozen=True)
class _Node:
    """A node to restore, with the API document of its old server if the backup has one."""

    name: str
    role: str
    raw: Raw

    def has_public(self, family: str) -> bool:
        return not self.raw or bool(fields.at(self.raw, "public_net", family))

    @property
    def is_public(self) -> bool:
        return self.has_public("ipv4") or self.has_public("ipv6")


class _ResourcePlanner:
    def __init__(
        self, topology: Raw, target: Target, restore_id: str, section: str, replaced_nodes: Raw, *, replace: bool
    ) -> None:
        self._replaced_nodes = replaced_nodes
        self._target = target
        self._restore_id = restore_id
        self._section = section
        self._replace = replace
        self._provider = target.provider or "hetzner"
        # Hetzner's networks, server types and load balancers do not apply to other providers.
        self._recorded: Mapping[str, Sequence[Raw]] = (
            topology.get("hetzner") or {} if self._provider == "hetzner" else {}
        )
        self._kube_nodes: Sequence[Raw] = topology.get("nodes") or ()
        self._hosts: Mapping[str, Raw] = topology.get("hosts") or {}
        self._nodes = [
            *self._configured_nodes(target.servers, SERVER),
            *self._configured_nodes(target.agents, AGENT),
            *self._configured_nodes(target.etcd, ETCD),
        ] or self._recorded_nodes()
        if not self._nodes:
            raise self._config_error("servers", "the names of the nodes to restore: servers: [k3s-mgr]")
        names = [node.name for node in self._nodes]
        if duplicates := sorted({name for name in names if names.count(name) > 1}):
            raise self._config_error("servers", f"each name once; {', '.join(duplicates)} is listed twice")
        # Existing SSH hosts keep their names.
        keep_names = replace or self._provider == "ssh"
        self._names = naming.new_names(names, restore_id, replace=keep_names)

    def plan(self, keys: Sequence[str]) -> DesiredResources:
        servers = [self._server(node) for node in self._nodes]
        firewalls = [parse_firewall(raw) for raw in self._recorded.get("firewalls", ())]
        if not self._target.allow_no_firewall and (unprotected := self.unprotected_nodes()):
            firewalls.append(own := firewall_rules.own_firewall(self._restore_id, self.public_ports()))
            servers = [replace(new, firewalls=(own.name,)) if new.node_name in unprotected else new for new in servers]
        return DesiredResources(
            restore_id=self._restore_id,
            servers=tuple(servers),
            keys=tuple(self._key(number, key) for number, key in enumerate(keys)),
            network=self._network(),
            firewalls=tuple(firewalls),
            placement_groups=tuple(str(group["name"]) for group in self._recorded.get("placement_groups", ())),
            balancer=self._balancer(),
            floating_ips=tuple(self._floating_ips()),
            alternatives=tuple(
                ServerFallback(fallback.server_type, fallback.location) for fallback in self._target.alternatives
            ),
            old_servers=old_servers.select_old_servers(
                {str(node["name"]): frozenset(self._node_addresses(node)) for node in self._old_hosts()},
                {str(server["name"]): server["id"] for server in self._recorded.get("servers", ())},
            ),
            replace=self._replace,
            volumes=tuple(volume["id"] for volume in self._recorded.get("volumes", ())),
            old_resources=tuple(
                (collection, resource["id"], str(resource["name"]))
                for collection in ("networks", "load_balancers", "firewalls", "placement_groups", "ssh_keys")
                for resource in self._recorded.get(collection, ())
                if "id" in resource
            ),
        )

    def unprotected_nodes(self) -> list[str]:
        """Return the public nodes that inherit no Hetzner firewall."""
        nodes = self._nodes if self._provider == "hetzner" else ()
        return [node.name for node in nodes if node.is_public and not self._firewalls(node)]

    def public_ports(self) -> list[str]:
        """Return the ports for drkit, for the web, for a load balancer without a private network, and the user's."""
        balancer = self._balancer()
        services = balancer.services if balancer and not balancer.private else ()
        balanced = [port for item in services for port in (item["destination_port"], item["health_check"].get("port"))]
        ports = filter(None, (self._target.ssh.port or SSH_PORT, 80, 443, *balanced))
        return list(dict.fromkeys((*(f"{port}/tcp" for port in ports), *self._target.open_ports)))

    def _old_hosts(self) -> list[Raw]:
        """Return the old nodes, and the etcd hosts that are replaced."""
        names = (self._replaced_nodes.get(node.name) for node in self._nodes if node.role == ETCD)
        return [*self._kube_nodes, *({"name": name, "addresses": ()} for name in names if name and self._kube_nodes)]

    def _node_addresses(self, node: Raw) -> set[str]:
        """Return the addresses of the Node object and of the host. They differ if the cluster uses a VPN."""
        own = inventory.host_addresses(self._hosts.get(str(node["name"])) or {})
        return {str(address["address"]) for address in node.get("addresses", ())} | own

    def _config_error(self, key: str, expected: str) -> ConfigurationError:
        return ConfigurationError(f"{self._section}.{key}: expected {expected}")

    def _not_recorded_error(self, key: str, node: _Node) -> ConfigurationError:
        unset = [f"{name}: {value}" for name, value in EXAMPLE_SERVER.items() if not getattr(self._target, name)]
        return ConfigurationError(
            f"{self._section}.{key}: expected a value such as {EXAMPLE_SERVER[key]}:"
            f" the backup has none for {node.name}",
            f"for example, add to {self._section}: {{{', '.join(unset)}}}",
        )

    def _configured_nodes(self, entries: Iterable[Any], role: str) -> list[_Node]:
        names = [entry if isinstance(entry, str) else str(entry.name) for entry in entries]
        return [_Node(name, role, self._find_old_server(name)) for name in names]

    def _recorded_nodes(self) -> list[_Node]:
        recorded = [
            _Node(
                str(node["name"]),
                SERVER if CONTROL_PLANE in node["labels"] else AGENT,
                self._find_old_server(node["name"]),
            )
            for node in self._kube_nodes
        ]
        return sorted(recorded, key=lambda node: node.role != SERVER)

    def _find_old_server(self, name: str) -> Raw:
        """Return the old server of a node, matched by name or else by address.

        Nodes report their own addresses. With another node's server, a compromised one would get its firewall rules.
        """
        name = self._replaced_nodes.get(name) or name
        servers = self._recorded.get("servers", ())
        node = next((node for node in self._kube_nodes if node["name"] == name), {"name": name, "addresses": ()})
        own = self._node_addresses(node)
        taken = {node["name"] for node in self._kube_nodes}
        unnamed = (server for server in servers if server["name"] not in taken)
        by_address = (server for server in unnamed if own & project.resource_addresses(server))
        by_name = (server for server in servers if server["name"] == name)
        return next(by_name, None) or next(by_address, None) or {}

    def _server(self, node: _Node) -> DesiredServer:
        raw = node.raw
        target = self._target
        plugin = find_plugin(self._provider)
        kind, image, location = plugin.default_server if plugin else _DEFAULTS.get(self._provider, (None, None, None))
        return DesiredServer(
            name=self._names[node.name],
            node_name=node.name,
            role=node.role,
            server_type=self._resolve_setting(
                "server_type", node, target.server_type, fields.text(raw, "server_type", "name"), kind
            ),
            image=self._image(node) if image is None else image,
            location=self._resolve_setting("location", node, target.location, project.server_location(raw), location),
            labels={**naming.without_drkit_labels(raw.get("labels") or {}), naming.NODE_NAME: node.name},
            firewalls=self._firewalls(node) if node.is_public else (),
            placement_group=self._placement_group(raw),
            public_ipv4=node.has_public("ipv4"),
            public_ipv6=node.has_public("ipv6"),
            primary_addresses=tuple(self._primary_ips(raw, "server")) if self._replace else (),
            old_addresses=tuple(sorted(project.resource_addresses({"public_net": raw.get("public_net")}))),
            swap=self._hosts.get(self._replaced_nodes.get(node.name) or node.name, {}).get("swap", 0),
            ssh_port=target.ssh.port,
        )

    def _resolve_setting(
        self, key: str, node: _Node, configured: str | None, recorded: str, default: str | None
    ) -> str:
        value = configured or recorded or default
        if value is None:
            raise self._not_recorded_error(key, node)
        return str(value)

    def _image(self, node: _Node) -> str:
        recorded = node.raw.get("image") or {}
        # A snapshot has no name, only an id.
        value = self._target.image or recorded.get("name") or recorded.get("id")
        if value is None:
            raise self._not_recorded_error("image", node)
        return str(value)

    def _firewalls(self, node: _Node) -> tuple[str, ...]:
        """Return the firewalls of the node's old server. An additional node gets a peer's, preferably of its role."""
        if node.raw:
            return tuple(self._applied_firewalls(node.raw))
        peers = [peer.raw for peer in self._nodes if peer.role == node.role]
        candidates = (tuple(self._applied_firewalls(raw)) for raw in (*peers, *self._recorded.get("servers", ())))
        return next(filter(None, candidates), ())

    def _applied_firewalls(self, raw: Raw) -> Iterable[str]:
        for firewall in self._recorded.get("firewalls", ()) if raw else ():
            if any(project.target_matches(resource, raw) for resource in firewall.get("applied_to", ())):
                yield str(firewall["name"])

    def _placement_group(self, raw: Raw) -> str | None:
        groups = self._recorded.get("placement_groups", ()) if raw else ()
        return next((str(group["name"]) for group in groups if raw["id"] in group.get("servers", ())), None)

    def _primary_ips(self, raw: Raw, kind: str) -> Iterable[str]:
        for address in self._recorded.get("primary_ips", ()) if raw else ():
            if project.assignee(address, kind) == raw["id"] and not address.get("auto_delete"):
                yield str(address["name"])

    def _key(self, number: int, key: str) -> SshKey:
        suffix = f"-{number + 1}" if number else ""
        return SshKey(f"drkit-{naming.short_id(self._restore_id)}{suffix}", " ".join(key.split()[:2]))

    def _network(self) -> DesiredNetwork | None:
        recorded = self._recorded.get("networks", ())
        if self._provider != "hetzner":
            return None
        if (name := self._target.network) is not None:
            recorded = [raw for raw in recorded if raw["name"] == name]
            return parse_network(recorded[0]) if recorded else DesiredNetwork(name)
        if len(recorded) > 1:
            raise self._config_error("network", f"one of {', '.join(sorted(raw['name'] for raw in recorded))}")
        return parse_network(recorded[0]) if recorded else None

    def _balancer(self) -> DesiredLoadBalancer | None:
        recorded = self._recorded.get("load_balancers", ())
        name = self._target.load_balancer or default_balancer(self._provider)
        if name is not None:
            recorded = [raw for raw in recorded if raw["name"] == name]
        elif len(recorded) > 1:
            raise self._config_error("load_balancer", f"one of {', '.join(sorted(raw['name'] for raw in recorded))}")
        if not recorded:
            return None if name is None else DesiredLoadBalancer(name, targets=self._balancer_targets({}))
        balancer = parse_load_balancer(recorded[0], self._target.location, self._balancer_targets(recorded[0]))
        return replace(balancer, primary_addresses=tuple(self._primary_ips(recorded[0], "load_balancer")))

    def _balancer_targets(self, raw: Raw) -> tuple[str, ...]:
        """Return the replacements of the old targets. Fall back to all agents, then to all servers."""
        targets = raw.get("targets", ())
        matched = [
            node
            for node in self._nodes
            if node.raw and any(project.target_matches(target, node.raw) for target in targets)
        ]
        default = [node for node in self._nodes if node.role == AGENT]
        default = default or [node for node in self._nodes if node.role == SERVER]
        return tuple(self._names[node.name] for node in matched or default)

    def _floating_ips(self) -> Iterable[DesiredFloatingIp]:
        by_id = {node.raw["id"]: node for node in self._nodes if node.raw}
        for address in self._recorded.get("floating_ips", ()):
            if address.get("server") in by_id:
                yield DesiredFloatingIp(str(address["name"]), self._names[by_id[address["server"]].name])
