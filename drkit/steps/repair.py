"""What a repair has found: which nodes of the live cluster are lost, and what was stored on them.

A *repair* replaces single nodes, or their datastore, and keeps the rest of the cluster. ``drkit.restore.repair`` has
the story.
"""

from enum import StrEnum, auto
from typing import Any

from drkit.common.values import Ref, Value
from drkit.steps.plan_contents import DataLocation, Role

REPAIR_JOURNALS = "lost-nodes"
"""The name under which repairs keep their journals and their lock, in the place of a target's name."""


class Damage(StrEnum):
    """What is wrong with the cluster. Lost workers may come with any but the first two."""

    STOPPED = auto()
    """k3s was stopped on machines that still run."""
    SILENT = auto()
    """Machines do not answer, and the provider can power them on or reset them."""
    NODES = auto()
    """Nodes are lost, and the API server works."""
    QUORUM = auto()
    """Most k3s servers are lost, and one has kept its etcd."""
    DATASTORE = auto()
    """All k3s servers are lost, or the only one has no usable datastore."""


class NodeCondition(StrEnum):
    """What the API server and SSH say about a node."""

    READY = auto()
    RUNNING = auto()
    """k3s runs or keeps starting, but the node is not known to be ready."""
    STOPPED = auto()
    LOST = auto()
    """It is not ready, and SSH does not answer or finds no k3s. Or the user has chosen it with ``--node``."""


class NodeAccess(StrEnum):
    """How far SSH gets at a node's address."""

    NONE = auto()
    REFUSED = auto()
    """A machine runs there, and refuses the login."""
    BLANK = auto()
    """The machine was reinstalled, or k3s was removed from it."""
    READABLE = auto()


class ExaminedNode(Value):
    """A node of the live cluster."""

    name: str
    role: Role
    condition: NodeCondition
    address: str
    """For SSH."""
    ips: tuple[str, ...] = ()
    """The addresses that its Node has, internal ones first."""
    hostname: str = ""
    """The label by which local volumes name it."""
    uid: str = ""
    access: NodeAccess = NodeAccess.NONE

    @property
    def is_lost(self) -> bool:
        return self.condition is NodeCondition.LOST

    @property
    def is_readable(self) -> bool:
        return self.access is NodeAccess.READABLE


class DataDirectory(Value):
    """Where a node has the files of a claim, or of a ``hostPath`` that is named like one."""

    node: str
    claim: Ref
    path: str
    changed_at: float = 0.0
    """When an entry was last added or removed, in seconds since 1970 on the node's clock; 0 if unknown."""


class LostSource(Value):
    """A source whose data was on a lost node. ``selector`` is the argument of the undo that loads it."""

    source: str
    selector: str
    location: DataLocation
    point: str = ""
    """Its newest backup; empty if it has none."""
    volumes: tuple[str, ...] = ()
    """The sources with its files. If the node still answers, these take its place."""
    newer_databases: tuple[str, ...] = ()
    """The databases of its application that have survived."""


class LostData(Value):
    """What was stored on the lost nodes."""

    sources: tuple[LostSource, ...] = ()
    claims: tuple[dict[str, Any], ...] = ()
    """The manifests of the claims that get new volumes."""
    instance_claims: tuple[Ref, ...] = ()
    """The claims of CloudNativePG instances whose cluster has another one. The operator replaces these instances."""
    clusters: tuple[Ref, ...] = ()
    """The CloudNativePG clusters that have no instance left."""
    without_backup: tuple[str, ...] = ()
    files: tuple[LostSource, ...] = ()
    """Each volume, whether it has a backup or not."""


class Repair(Value):
    """The facts on which the plan of a repair depends."""

    damage: Damage
    nodes: tuple[ExaminedNode, ...]
    data: LostData = LostData()
    stranded: tuple[str, ...] = ()
    """The workloads that can run only on lost nodes. Empty if the API server does not work."""
    directories: tuple[DataDirectory, ...] = ()
    """Where the nodes have volumes, as far as the API server and the backups know."""
    working: tuple[str, ...] = ()
    """The nodes that were ready. None is, unless the API server has worked."""

    @property
    def lost(self) -> list[ExaminedNode]:
        return [node for node in self.nodes if node.is_lost]

    @property
    def survivors(self) -> list[ExaminedNode]:
        return [node for node in self.nodes if not node.is_lost]

    @property
    def server(self) -> ExaminedNode | None:
        """The k3s server that keeps its datastore, and that new nodes join. None if the datastore is restored."""
        servers = [node for node in self.survivors if node.role == "server"]
        ready_first = sorted(servers, key=lambda node: node.condition is not NodeCondition.READY)

        return None if self.damage is Damage.DATASTORE else next(iter(ready_first), None)

    @property
    def kept_server(self) -> ExaminedNode | None:
        """The only k3s server, if its machine lives and its datastore is restored."""
        servers = (node for node in self.survivors if node.role == "server")

        return next(servers, None) if self.damage is Damage.DATASTORE else None

    @property
    def needs_api(self) -> bool:
        """Whether the repair brings the API server back by changing the datastore."""
        return self.damage in {Damage.DATASTORE, Damage.QUORUM}

    @property
    def has_api(self) -> bool:
        """Whether the API server works throughout the repair."""
        return self.damage is Damage.NODES

    @property
    def copies_datastore(self) -> bool:
        """Whether the only k3s server is replaced while it works, so that it can hand its datastore on."""
        working_servers = [node for node in self.lost if node.role == "server" and node.name in self.working]

        return self.damage is Damage.DATASTORE and any(node.is_readable for node in working_servers)

    @property
    def copied_dumps(self) -> list[str]:
        """What selects the databases that are dumped once more, because their last instances still work."""
        are_working = all(node.name in self.working and node.is_readable for node in self.lost)

        return [item.selector for item in self.data.sources if item.location.cluster and are_working]


def spare_command(address: str = "ADDRESS") -> str:
    """Return the command that names a spare machine, and does nothing else to a cluster that is broken."""
    return f"drkit init --spare {address} --config-only"
