"""What a lab consists of, computed from what was asked for: containers, addresses, volumes, rights. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from drkit.lab.engine import LABEL
from drkit.lab.spec import Datastore

if TYPE_CHECKING:
    from collections.abc import Mapping
    from ipaddress import IPv4Network

    from drkit.lab.spec import LabSpec

ROLE_LABEL = f"{LABEL}.role"
MEMBER_LABEL = f"{LABEL}.member"

CAPABILITIES = (
    *("AUDIT_CONTROL", "AUDIT_READ", "BLOCK_SUSPEND", "DAC_READ_SEARCH", "IPC_LOCK", "IPC_OWNER", "LEASE"),
    *("LINUX_IMMUTABLE", "MAC_ADMIN", "MAC_OVERRIDE", "NET_ADMIN", "NET_BROADCAST", "SYSLOG", "SYS_ADMIN", "SYS_BOOT"),
    *("SYS_MODULE", "SYS_NICE", "SYS_PACCT", "SYS_PTRACE", "SYS_RAWIO", "SYS_TTY_CONFIG", "WAKE_ALARM"),
)
"""The capabilities that a node needs in addition to Docker's defaults.

``--privileged`` fails if root itself is missing a capability (SYS_RESOURCE in many virtual machines). Docker 20.10
rejects BPF, PERFMON and CHECKPOINT_RESTORE, and SYS_TIME would allow setting the host's clock.
"""

DISK_VARIABLE = "LAB_DISK_GIB"
"""Passes the size of ``/var/lib/rancher`` to lab-init."""
_TUN = ("c 10:200 rwm",)
_LOOPS = ("c 10:237 rwm", "b 7:* rwm")
"""Device rules for ``/dev/net/tun``, ``/dev/loop-control`` and ``/dev/loop*`` (Linux: devices.txt)."""

BOX_PORT = 23
SSH_PORT = 22
DNS_PORT = 53
DATABASE_PORT = 5432

NODE_IMAGE = "node"


class Role(StrEnum):
    """The purpose of a container in a lab."""

    SERVER = "server"
    AGENT = "agent"
    BOX = "box"
    BALANCER = "balancer"
    DNS = "dns"
    DATABASE = "database"

    @property
    def is_node(self) -> bool:
        return self in {Role.SERVER, Role.AGENT}

    @property
    def image(self) -> str:
        """The name of the role's image recipe."""
        return NODE_IMAGE if self.is_node else str(self)


_HOST_PART = {Role.DNS: 2, Role.BOX: 3, Role.BALANCER: 4, Role.DATABASE: 5, Role.SERVER: 10, Role.AGENT: 100}
"""A node's number is added to its role's value."""

SPARE = range(200, 255)
"""Reserved for containers that are added to a running lab."""

_STATE = {
    # Persistent state. containerd's overlay mounts also cannot be nested in the container's own overlay.
    Role.SERVER: {"var": "/var", "rancher": "/etc/rancher"},
    Role.AGENT: {"var": "/var", "rancher": "/etc/rancher"},
    Role.BOX: {"home": "/home", "host": "/var/lib/lab"},
    Role.DATABASE: {"data": "/var/lib/postgresql"},
}


@dataclass(frozen=True)
class Container:
    """The specification of a container. ``name`` is its Docker name and ``member`` its hostname."""

    name: str
    member: str
    role: Role
    address: str
    volumes: Mapping[str, str]
    """The mount point of each volume, by name."""
    labels: Mapping[str, str]
    memory: int = 0
    """The memory limit in bytes, or 0 for no limit."""
    disk: int = 0
    """The size of k3s's data directory in GiB, or 0 for no limit."""

    @property
    def tmpfs(self) -> Mapping[str, str]:
        """The tmpfs mount points and their options."""
        return {"/run": "exec", "/run/lock": "", "/tmp": ""} if self.role.is_node else {}  # noqa: S108 - in a container

    @property
    def capabilities(self) -> tuple[str, ...]:
        return CAPABILITIES if self.role.is_node else ()

    @property
    def devices(self) -> tuple[str, ...]:
        """Additional device cgroup rules. lab-init creates the device files."""
        return (*_TUN, *(_LOOPS if self.disk else ())) if self.role.is_node else ()

    @property
    def security_options(self) -> tuple[str, ...]:
        """Options that lift Docker's default profiles, which forbid mounts, namespaces and firewall rules."""
        return ("seccomp=unconfined", "apparmor=unconfined") if self.role.is_node else ()


