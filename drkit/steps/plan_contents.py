"""What a plan says besides its steps: the sources, the machines, and the data that workloads must wait for."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import Literal

from drkit.common.values import Ref

Role = Literal["server", "agent", "etcd"]
"""A machine with the role ``etcd`` runs a member of an external etcd, and is no node."""


@dataclass(frozen=True)
class PlannedSource:
    """A source that the restore reads, with its recovery point, age in seconds and size in bytes."""

    source: str
    point: str
    age: int
    size: int


@dataclass(frozen=True, kw_only=True)
class PlannedMachine:
    """A machine of the new cluster."""

    name: str
    """The name in the configuration and the plan. The provider may use another name if this one is still taken."""
    role: Role
    old_node: str = ""
    """The node that the machine replaces; empty for an additional machine."""


@dataclass(kw_only=True)
class PendingData:
    """The data that is missing when a rebuilt cluster starts. Each restorer adds what its steps will fill."""

    claims: list[Ref] = field(default_factory=list)
    workloads: list[Ref] = field(default_factory=list)
    """The workloads that get a dump."""
    clusters: list[Ref] = field(default_factory=list)
    """The CloudNativePG clusters that are recreated."""
    offline_sources: list[str] = field(default_factory=list)
    """The volumes and dumps whose pods an undo stops before it saves them."""
    replaced_volumes: list[str] = field(default_factory=list)
    """The PersistentVolumes that are not restored, so that their claims get new ones."""
    reattached_volumes: list[int] = field(default_factory=list)
    """The provider's ids of the old volumes that the new cluster takes over."""


@dataclass(frozen=True, kw_only=True)
class DataLocation:
    """How pods reach the data of one source. They wait at the gate until it is loaded."""

    claims: tuple[Ref, ...] = ()
    host_path: str = ""
    """A directory of a node that pods mount without a claim."""
    hosts: tuple[str, ...] = ()
    """External host names, and Services as ``NAMESPACE/NAME``."""
    cluster: Ref | None = None
    """A CloudNativePG cluster."""
    database: str = ""
    """The name by which clients tell this data from the rest of the same database server."""
    other_databases: tuple[str, ...] = ()
    """The names of that rest."""
    server: Ref | None = None
    """The workload in whose pod a dump is loaded."""
    clients: tuple[Ref, ...] = ()
    """Further workloads that an undo has found to use the data, each as its namespace and ``KIND/NAME``."""

    @property
    def namespace(self) -> str:
        """The namespace that has the data; empty for an external database."""
        objects = (self.server, self.cluster, *self.claims)
        return next((ref.namespace for ref in objects if ref), "")

    @property
    def first_claim(self) -> Ref | None:
        """The claim of the instance with which CloudNativePG starts a new ``cluster``."""
        if self.cluster is None:
            return None

        return Ref(self.cluster.namespace, f"{self.cluster.name}-1")


@dataclass(frozen=True)
class PlannedChange:
    """One line of what an undo shows before it asks."""

    description: str
    overwrites: str = ""
    """The live data that would be lost, such as ``database/shop``. Its source is saved first. Empty saves nothing."""
    _: KW_ONLY
    creates: Ref | None = None
    """The namespace of a new object, and its ``KIND/NAME`` for kubectl."""
    ends_pods_of: tuple[Ref, ...] = ()
    """The workloads whose pods may be stopped or replaced, each as its namespace and ``KIND/NAME``."""
    is_warning: bool = False
    """The line changes nothing. It names what the undo leaves as it is, or what the user has to do."""
