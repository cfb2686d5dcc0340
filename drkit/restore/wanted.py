"""The specification of a cluster restore, its inputs, and the choice of the restore mode."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from drkit.datastore.look import Kind

ETCD, MANIFESTS, PARTS = "etcd", "manifests", "parts"
"""Restore modes: from the datastore, from manifests with a fresh identity, or into an existing cluster."""
SSH, HETZNER, LAB = "ssh", "hetzner", "lab"
"""The providers."""
SERVER, AGENT = "server", "agent"


@dataclass(frozen=True)
class Archive:
    """A source that a step reads, and its size in bytes."""

    source: str
    size: int = 0

    @property
    def details(self) -> dict[str, Any]:
        """The entries for a step's details."""
        return {"source": self.source, "size": self.size}


@dataclass(frozen=True)
class Machine:
    """A machine of the new cluster.

    Attributes:
        name: the name in the configuration and the plan. The provider may use another name if this one is still taken.
        node: the old node that the machine replaces; empty for an additional machine.
        files: that node's files or, as a template, those of another server.
    """

    name: str
    node: str = ""
    files: Archive | None = None


@dataclass(frozen=True)
class Datastore:
    """The type and archive of the datastore to restore."""

    kind: Kind
    archive: Archive


@dataclass(frozen=True)
class Database:
    """A database's name in the target, and the archive to load into it."""

    name: str
    archive: Archive


@dataclass(frozen=True)
class Volume:
    """A claim (``NAMESPACE/NAME`` in the new cluster), its archive, and the node that it was on."""

    claim: str
    archive: Archive
    node: str = ""


@dataclass(frozen=True)
class PostgresCluster:
    """A CloudNativePG cluster (``NAMESPACE/NAME`` in the new cluster) with its databases and roles."""

    name: str
    databases: tuple[Database, ...]
    roles: Archive | None = None


@dataclass(frozen=True)
class Wanted:
    """Everything that determines the steps of a cluster restore.

    Attributes:
        mode: ``etcd``, ``manifests`` or ``parts``.
        provider: ``hetzner``, ``lab``, or ``ssh`` for existing servers.
        servers: the k3s servers. All other nodes join the first one.
        version: the k3s version; empty if unknown.
        manifests: the objects to apply or, in etcd mode, to verify against.
        parts: the objects to apply, as ``NAMESPACE/KIND/NAME``; empty for all.
        namespaces: pairs of old and new namespace names.
        databases: the external databases, which are reached through connection strings.
        dsn_roles: the sources with the roles of the external databases.
        all_roles: create all of those roles, not only the needed ones.
        replace: the new servers take over the old servers' names.
        old_is_dead: skip checking and fencing the old cluster.
        switch_off: the remaining servers of the old cluster may be powered off.
        empty_volumes: the volumes (``NAMESPACE/CLAIM``) and PostgreSQL clusters that have no backup.
        expires: the expiry time of a rehearsal (RFC 3339, UTC); empty for a real restore.
        balancer: whether to plan this step; likewise ``health`` and ``patches``.
        dns: the DNS names to update.
    """

    target: str
    mode: str
    provider: str = SSH
    servers: tuple[Machine, ...] = ()
    agents: tuple[Machine, ...] = ()
    version: str = ""
    datastore: Datastore | None = None
    manifests: Archive | None = None
    parts: tuple[str, ...] = ()
    namespaces: tuple[tuple[str, str], ...] = ()
    clusters: tuple[PostgresCluster, ...] = ()
    databases: tuple[Database, ...] = ()
    dsn_roles: tuple[str, ...] = ()
    all_roles: bool = False
    replace: bool = False
    old_is_dead: bool = False
    switch_off: bool = False
    empty_volumes: tuple[str, ...] = ()
    volumes: tuple[Volume, ...] = ()
    expires: str = ""
    balancer: bool = False
    dns: tuple[str, ...] = ()
    health: bool = False
    patches: bool = False

    @property
    def rehearsal(self) -> dict[str, str]:
        """Additional details for the steps that behave differently in a rehearsal."""
        return {"expires": self.expires} if self.expires else {}

    @property
    def machines(self) -> tuple[tuple[str, Machine], ...]:
        """The role and specification of each machine."""
        return (*((SERVER, machine) for machine in self.servers), *((AGENT, machine) for machine in self.agents))
