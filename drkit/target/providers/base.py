"""The interface through which a restore creates or adopts resources, with its requests and results.

A restore describes all that it needs as ``DesiredResources``, and passes them to a ``Provider``. To *adopt* a resource
is to use one that exists already, instead of creating it.

The other terms are those of the Hetzner Cloud API (https://docs.hetzner.cloud/), which calls a machine a server. Other
providers translate or reject them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from hcloud.firewalls import FirewallRule
    from hcloud.networks import NetworkRoute, NetworkSubnet


# What was done with a resource.
CREATED = "created"
ADOPTED = "adopted"
REMOVED = "removed"
REVERTED = "reverted"
RETAINED = "retained"

# The health of a load balancer's target.
HEALTHY = "healthy"
UNHEALTHY = "unhealthy"
UNKNOWN = "unknown"

# The roles of a machine: k3s server, k3s agent, or member of an external etcd.
SERVER = "server"
AGENT = "agent"
ETCD = "etcd"

SSH_PORT = 22
WEB_PORTS = (80, 443)
_API_PORT = 6443

OLD_IS_DEAD_HINT = (
    "if the machines are lost for good, add --old-is-dead (they are not checked, so two clusters could write)"
)

_RESTORE_ID = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""A valid label value: up to 63 characters, with no hyphen at either end."""


