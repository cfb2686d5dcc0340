"""What of a Hetzner Cloud project belongs to a cluster: the servers are known by name or address. Pure."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from drkit.cluster import fields
from drkit.setup.found import Project

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.setup.found import Machine
    from drkit.topology import hetzner

_PER_SERVER = "server"


def of_cluster(project: hetzner.Project, machines: Sequence[Machine]) -> Project | None:
    """Return the resources of a Hetzner project that the cluster uses, or None if no server matches a node.

    Servers are matched by name or public address. Malformed API fields count as missing.
    """
    names, addresses = {node.name for node in machines}, {node.address for node in machines}
    servers = [
        server
        for server in project.get("servers", [])
        if fields.text(server, "name") in names or fields.text(server, "public_net", "ipv4", "ip") in addresses
    ]
    if not servers:
        return None
    ids = {fields.whole(server, "id") for server in servers}
    balancer = _one([item for item in project.get("load_balancers", []) if ids & _targets(item)])
    networks = {fields.whole(net, "network") for server in servers for net in fields.items(server, "private_net")}
    network = _one([item for item in project.get("networks", []) if fields.whole(item, "id") in networks])
    return Project(
        server_type=_most(fields.text(server, "server_type", "name") for server in servers),
        location=_most(_location(server) for server in servers),
        image=_most(fields.text(server, "image", "name") for server in servers),
        load_balancer=fields.text(balancer, "name"),
        balancer_address=fields.text(balancer, "public_net", "ipv4", "ip"),
        network=fields.text(network, "name"),
        zones=tuple(sorted(name for zone in project.get("zones", []) if (name := fields.text(zone, "name")))),
    )


def _targets(balancer: Any) -> set[int]:
    """Return the ids of a load balancer's target servers, including those selected by label."""
    targets = [target for entry in fields.items(balancer, "targets") for target in (entry, *fields.items(entry, "targets"))]
    return {fields.whole(entry, _PER_SERVER, "id") for entry in targets} - {0}


def _location(server: Any) -> str:
    """Return a server's location. Older API responses have it only under ``datacenter``."""
    return fields.text(server, "location", "name") or fields.text(server, "datacenter", "location", "name")


def _one(found: list[Any]) -> Any:
    return found[0] if len(found) == 1 else None


def _most(names: Iterable[str]) -> str:
    counts = Counter(name for name in names if name)
    return counts.most_common(1)[0][0] if counts else ""
