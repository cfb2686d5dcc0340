"""The servers and related resources that a restore needs, as immutable values.

The terms are those of the Hetzner Cloud API (https://docs.hetzner.cloud/). Other providers translate or reject them.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

    from hcloud.firewalls import FirewallRule
    from hcloud.networks import NetworkRoute, NetworkSubnet


_RESTORE_ID = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
SERVER, AGENT = "server", "agent"


@dataclass(frozen=True)
class DesiredNetwork:
    """A private network. An existing network with this name is adopted unchanged."""

    name: str
    ip_range: str = ""
    """Empty if unknown. The network must then exist already."""
    subnets: tuple[NetworkSubnet, ...] = ()
    routes: tuple[NetworkRoute, ...] = ()
    vswitches: tuple[NetworkSubnet, ...] = ()
    """The subnets of dedicated servers. A vSwitch cannot be ordered through the API, so they are not recreated."""

    @property
    def nat_gateway(self) -> str | None:
        """The address that the network sends traffic for the internet to."""
        return next((route.gateway for route in self.routes if route.destination == "0.0.0.0/0"), None)


@dataclass(frozen=True)
class DesiredFirewall:
    """A firewall for public addresses. An existing firewall with this name is adopted unchanged."""

    name: str
    rules: tuple[FirewallRule, ...]


@dataclass(frozen=True)
class SshKey:
    """A public key that may log in. An existing entry with the same key is adopted."""

    name: str
    public_key: str


@dataclass(frozen=True)
class DesiredServer:
    """A server to create.

    Attributes:
        node_name: the name of the node that the server replaces.
        role: the k3s role, ``server`` or ``agent``.
        primary_addresses: names of the old server's Primary IPs to take over.
        swap: bytes of swap space.
        ssh_port: the port of sshd, or None for the default.
    """

    name: str
    node_name: str
    role: str
    server_type: str
    image: str
    location: str
    labels: Mapping[str, str] = field(default_factory=dict)
    firewalls: tuple[str, ...] = ()
    placement_group: str | None = None
    public_ipv4: bool = True
    public_ipv6: bool = True
    primary_addresses: tuple[str, ...] = ()
    swap: int = 0
    ssh_port: int | None = None


@dataclass(frozen=True)
class ServerFallback:
    """A fallback for a sold-out server type: another type, another location, or both."""

    server_type: str | None = None
    location: str | None = None


@dataclass(frozen=True)
class OldServer:
    """A server of the old cluster, as recorded in the backup.

    Attributes:
        id: the provider's id. If it was not recorded, the server is identified by its name and one of ``addresses``.
    """

    name: str
    id: int | None = None
    addresses: frozenset[str] = frozenset()


@dataclass(frozen=True)
class DesiredLoadBalancer:
    """A load balancer. An existing one with this name is adopted with its address, services and type.

    Attributes:
        services: the API request body of each port.
        targets: names of the new servers that receive traffic.
        selector: the label selector of the old targets. Empty if they were listed individually.
        private: whether targets are reached by their private addresses.
        managed_by_cluster: whether the cluster's cloud controller manages the load balancer.
        ipv6: whether targets are reached by their public IPv6 addresses.
        primary_addresses: names of its Primary IPs, which are reused if they still exist.
    """

    name: str
    kind: str = ""
    """The load balancer type. If empty, the load balancer must exist already."""
    location: str = ""
    algorithm: str = "round_robin"
    services: tuple[Mapping[str, Any], ...] = ()
    targets: tuple[str, ...] = ()
    selector: str = ""
    private: bool = False
    public: bool = True
    managed_by_cluster: bool = False
    ipv6: bool = False
    primary_addresses: tuple[str, ...] = ()


@dataclass(frozen=True)
class DesiredFloatingIp:
    """An existing Floating IP and the new server to assign it to."""

    name: str
    server: str


@dataclass(frozen=True)
class DesiredResources:
    """All resources that one restore needs.

    Attributes:
        restore_id: stored as a label on every created resource.
        replace: whether new servers take over the names of ``old_servers``, which are powered off and renamed but never
            deleted.
        expires: when a rehearsal's resources expire (RFC 3339, UTC). Empty for a real restore.
        volumes: the provider's ids of the volumes that the cluster keeps using.
        old_resources: collection, id and name of resources that identify the old cluster's project.

    Raises:
        ValueError: the restore's id is not a valid label value.
    """

    restore_id: str
    servers: tuple[DesiredServer, ...]
    keys: tuple[SshKey, ...] = ()
    network: DesiredNetwork | None = None
    firewalls: tuple[DesiredFirewall, ...] = ()
    placement_groups: tuple[str, ...] = ()
    balancer: DesiredLoadBalancer | None = None
    floating_ips: tuple[DesiredFloatingIp, ...] = ()
    alternatives: tuple[ServerFallback, ...] = ()
    old_servers: tuple[OldServer, ...] = ()
    replace: bool = False
    expires: str = ""
    volumes: tuple[int, ...] = ()
    old_resources: tuple[tuple[str, int, str], ...] = ()

    def __post_init__(self) -> None:
        if not _RESTORE_ID.fullmatch(self.restore_id):
            raise ValueError(
                f"{self.restore_id!r} is not a valid restore id: use lower-case letters, digits and hyphens"
            )

    def server(self, name: str) -> DesiredServer:
        """Return the server with this new name."""
        return next(server for server in self.servers if server.name == name)
