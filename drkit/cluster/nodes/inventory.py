"""The nodes of a cluster: list them, connect to them, and collect the facts that a rebuild needs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.cluster.k3s import API_PORT, node_api_port
from drkit.cluster.nodes.connect import connect_node
from drkit.common.errors import KubeRefused, KubeUnreachable

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.cluster.kube.api import KubeApi, Object
    from drkit.cluster.nodes.node import Node
    from drkit.common.config.sections import ClusterConfig, Server


NODES = "/api/v1/nodes"
_SERVER_ROLES = ("node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master")
_ADDRESS_PREFERENCE = ("ExternalIP", "InternalIP")
"""The backup host is rarely inside the private network. A node's only address is an InternalIP."""


@dataclass(frozen=True)
class ClusterMember:
    """A node's name and address, and whether it runs the control plane."""

    name: str
    address: str
    is_server: bool
    api_port: int = API_PORT


def list_nodes(api: KubeApi) -> list[Object]:
    """Return the cluster's Node objects."""
    return [node for page in api.pages(NODES) for node in page["items"]]


def merge_members(configured: Sequence[Server], node_objects: Iterable[Object]) -> tuple[ClusterMember, ...]:
    """Merge the configured servers with the API's nodes, servers first. The configuration takes precedence.

    Servers that only the API lists are included, unless a configured server matches no node by name or address: that
    server could be one of them under another name.

    Args:
        node_objects: empty if the API server is unreachable.
    """
    from_api = {member.name: member for member in map(_parse_member, node_objects)}
    servers = [_configured_member(server, from_api) for server in configured]
    identifiers = {server.name for server in servers} | {server.address for server in servers}
    others = [member for member in from_api.values() if not {member.name, member.address} & identifiers]
    if len(from_api) - len(others) >= len(servers):
        servers += [member for member in others if member.is_server]
    agents = [member for member in others if not member.is_server]
    return (*sorted(servers, key=lambda member: member.name), *sorted(agents, key=lambda member: member.name))


def _configured_member(server: Server, from_api: dict[str, ClusterMember]) -> ClusterMember:
    """Complete a configured server from its Node. Without an address it keeps its name, which ssh may resolve."""
    by_address = (member for member in from_api.values() if member.address == server.address)
    listed = from_api.get(server.name) or next(by_address, ClusterMember(server.name, server.name, is_server=True))
    return ClusterMember(server.name, server.address or listed.address, is_server=True, api_port=listed.api_port)


def _parse_member(node: Object) -> ClusterMember:
    metadata = node["metadata"]
    addresses = {entry["type"]: entry["address"] for entry in node.get("status", {}).get("addresses", [])}
    address = next((addresses[kind] for kind in _ADDRESS_PREFERENCE if kind in addresses), metadata["name"])
    labels = metadata.get("labels", {})
    return ClusterMember(
        metadata["name"], address, is_server=any(role in labels for role in _SERVER_ROLES), api_port=node_api_port(node)
    )


def cluster_machines(cluster: ClusterConfig, client: KubeApi | None) -> tuple[ClusterMember, ...]:
    """Return the cluster's machines, or only the configured servers if the API request fails."""
    try:
        listed = list_nodes(client) if client is not None else []
    except (KubeUnreachable, KubeRefused):
        listed = []
    return merge_members(cluster.servers, listed)


def connect_machine(cluster: ClusterConfig, machine: ClusterMember) -> Node:
    """Return a connection to one of the cluster's machines."""
    return connect_node(machine.name, machine.address, cluster.ssh)
