"""What has to be known before a cluster is hurt on purpose. Plain frozen values."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from drkit.config.times import Hours
    from drkit.drill.faults.port import Prepared
    from drkit.drill.lease import Held
    from drkit.drill.whole import Problem


@dataclass(frozen=True)
class Member:
    """The health of one etcd member."""

    name: str
    well: bool


@dataclass(frozen=True)
class Budget:
    """A PodDisruptionBudget: the disruptions it currently allows, and its pod count per node."""

    name: str
    allowed: int
    pods: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Backup:
    """The newest verified recovery point, or the oldest of several that a restore needs together.

    Attributes:
        created: None if there is no such point.
        error: why none was found, such as an unreachable vault.
        limit: the maximum age in seconds; None for no limit.
    """

    created: datetime | None = None
    said: str = ""
    limit: float | None = None


@dataclass(frozen=True)
class Facts:
    """The input of the safety checks.

    Attributes:
        lab: whether the cluster is a lab, where every scenario is allowed.
        allowed: the scenarios that are allowed otherwise.
        assessments: in the order of the drill's injections.
        members: the etcd members; empty without embedded etcd.
        lease_holder: another process that holds the cluster's lease.
        hours: when drills may start; None for any time.
        watchdog: the watchdog's host, if any.
        nodes: the nodes that probes can tunnel through.
        restores: descriptions of running or unfinished restores.
        unreachable: descriptions of the services that probes cannot reach.
        local_node: the node that drkit runs on, if any.
        mismatched_servers: provider servers that have a target's name but may belong to another cluster.
        asynchronous: the primary's node for each PostgreSQL cluster with asynchronous replication.
    """

    now: datetime
    lab: bool = False
    allowed: tuple[str, ...] = ()
    prepared: tuple[Prepared, ...] = ()
    problems: tuple[Problem, ...] = ()
    members: tuple[Member, ...] = ()
    held: Held | None = None
    hours: Hours | None = None
    watchdog: str = ""
    backup: Backup = field(default_factory=Backup)
    budgets: tuple[Budget, ...] = ()
    nodes: tuple[str, ...] = ()
    restores: tuple[str, ...] = ()
    silent: tuple[str, ...] = ()
    here: str = ""
    strangers: tuple[str, ...] = ()
    asynchronous: Mapping[str, str] = field(default_factory=dict)
