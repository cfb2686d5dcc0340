"""The sets of values that belong together. Only a drill shows whether one reaches a goal."""

from __future__ import annotations

from dataclasses import dataclass

from drkit.common.values import Value
from drkit.config.failover_section import HealthCheckTiming, NodeTiming


@dataclass(frozen=True, kw_only=True)
class FailoverProfile:
    """Times are in seconds.

    Attributes:
        goal: the shortest goal for which the profile is tried first.
        primary_lease: the duration, renew deadline and retry period of the primary's Lease.
        operator_lease: the duration and renew deadline of the operator's leader election.
    """

    name: str
    goal: int
    nodes: NodeTiming
    balancer: HealthCheckTiming
    primary_lease: tuple[int, int, int]
    operator_lease: tuple[int, int]
    connect_timeout: int
    eviction: int


PROFILES = (
    FailoverProfile(
        name="mild",
        goal=45,
        nodes=NodeTiming(grace=20),
        balancer=HealthCheckTiming(interval=5, timeout=3, retries=3),
        primary_lease=(10, 7, 2),
        operator_lease=(15, 10),
        connect_timeout=5,
        eviction=60,
    ),
    FailoverProfile(
        name="fast",
        goal=25,
        nodes=NodeTiming(grace=10, lease=8),
        balancer=HealthCheckTiming(interval=3, timeout=2, retries=3),
        primary_lease=(5, 3, 1),
        operator_lease=(10, 7),
        connect_timeout=3,
        eviction=30,
    ),
    FailoverProfile(
        name="fastest",
        goal=15,
        nodes=NodeTiming(grace=5, lease=4),
        balancer=HealthCheckTiming(interval=3, timeout=1, retries=2),
        primary_lease=(3, 2, 1),
        operator_lease=(5, 3),
        connect_timeout=2,
        eviction=10,
    ),
)
"""The mildest comes first."""


def choose_profile(goal: float, current: str, *, missed: bool) -> FailoverProfile:
    """Return the mildest profile for a goal. It is stricter than the current one if that has missed the goal."""
    names = [profile.name for profile in PROFILES]
    first = names.index(current) + missed if current in names else 0
    return next((profile for profile in PROFILES[first:] if profile.goal <= goal), PROFILES[-1])


class SettingChange(Value):
    """One line of the plan. ``measured`` is the longest that the part of the outage took in the last drills."""

    subject: str
    change: str
    shortens: str
    price: str
    measured: float | None = None
