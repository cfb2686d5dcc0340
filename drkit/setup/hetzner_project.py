"""Find the cluster's own resources among all those of a Hetzner Cloud project.

``drkit init`` uses them to write the target for a rebuild, and to confirm that a token is for the right project.
The ``fields`` functions read the API's JSON. They return an empty value or 0 for a missing field, and also for None.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.views.nodes import NodeView
from drkit.target.providers.hetzner import project


@dataclass(frozen=True)
class DiscoveredProject:
    """The cluster's Hetzner Cloud resources. Missing or ambiguous values are empty."""

    server_type: str = ""
    location: str = ""
    image: str = ""
    load_balancer: str = ""
    balancer_address: str = ""
    network: str = ""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The public IPv4 address of each node's server, by the node's name."""


def match_project(resources: project.ProjectResources, nodes: Sequence[NodeView]) -> DiscoveredProject | None:
    """Return the resources of a Hetzner project that the cluster uses, or None if no Hetzner server matches a node.

    Hetzner servers are matched by name or public address. Malformed API fields count as missing.
    """
    servers_by_node = {node.name: _find_server(resources.get("servers", []), node) for node in nodes}
    servers = [server for server in servers_by_node.values() if server]
    if not servers:
        return None

    server_ids = {fields.integer(server, "id") for server in servers}
    balancers = [item for item in resources.get("load_balancers", []) if server_ids & _target_ids(item)]
    balancer = _single_or_none(balancers)

    network_ids = {fields.integer(net, "network") for server in servers for net in fields.items(server, "private_net")}
    networks = [item for item in resources.get("networks", []) if fields.integer(item, "id") in network_ids]
    network = _single_or_none(networks)

    return DiscoveredProject(
        server_type=_most_common(fields.text(server, "server_type", "name") for server in servers),
        location=_most_common(project.server_location(server) for server in servers),
        image=_most_common(fields.text(server, "image", "name") for server in servers),
        load_balancer=fields.text(balancer, "name"),
        balancer_address=_public_address(balancer),
        network=fields.text(network, "name"),
        addresses={name: _public_address(server) for name, server in servers_by_node.items() if server},
    )


def _find_server(servers: Sequence[Any], node: NodeView) -> Any:
    by_name = [server for server in servers if fields.text(server, "name") == node.name]
    by_address = [server for server in servers if _public_address(server) in node.ips]

    return next(iter(by_name or by_address), None)


def _public_address(resource: Any) -> str:
    return fields.text(resource, "public_net", "ipv4", "ip")


def _target_ids(balancer: Any) -> set[int]:
    """Return the ids of the Hetzner servers behind a load balancer, including those selected by label."""
    targets = []
    for target in fields.items(balancer, "targets"):
        selected_by_label = fields.items(target, "targets")
        targets += [target, *selected_by_label]

    ids = {fields.integer(target, "server", "id") for target in targets}
    return ids - {0}  # 0 comes from the entry of a label selector, which has no id itself


def _single_or_none(candidates: list[Any]) -> Any:
    return candidates[0] if len(candidates) == 1 else None


def _most_common(names: Iterable[str]) -> str:
    counts = Counter(name for name in names if name)
    return max(counts, key=lambda name: counts[name], default="")