class Provider(Protocol):
    """A source of machines and related resources for a restore.

    Every call can be interrupted and repeated. Created resources carry the restore's id, so the next call adopts them.
    Changed resources carry their original state, so ``destroy`` can revert them. Calls for different machines may run
    concurrently.

    All calls raise:
        ProviderFailed: the provider rejects a request or times out.
        ConfigurationError: the request is impossible, such as an unknown location.
    """

    @property
    def name(self) -> str:
        """The provider's name in the configuration."""
        ...

    def check(self, desired: DesiredResources) -> tuple[str, ...]:
        """Check that all resources can be provided, and return warnings. Changes nothing.

        Raises:
            PreflightFailed: some resources cannot be provided. The message lists them.
        """
        ...

    def ensure_shared_resources(self, desired: DesiredResources) -> tuple[ResourceResult, ...]:
        """Create or adopt the network, firewalls, SSH keys and placement groups.

        This also changes the old cluster's resources. It detaches the volumes from old machines that are off, and keeps
        the load balancers from selecting the new machines by their labels. With ``replace``, it removes the load
        balancer targets whose public addresses the new machines take over.
        """
        ...

    def ensure_machine(self, desired: DesiredResources, name: str) -> ProvisionedMachine:
        """Create or adopt a machine, and wait until it runs. Call ``ensure_shared_resources`` first.

        This first renames the old machine that has the name. With ``desired.replace``, it also powers that one off.
        With ``desired.old_is_dead``, the new machine gets another name or address if the old one cannot give it up.
        """
        ...

    def machine_addresses(self, desired: DesiredResources) -> frozenset[str]:
        """Return the addresses of the restore's machines, including unfinished ones. Changes nothing."""
        ...

    def running_machines(self, restore_id: str) -> dict[str, frozenset[str]]:
        """Return the addresses of the restore's machines that are not powered off, by name. Changes nothing."""
        ...

    def store_host_keys(self, server: ProvisionedMachine, host_keys: tuple[str, ...]) -> ProvisionedMachine:
        """Replace the recorded host keys of a machine; see ``first_boot.replace_bootstrap_key``.

        Args:
            host_keys: the machine's own key, followed by the bootstrap key while that may still be in use. The
                bootstrap key is the temporary one that drkit passed in when it created the machine.
        """
        ...

    def old_machine_statuses(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        """Return the status of each machine of the old cluster. Changes nothing."""
        ...

    def take_over_volumes(self, desired: DesiredResources) -> None:
        """Make the cluster's volumes available to the new machines alone, or raise ``PreflightFailed``."""
        ...

    def fence(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        """Remove the old machines from the load balancers, power them off and return their status.

        A provider that cannot do this reports them as not off. So it does for a machine that cannot be powered
        off, if ``desired.old_is_dead``.
        """
        ...

    def power_on_old_machines(self, desired: DesiredResources) -> None:
        """Power on the old machines that the provider has. Call ``destroy`` first, so that only one cluster runs."""
        ...

    def restart_old_machines(self, desired: DesiredResources) -> tuple[str, ...]:
        """Power on the old machines that are off, reset those that run, and return the names of both.

        A machine that the provider cannot restart causes only a warning. This does not wait for the machines to boot.
        """
        ...

    def ensure_load_balancers(self, desired: DesiredResources) -> tuple[ProvisionedLoadBalancer, ...]:
        """Create or adopt each load balancer, and route it to the new machines."""
        ...

    def target_health(self, desired: DesiredResources, balancer: DesiredLoadBalancer) -> tuple[TargetHealth, ...]:
        """Return the health of the new machines at one of ``desired.balancers``."""
        ...

    def get_dns_record(self, name: str, kind: str) -> DnsRecordSet | None:
        """Return a record set, or None if it does not exist.

        Args:
            name: fully qualified, without a trailing dot.
            kind: the record type, such as ``A``.

        Raises:
            PreflightFailed: the provider has no zone for the name.
        """
        ...

    def set_dns_record(self, restore_id: str, record: DnsRecordSet) -> DnsChange:
        """Create or update a record set. Repeated calls return the state from before the first call.

        Raises:
            PreflightFailed: the provider has no zone for the name.
        """
        ...

    def destroy(self, restore_id: str) -> tuple[ResourceResult, ...]:
        """Delete the resources that the restore created, and revert those that it changed.

        A created resource that other machines or a later restore use is ``RETAINED``. Fenced machines stay off.
        """
        ...

    def expired_rehearsals(self, now: datetime) -> tuple[str, ...]:
        """Return the ids of all expired rehearsals, regardless of which machine started them."""
        ...

    def hourly_price(self, desired: DesiredResources, volume_gb: float) -> HourlyPrice:
        """Return what the machines would cost now, together with new volumes of this total size. Changes nothing."""
        ...


@dataclass(frozen=True, kw_only=True)
class HourlyPrice:
    """What each started hour costs, in a currency such as ``EUR``. The default is for machines that are free."""

    amount: float = 0.0
    currency: str = ""

    def cost(self, seconds: float) -> float:
        """Return what the machines cost if they exist for this long."""
        return self.amount * max(1, math.ceil(seconds / 3600))

    def format(self, amount: float) -> str:
        """Return an amount in this currency, rounded up to cents: ``0.03 EUR``."""
        cents = math.ceil(round(amount * 100, 6))
        return f"{cents / 100:.2f} {self.currency}".rstrip()


# Requests: what a restore needs.


@dataclass(frozen=True)
class DesiredResources:
    """All resources that one restore needs, and those of the old cluster that they replace.

    Attributes:
        restore_id: stored as a label on every created resource.
        replace: whether ``old_servers`` are powered off before the new machines exist, and hand over their addresses.
        old_is_dead: whether the user has confirmed that ``old_servers`` cannot come back. A request about one of them
            may then fail with a warning.
        keeps_other_nodes: whether the machines replace only some nodes of a cluster, whose others keep their traffic.
        expires: when a rehearsal's resources expire (RFC 3339, UTC). Empty for a real restore.
        volumes: the provider's ids of the volumes that the cluster keeps using.
        old_resources: resources that identify the old cluster's project.
        cloud_config: the user's own settings for cloud-init on the nodes. They may contain secrets.

    Raises:
        ValueError: the restore's id is not a valid label value.
    """

    restore_id: str
    servers: tuple[DesiredMachine, ...]
    keys: tuple[SshKey, ...] = ()
    network: DesiredNetwork | None = None
    firewalls: tuple[DesiredFirewall, ...] = ()
    placement_groups: tuple[str, ...] = ()
    balancers: tuple[DesiredLoadBalancer, ...] = ()
    floating_ips: tuple[DesiredFloatingIp, ...] = ()
    old_servers: tuple[OldMachine, ...] = ()
    _: KW_ONLY
    replace: bool = False
    old_is_dead: bool = False
    keeps_other_nodes: bool = False
    expires: str = ""
    volumes: tuple[int, ...] = ()
    old_resources: tuple[OldResource, ...] = ()
    cloud_config: Mapping[str, Any] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        if not _RESTORE_ID.fullmatch(self.restore_id):
            raise ValueError(
                f"{self.restore_id!r} is not a valid restore id: use lower-case letters, digits and hyphens"
            )

    def server(self, name: str) -> DesiredMachine:
        """Return the machine with this new name, which must be among ``servers``."""
        return next(server for server in self.servers if server.name == name)


@dataclass(frozen=True)
class DesiredMachine:
    """A machine to create.

    Attributes:
        name: the name that the machine gets at the provider. Only in a rehearsal does it differ from ``node_name``.
        node_name: its name in Kubernetes, such as ``k3s-w1``.
        role: ``SERVER`` or ``AGENT`` for a node, or ``ETCD`` for a member of an external etcd.
        firewalls: names of firewalls in ``DesiredResources.firewalls``.
        recorded_size: that of ``server_type``, if the backup has it.
        is_bound_to_location: whether no other location may stand in if this one is sold out.
        primary_addresses: names of the old machine's Primary IPs. Only ``replace`` takes them from that machine.
        reverse_names: the old machine's own reverse DNS names, by IP version.
        private_address: the old machine's address in the private network to take over; empty for any.
        old_addresses: the old machine's public addresses according to the provider.
        swap: bytes of swap space.
        ssh_port: the port of sshd, or None for the default.
        sudo_users: the accounts beside root that get the restore's SSH keys, and sudo without a password.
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
    _: KW_ONLY
    public_ipv4: bool = True
    public_ipv6: bool = True
    recorded_size: MachineSize | None = None
    is_bound_to_location: bool = False
    primary_addresses: tuple[str, ...] = ()
    reverse_names: Mapping[int, str] = field(default_factory=dict)
    private_address: str = ""
    old_addresses: tuple[str, ...] = ()
    swap: int = 0
    ssh_port: int | None = None
    sudo_users: tuple[str, ...] = ()


class MachineSize(NamedTuple):
    """What a server type has. ``architecture`` is ``x86`` or ``arm``."""

    architecture: str
    memory_gb: float
    disk_gb: float


@dataclass(frozen=True)
class DesiredNetwork:
    """A private network. An existing network with this name is adopted unchanged."""

    name: str
    ip_range: str = ""
    """Empty if unknown. The network, or its ``model``, must then exist already."""
    subnets: tuple[NetworkSubnet, ...] = ()
    routes: tuple[NetworkRoute, ...] = ()
    vswitches: tuple[NetworkSubnet, ...] = ()
    """The subnets of dedicated machines. A vSwitch cannot be ordered through the API, so they are not recreated."""
    model: str = ""
    """An existing network from which a new one takes its range and its subnets."""

    @property
    def nat_gateway(self) -> str | None:
        """The address that the network sends traffic for the internet to, or None if it has no such route."""
        return next((route.gateway for route in self.routes if route.destination == "0.0.0.0/0"), None)


@dataclass(frozen=True)
class DesiredFirewall:
    """A firewall for public addresses. An existing firewall with this name is adopted with its rules."""

    name: str
    rules: tuple[FirewallRule, ...]


@dataclass(frozen=True)
class SshKey:
    """A public key that may log in. An existing entry with the same key is adopted."""

    name: str
    public_key: str


@dataclass(frozen=True)
class DesiredLoadBalancer:
    """A load balancer. An existing one with this name is adopted with its address, services and type.

    Attributes:
        services: the API request body of each port.
        targets: names of the new machines that receive traffic.
        selector: the label selector of the old targets. Empty if they were listed individually.
        private: whether targets are reached by their private addresses.
        service_uid: the Service for which the cluster's cloud controller manages it, as in the backup. Empty if none.
        foreign_targets: the API documents of the recorded targets outside the cluster. They keep their traffic.
        degraded_ports: for each port that had unhealthy targets at the backup, the number of the other targets.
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
    _: KW_ONLY
    private: bool = False
    public: bool = True
    service_uid: str = ""
    foreign_targets: tuple[Mapping[str, Any], ...] = ()
    degraded_ports: Mapping[int, int] = field(default_factory=dict)
    ipv6: bool = False
    primary_addresses: tuple[str, ...] = ()

    @property
    def is_recorded(self) -> bool:
        """Whether the backup has its settings."""
        return bool(self.kind)

    @property
    def ports(self) -> set[int]:
        """The ports that it listens on, as far as they are recorded."""
        return {service["listen_port"] for service in self.services}

    @property
    def dead_ports(self) -> set[int]:
        """The ports at which every target was unhealthy at the backup."""
        return {port for port, count in self.degraded_ports.items() if count == 0}

    @property
    def may_serve_web(self) -> bool:
        """Whether it has a port for HTTP or HTTPS that does not lead to the API server, or its ports are unknown."""
        others = [service for service in self.services if service["destination_port"] != _API_PORT]
        return not self.is_recorded or any(service["listen_port"] in WEB_PORTS for service in others)

    @property
    def serves_api(self) -> bool:
        """Whether it listens on the port of Kubernetes' API server, or forwards to that."""
        return any(_API_PORT in {service["listen_port"], service["destination_port"]} for service in self.services)


@dataclass(frozen=True)
class DesiredFloatingIp:
    """An existing Floating IP and the new machine to assign it to."""

    name: str
    server: str
    addresses: tuple[str, ...]
    """What the machine must accept: the IPv4 address, or the used addresses of the IPv6 network."""


@dataclass(frozen=True)
class OldMachine:
    """A machine of the old cluster, as recorded in the backup.

    Attributes:
        id: the provider's id. If it was not recorded, the machine is identified by its name and one of ``addresses``.
    """

    name: str
    id: int | None = None
    addresses: frozenset[str] = frozenset()


class OldResource(NamedTuple):
    """A resource as recorded in the backup, such as ``("networks", 4711, "k3s")``."""

    collection: str
    id: int
    name: str


# Results: what a provider reports.


@dataclass(frozen=True)
class ResourceResult:
    """A provider resource and what was done with it.

    Attributes:
        kind: a noun for messages, such as ``load balancer``.
        outcome: ``CREATED``, ``ADOPTED``, ``REMOVED``, ``REVERTED``, or ``RETAINED`` if the resource is still needed.
    """

    kind: str
    name: str
    outcome: str


@dataclass(frozen=True)
class ProvisionedMachine:
    """A machine that has been created or adopted.

    Attributes:
        name: the provider's name for the machine.
        node_name: the name of the node that it replaces.
        address: the address for SSH.
        public: its public addresses.
        private: its addresses in private networks.
        host_keys: trusted keys as ``ssh-ed25519 AAAA…``. Empty if the user's known_hosts applies.
        has_bootstrap_key: whether the last of ``host_keys`` is the key passed in at creation.
        provider_id: the value for the node's ``spec.providerID``, if there is one.
    """

    name: str
    node_name: str
    address: str
    public: tuple[str, ...] = ()
    private: tuple[str, ...] = ()
    host_keys: tuple[str, ...] = ()
    server_type: str = ""
    location: str = ""
    _: KW_ONLY
    has_bootstrap_key: bool = False
    provider_id: str = ""


@dataclass(frozen=True)
class ProvisionedLoadBalancer:
    """A load balancer with its public addresses, or its private ones if it has no others.

    Attributes:
        outcome: ``CREATED`` or ``ADOPTED``.
        targets: names of the new machines that receive traffic.
    """

    name: str
    addresses: tuple[str, ...]
    outcome: str
    targets: tuple[str, ...]
    private: tuple[str, ...] = ()
    """Its addresses in the private network."""


@dataclass(frozen=True)
class TargetHealth:
    """The health of one target port: ``healthy``, ``unhealthy`` or ``unknown`` (not checked yet)."""

    target: str
    port: int
    status: str


@dataclass(frozen=True)
class OldMachineStatus:
    """The provider's view of a machine of the old cluster.

    Attributes:
        off: whether the machine is certainly powered off or deleted.
        exists: whether the provider has it. An unknown machine may still be running elsewhere.
    """

    name: str
    _: KW_ONLY
    off: bool
    exists: bool = False
    addresses: frozenset[str] = frozenset()


@dataclass(frozen=True)
class DnsRecordSet:
    """The DNS records of one name and type. ``ttl`` is in seconds, or None for the zone's default."""

    name: str
    kind: str
    values: tuple[str, ...]
    ttl: int | None = None
    _: KW_ONLY
    proxied: bool = False
    """Whether the name resolves to Cloudflare's proxy, which forwards requests to ``values``."""


@dataclass(frozen=True)
class DnsChange:
    """A change of a record set. ``before`` is None if the set was created."""

    before: DnsRecordSet | None
    after: DnsRecordSet


@dataclass(frozen=True, kw_only=True)
class ProviderVolume:
    """A block storage volume. ``server`` is the id of the machine that it is attached to, or None if it is detached."""

    location: str
    server: int | None
