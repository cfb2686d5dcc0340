"""How much a cluster bears: its level of high availability, and what the next one takes. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.posture.snapshot import is_etcd_member, is_server

if TYPE_CHECKING:
    from drkit.posture.snapshot import Snapshot

TITLES: Final = (
    "a single node",
    "one control plane, several workers",
    "one control plane, several workers, a separate datastore",
    "three servers with embedded etcd",
    "dedicated etcd nodes",
)
_BEARS: Final = (
    "no node loss; recovery depends on backups",
    "the loss of a worker if workloads are spread, but not the loss of the control plane",
    "the loss of a worker; cluster state also survives the loss of the control-plane node",
    "the loss of any one node",
    "the loss of any one node; the API server and etcd do not compete for resources",
)
_NEXT: Final = (
    ("add at least two workers, so that workloads can fail over", "taint the server to keep workloads off it"),
    (
        "move the datastore to its own machines: an external PostgreSQL, or etcd-only nodes",
        "or go straight to level 3, as most small clusters do: add two servers with embedded etcd",
    ),
    (
        "run three servers (always an odd number) with embedded etcd on different hosts",
        "point agents and kubeconfigs at all servers: use a load balancer on port 6443, or round-robin DNS",
    ),
    (
        "run etcd on three dedicated machines (disable-apiserver, disable-controller-manager, disable-scheduler)",
        "run the control plane on at least two other machines (disable-etcd)",
        "this only pays off under heavy API load; three servers tolerate the same failures",
    ),
    (),
)
SEVERAL: Final = "several servers, a separate datastore"
"""Title of the variant of level 2 that also tolerates the loss of a server."""
_BEAR: Final = "the loss of any one node, including a datastore node if the datastore is replicated"
_AFTER: Final = (
    "make the datastore highly available: use PostgreSQL with automatic failover, or three etcd members",
    "or run three servers (always an odd number) with embedded etcd on different hosts",
)
_QUORUM: Final = 3
_APART: Final = 2
_EXTERNAL: Final = frozenset({"external-etcd", "postgresql"})


@dataclass(frozen=True)
class Level:
    """A cluster's level of high availability.

    Attributes:
        number: 0 to 4.
        bears: the failures that the cluster tolerates.
        why: the observations that determine the level.
        next: steps to the next level; empty at level 4.
    """

    number: int
    title: str
    bears: str
    why: str
    next: tuple[str, ...]

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def level(snapshot: Snapshot) -> Level:
    """Return the availability level that follows from the node roles and the datastore type."""
    nodes = snapshot.of("nodes")
    servers = [node for node in nodes if is_server(node)]
    members = [node for node in nodes if is_etcd_member(node)]
    etcd_only = [node for node in members if not is_server(node)]
    number = 1
    if len(nodes) <= 1:
        number = 0
    elif len(etcd_only) >= _QUORUM and len(servers) > 1:
        number = 4
    elif len(servers) >= _QUORUM and len(members) >= _QUORUM:
        number = 3
    elif etcd_only or snapshot.datastore in _EXTERNAL or (len(servers) > 1 and not (members or snapshot.datastore)):
        number = _APART  # several servers without etcd imply an external datastore
    title, tolerates, next_steps = TITLES[number], _BEARS[number], _NEXT[number]
    if number == _APART and len(servers) > 1:
        title, tolerates, next_steps = SEVERAL, _BEAR, _AFTER
    summary = f"nodes {len(nodes)}, control-plane nodes {len(servers)}, etcd members {len(members)}"
    if snapshot.datastore:
        summary += f"; datastore {snapshot.datastore}"
    server_names = ", ".join(sorted(fields.name(node) for node in servers))
    return Level(number, title, tolerates, f"{summary} ({server_names})" if server_names else summary, next_steps)
