"""From what a backup knows of the servers, and from what the user wants, what a restore makes. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from drkit.errors import ConfigurationError
from drkit.providers import described, naming
from drkit.providers.values import (
    AGENT,
    SERVER,
    Alternative,
    OldServer,
    SshKey,
    Wanted,
    WantedBalancer,
    WantedFloating,
    WantedNetwork,
    WantedServer,
)
from drkit.topology import nodes, select

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.config.model import Target
    from drkit.providers.described import Raw

CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
LAB_BALANCER = "balancer"
"""The name of a lab's only load balancer."""
_DEFAULTS = {"lab": ("node", "node", "lab"), "ssh": ("host", "", "")}
"""Server type, image and location for providers that offer no choice."""


def wanted(
    topology: Raw,
    target: Target,
    restore_id: str,
    keys: Sequence[str],
    *,
    section: str,
    replace: bool = False,
    stands_for: Raw | None = None,
) -> Wanted:
    """Return the resources that a restore needs. The target's settings override those in the backup.

    Args:
        topology: the document of the source ``topology``. Empty if the recovery point has none.
        keys: the public keys that may log in. The project's other keys are not added, because access may have been
            revoked on the servers since.
        section: the target's configuration key for messages, such as ``clusters.new-cluster``.
        replace: whether the new servers take over the old servers' names.
        replaced_nodes: maps machines with new names to the old nodes that they replace.

    Raises:
        ConfigurationError: a required setting is ambiguous, or missing from both the target and the backup.
    """
    return _Making(topology, target, restore_id, section, stands_for or {}, replace=replace).all(keys)


def rehearsed(wanted: Wanted, expires: str) -> Wanted:
    """Adapt the resources for a rehearsal, which must take no traffic from the live cluster.

    The load balancer, Floating IPs and volumes are left alone. The old servers' labels are not copied, because a load
    balancer's selector would match them. ``expires`` is in RFC 3339, UTC.
    """
    servers = tuple(replace(server, labels={naming.STANDS_FOR: server.was}) for server in wanted.servers)
    return replace(wanted, servers=servers, balancer=None, floating=(), volumes=(), expires=expires)


@dataclass(frozen=True)
class _Node:
    """A node to restore, with the API document of its old server if the backup has one."""

    name: str
    role: str
    raw: Raw