@dataclass(frozen=True)
class Topology:
    """The network and containers of a lab."""

    spec: LabSpec
    subnet: IPv4Network
    containers: tuple[Container, ...]

    @property
    def network(self) -> str:
        """The name of the Docker network."""
        return full_name(self.spec.name)

    def by_role(self, *roles: Role) -> tuple[Container, ...]:
        return tuple(container for container in self.containers if container.role in roles)

    def the(self, role: Role) -> Container:
        """Return the first container with a role."""
        return self.by_role(role)[0]

    @property
    def nodes(self) -> tuple[Container, ...]:
        """The cluster's nodes, servers first."""
        return self.by_role(Role.SERVER, Role.AGENT)

    @property
    def ingress(self) -> tuple[Container, ...]:
        """The load balancer's targets: the agents, or the servers if there are no agents."""
        return self.by_role(Role.AGENT) or self.by_role(Role.SERVER)

    @property
    def zone(self) -> str:
        """The lab's DNS zone, below the reserved top-level domain ``test`` (RFC 6761)."""
        return f"{self.spec.name}.test"


def full_name(lab: str, *more: str) -> str:
    """Return the Docker name of a lab's network, container or volume."""
    return "-".join(["drkit-lab", lab, *more])


def topology(spec: LabSpec, subnet: IPv4Network) -> Topology:
    """Return the topology for a spec in a /24 subnet."""
    return Topology(spec, subnet, tuple(_container(spec, subnet, *member) for member in _members(spec)))


def images(spec: LabSpec) -> list[str]:
    """Return the names of the image recipes that a lab needs."""
    return sorted({role.image for role, _, _ in _members(spec)})


def beside(lab: Topology, role: Role, member: str, address: str, key: str, labels: Mapping[str, str]) -> Container:
    """Return the specification of a container to add to a running lab.

    Args:
        address: an unused address in ``SPARE_OCTETS``.
        volume_id: distinguishes the volumes from those of an earlier container with the same name.
    """
    name = lab.spec.name
    return Container(
        name=full_name(name, member),
        member=member,
        role=role,
        address=address,
        volumes={full_name(name, member, key, part): path for part, path in _STATE.get(role, {}).items()},
        labels={**labels, LABEL: name, ROLE_LABEL: str(role), MEMBER_LABEL: member},
        **_bounds(lab.spec, role),
    )


def _members(spec: LabSpec) -> list[tuple[Role, str, int]]:
    members = [(Role.DNS, "dns", 0), (Role.BOX, "box", 0), (Role.BALANCER, "balancer", 0)]
    if spec.datastore is Datastore.POSTGRES:
        members.append((Role.DATABASE, "database", 0))
    members += [(Role.SERVER, name, number) for number, name in enumerate(spec.server_names(), 1)]
    members += [(Role.AGENT, name, number) for number, name in enumerate(spec.agent_names(), 1)]
    return members


def _container(spec: LabSpec, subnet: IPv4Network, role: Role, member: str, number: int) -> Container:
    lab = spec.name
    return Container(
        name=full_name(lab, member),
        member=member,
        role=role,
        address=str(subnet[_HOST_PART[role] + number]),
        volumes={full_name(lab, member, part): path for part, path in _STATE.get(role, {}).items()},
        labels={LABEL: lab, ROLE_LABEL: str(role), MEMBER_LABEL: member},
        **_bounds(spec, role),
    )


def _bounds(spec: LabSpec, role: Role) -> dict[str, int]:
    return {"memory": spec.memory * 2**30, "disk": spec.disk} if role.is_node else {}
