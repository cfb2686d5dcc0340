"""The nodes of a cluster, with their names, roles and addresses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.cluster.kube import Api, Object
    from drkit.config.model import Server

NODES = "/api/v1/nodes"
_SERVER_ROLES = ("node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master")
_BY_PREFERENCE = ("ExternalIP", "InternalIP")
"""The backup host is rarely inside the private network. A node's only address is an InternalIP."""


@dataclass(frozen=True)
class Member:
    """A node's name and address, and whether it runs the control plane."""

    name: str
    address: str
    is_server: bool


def nodes(api: Api) -> list[Object]:
    """Return the cluster's Node objects."""
    return [node for page in api.pages(NODES) for node in page["items"]]


def members(configured: Sequence[Server], listed: Iterable[Object]) -> tuple[Member, ...]:
    """Merge the configured servers with the API's nodes, servers first. The configuration takes precedence.

    Servers that only the API lists are included, unless a configured server matches no node by name or address: that
    server could be one of them under another name.

    Args:
        node_objects: empty if the API server is unreachable.
    """
    from_api = {member.name: member for member in map(_member, listed)}
    servers = [
        Member(server.name, server.address or _address_in(from_api, server.name), is_server=True)
        for server in configured
    ]
    identifiers = {server.name for server in servers} | {server.address for server in servers}
    others = [member for member in from_api.values() if not {member.name, member.address} & identifiers]
    if len(from_api) - len(others) >= len(servers):
        servers += [member for member in others if member.is_server]
    agents = [member for member in others if not member.is_server]
    return (*sorted(servers, key=lambda member: member.name), *sorted(agents, key=lambda member: member.name))


def _address_in(known: dict[str, Member], name: str) -> str:
    """Return the address from the API, else the name, which DNS or ssh may resolve."""
    return known[name].address if name in known else name


def _member(node: Object) -> Member:
    metadata = node["metadata"]
    addresses = {entry["type"]: entry["address"] for entry in node.get("status", {}).get("addresses", [])}
    address = next((addresses[kind] for kind in _BY_PREFERENCE if kind in addresses), metadata["name"])
    labels = metadata.get("labels", {})
    return Member(metadata["name"], address, is_server=any(role in labels for role in _SERVER_ROLES))