class _Making:
    def __init__(
        self, topology: Raw, target: Target, restore_id: str, section: str, stands_for: Raw, *, replace: bool
    ) -> None:
        self._stands_for = stands_for
        self._target, self._restore_id, self._section, self._replace = target, restore_id, section, replace
        self._provider = target.provider or "hetzner"
        # Hetzner's networks, server types and load balancers do not apply to other providers.
        self._known: Mapping[str, Sequence[Raw]] = topology.get("hetzner") or {} if self._provider == "hetzner" else {}
        self._kube_nodes: Sequence[Raw] = topology.get("nodes") or ()
        self._hosts: Mapping[str, Raw] = topology.get("hosts") or {}
        self._nodes = [*self._of(target.servers, SERVER), *self._of(target.agents, AGENT)] or self._all_there_were()
        if not self._nodes:
            raise self._unsaid("servers", "the names of the nodes to restore: servers: [k3s-mgr]")
        names = [node.name for node in self._nodes]
        if duplicates := sorted({name for name in names if names.count(name) > 1}):
            raise self._unsaid("servers", f"each name once; {', '.join(duplicates)} is listed twice")
        # Existing SSH hosts keep their names.
        keep_names = replace or self._provider == "ssh"
        self._names = naming.new_names(names, restore_id, replace=keep_names)

    def all(self, keys: Sequence[str]) -> Wanted:
        return Wanted(
            restore_id=self._restore_id,
            servers=tuple(self._server(node) for node in self._nodes),
            keys=tuple(self._key(number, key) for number, key in enumerate(keys)),
            network=self._network(),
            firewalls=tuple(described.firewall(raw) for raw in self._known.get("firewalls", ())),
            placement_groups=tuple(str(group["name"]) for group in self._known.get("placement_groups", ())),
            balancer=self._balancer(),
            floating=tuple(self._floating()),
            alternatives=tuple(Alternative(fallback.server_type, fallback.location) for fallback in self._target.alternatives),
            old=self._old(),
            replace=self._replace,
            volumes=tuple(volume["id"] for volume in self._known.get("volumes", ())),
            old_resources=tuple(
                (collection, resource["id"], str(resource["name"]))
                for collection in ("networks", "load_balancers", "firewalls", "placement_groups", "ssh_keys")
                for resource in self._known.get(collection, ())
                if "id" in resource
            ),
        )

    def _old(self) -> tuple[OldServer, ...]:
        """Return an old server for each node, matched by name.

        Nodes report their own addresses. Matching by address would let a compromised node have any server in the
        project powered off.
        """
        ids = {str(server["name"]): server["id"] for server in self._known.get("servers", ())}
        if not self._kube_nodes:  # the backup selected the servers by their configured names
            return tuple(OldServer(name, server_id) for name, server_id in ids.items())
        node_addresses = ((str(node["name"]), frozenset(self._addresses_of(node))) for node in self._kube_nodes)
        return tuple(OldServer(name, ids.get(name), addresses) for name, addresses in node_addresses)

    def _addresses_of(self, node: Raw) -> set[str]:
        """Return the addresses of the Node object and of the host. They differ if the cluster uses a VPN."""
        own = nodes.own_addresses(self._hosts.get(str(node["name"])) or {})
        return {str(address["address"]) for address in node["addresses"]} | own

    def _unsaid(self, key: str, expected: str) -> ConfigurationError:
        return ConfigurationError(f"{self._section}.{key}: expected {expected}")

    def _of(self, named: Iterable[Any], role: str) -> list[_Node]:
        names = [entry if isinstance(entry, str) else str(entry.name) for entry in named]
        return [_Node(name, role, self._server_of(name)) for name in names]

    def _all_there_were(self) -> list[_Node]:
        recorded = [
            _Node(
                str(node["name"]), SERVER if CONTROL_PLANE in node["labels"] else AGENT, self._server_of(node["name"])
            )
            for node in self._kube_nodes
        ]
        return sorted(recorded, key=lambda node: node.role != SERVER)

    def _server_of(self, name: str) -> Raw:
        """Return the old server of a node, matched by address or else by name."""
        name = self._stands_for.get(name) or name
        servers = self._known.get("servers", ())
        node = next((node for node in self._kube_nodes if node["name"] == name), {"name": name, "addresses": ()})
        own = self._addresses_of(node)
        by_address = (server for server in servers if own & select.addresses_of(server))
        by_name = (server for server in servers if server["name"] == name)
        return next(by_address, None) or next(by_name, None) or {}

    def _server(self, node: _Node) -> WantedServer:
        raw, target = node.raw, self._target
        kind, image, location = _DEFAULTS.get(self._provider, (None, None, None))
        public = raw.get("public_net") or {}
        has_public = {family: not raw or bool(public.get(family)) for family in ("ipv4", "ipv6")}
        return WantedServer(
            name=self._names[node.name],
            was=node.name,
            role=node.role,
            server_type=self._said("server_type", node, target.server_type, (raw.get("server_type") or {}), kind),
            image=self._image(node) if image is None else image,
            location=self._said("location", node, target.location, described.location(raw), location),
            labels={**naming.without_marks(raw.get("labels") or {}), naming.STANDS_FOR: node.name},
            firewalls=self._firewalls(node) if any(has_public.values()) else (),
            placement_group=self._group(raw),
            public_ipv4=has_public["ipv4"],
            public_ipv6=has_public["ipv6"],
            primary_addresses=tuple(self._primary(raw, "server")) if self._replace else (),
            swap=self._hosts.get(self._stands_for.get(node.name) or node.name, {}).get("swap", 0),
            ssh_port=target.ssh.port,
        )

    def _said(self, key: str, node: _Node, wished: str | None, known: Raw, default: str | None) -> str:
        value = wished or known.get("name") or default
        if value is None:
            raise self._unsaid(key, f"a value: the backup has none for {node.name}")
        return str(value)

    def _image(self, node: _Node) -> str:
        recorded = node.raw.get("image") or {}
        # A snapshot has no name, only an id.
        value = self._target.image or recorded.get("name") or recorded.get("id")
        if value is None:
            raise self._unsaid("image", f"an image such as debian-13: the backup has none for {node.name}")
        return str(value)

    def _firewalls(self, node: _Node) -> tuple[str, ...]:
        """Return the firewalls of the node's old server. An additional node gets a peer's, preferably of its role."""
        if node.raw:
            return tuple(self._in_front_of(node.raw))
        peers = [peer.raw for peer in self._nodes if peer.role == node.role]
        candidates = (tuple(self._in_front_of(raw)) for raw in (*peers, *self._known.get("servers", ())))
        return next(filter(None, candidates), ())

    def _in_front_of(self, raw: Raw) -> Iterable[str]:
        for firewall in self._known.get("firewalls", ()) if raw else ():
            if any(_means(resource, raw) for resource in firewall.get("applied_to", ())):
                yield str(firewall["name"])

    def _group(self, raw: Raw) -> str | None:
        groups = self._known.get("placement_groups", ()) if raw else ()
        return next((str(group["name"]) for group in groups if raw["id"] in group.get("servers", ())), None)

    def _primary(self, raw: Raw, kind: str) -> Iterable[str]:
        for address in self._known.get("primary_ips", ()) if raw else ():
            if select.assignee(address, kind) == raw["id"] and not address.get("auto_delete"):
                yield str(address["name"])

    def _key(self, number: int, key: str) -> SshKey:
        suffix = f"-{number + 1}" if number else ""
        return SshKey(f"drkit-{naming.short(self._restore_id)}{suffix}", " ".join(key.split()[:2]))

    def _network(self) -> WantedNetwork | None:
        recorded = self._known.get("networks", ())
        if self._provider != "hetzner":
            return None
        if (name := self._target.network) is not None:
            recorded = [raw for raw in recorded if raw["name"] == name]
            return described.network(recorded[0]) if recorded else WantedNetwork(name)
        if len(recorded) > 1:
            raise self._unsaid("network", f"one of {', '.join(sorted(raw['name'] for raw in recorded))}")
        return described.network(recorded[0]) if recorded else None

    def _balancer(self) -> WantedBalancer | None:
        recorded = self._known.get("load_balancers", ())
        name = self._target.load_balancer or (LAB_BALANCER if self._provider == "lab" else None)
        if name is not None:
            recorded = [raw for raw in recorded if raw["name"] == name]
        elif len(recorded) > 1:
            raise self._unsaid("load_balancer", f"one of {', '.join(sorted(raw['name'] for raw in recorded))}")
        if not recorded:
            return None if name is None else WantedBalancer(name, targets=self._behind({}))
        balancer = described.balancer(recorded[0], self._target.location, self._behind(recorded[0]))
        return replace(balancer, primary_addresses=tuple(self._primary(recorded[0], "load_balancer")))

    def _behind(self, raw: Raw) -> tuple[str, ...]:
        """Return the replacements of the old targets. Fall back to all agents, then to all servers."""
        targets = raw.get("targets", ())
        matched = [node for node in self._nodes if node.raw and any(_means(target, node.raw) for target in targets)]
        default = [node for node in self._nodes if node.role == AGENT] or self._nodes
        return tuple(self._names[node.name] for node in matched or default)

    def _floating(self) -> Iterable[WantedFloating]:
        by_id = {node.raw["id"]: node for node in self._nodes if node.raw}
        for address in self._known.get("floating_ips", ()):
            if address.get("server") in by_id:
                yield WantedFloating(str(address["name"]), self._names[by_id[address["server"]].name])


def _means(resource: Raw, server: Raw) -> bool:
    """Return whether a load balancer's or firewall's target matches the server."""
    match resource.get("type"):
        case "server":
            return bool(resource["server"]["id"] == server["id"])
        case "label_selector":
            return select.matches(resource["label_selector"]["selector"], server.get("labels") or {})
        case "ip":
            return resource["ip"]["ip"] in select.addresses_of(server)
        case _:
            return False
