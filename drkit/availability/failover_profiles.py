"""The profiles of ``drkit drill harden --failover``: sets of timeouts that belong together, from mild to strict.

A stricter profile shortens a failover, but mistakes a short stall for a failure sooner. Only a drill shows whether it
reaches the user's goal, which is the longest acceptable outage.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import NamedTuple

from drkit.common.values import Value
from drkit.config.failover_section import HealthCheckTiming, NodeTiming

_log = logging.getLogger(__name__)


class PrimaryLease(NamedTuple):
    """The timing of the Lease that a CloudNativePG primary holds, in seconds."""

    duration: int
    renew_deadline: int
    retry_period: int


class OperatorLease(NamedTuple):
    """The timing of the leader election of CloudNativePG's operator, in seconds."""

    duration: int
    renew_deadline: int


@dataclass(frozen=True, kw_only=True)
class FailoverProfile:
    """A value for each timeout on the path of a failover, in seconds.

    Attributes:
        goal: the shortest goal for which the profile is tried first. A goal of 30 s starts with ``fast`` (25).
        nodes: a node counts as lost after ``grace`` without a heartbeat. It sends one every quarter of ``lease``.
        connect_timeout: how long a pooler tries to connect to PostgreSQL.
        eviction: how long pods stay on a node that counts as lost.
    """

    name: str
    goal: int
    nodes: NodeTiming
    balancer: HealthCheckTiming
    primary_lease: PrimaryLease
    operator_lease: OperatorLease
    connect_timeout: int
    eviction: int


PROFILES = (
    FailoverProfile(
        name="mild",
        goal=45,
        nodes=NodeTiming(grace=20),
        balancer=HealthCheckTiming(interval=5, timeout=3, retries=3),
        primary_lease=PrimaryLease(duration=10, renew_deadline=7, retry_period=2),
        operator_lease=OperatorLease(duration=15, renew_deadline=10),
        connect_timeout=5,
        eviction=60,
    ),
    FailoverProfile(
        name="fast",
        goal=25,
        nodes=NodeTiming(grace=10, lease=8),
        balancer=HealthCheckTiming(interval=3, timeout=2, retries=3),
        primary_lease=PrimaryLease(duration=5, renew_deadline=3, retry_period=1),
        operator_lease=OperatorLease(duration=10, renew_deadline=7),
        connect_timeout=3,
        eviction=30,
    ),
    FailoverProfile(
        name="fastest",
        goal=15,
        nodes=NodeTiming(grace=5, lease=4),
        balancer=HealthCheckTiming(interval=3, timeout=1, retries=2),
        primary_lease=PrimaryLease(duration=3, renew_deadline=2, retry_period=1),
        operator_lease=OperatorLease(duration=5, renew_deadline=3),
        connect_timeout=2,
        eviction=10,
    ),
)
"""The mildest comes first."""


def choose_profile(goal: float, current: str, *, missed: bool) -> FailoverProfile:
    """Return the mildest profile that is meant for a goal, or else the strictest of all.

    Args:
        current: the name of the profile in effect; empty if there is none. The result is never milder.
        missed: whether drills have missed the goal with the current profile, so that a stricter one is needed.
    """
    names = [profile.name for profile in PROFILES]
    mildest_allowed = 0
    if current in names:
        mildest_allowed = names.index(current)
        if missed:
            _log.info("looking for a stricter profile than %s: it has missed the goal", current)
            mildest_allowed += 1

    for profile in PROFILES[mildest_allowed:]:
        if profile.goal <= goal:
            _log.info("choosing profile %s: it is the mildest remaining one for a goal of %g s", profile.name, goal)
            return profile

    strictest = PROFILES[-1]
    _log.info("choosing profile %s: there is no stricter one", strictest.name)
    return strictest


class SettingChange(Value):
    """One entry of the plan that the user reads.

    Attributes:
        shortens: the part of an outage that the change shortens.
        price: the drawback of the change.
        measured: the most seconds that this part took in the last drills; None if they did not show it.
    """

    subject: str
    change: str
    shortens: str
    price: str
    measured: float | None = None
