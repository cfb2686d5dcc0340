"""The outage model: failures, the paths on which requests fail, and how long each recovery step takes.

Each formula names its source.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import reduce
from typing import Any, Final

from drkit.audit.settings.timing_model import (
    DatabaseTiming,
    HealthCheckTiming,
    KubeletProbeTiming,
    NodeLoss,
    OperatorTiming,
    TimingSettings,
    WorkloadTiming,
)
from drkit.drill.verdict import BALANCER, OTHER

NODE_DOWN, NODE_ISOLATED, DRAINED = "node-down", "node-isolated", "drained"
POD_DELETED, TARGET_REMOVED = "pod-deleted", "target-removed"
FAILURES: Final = (NODE_DOWN, NODE_ISOLATED, DRAINED, POD_DELETED, TARGET_REMOVED)

POOLER, RW, RO, R = "pooler", "rw", "ro", "r"


@dataclass(frozen=True)
class ProbeTarget:
    """The destination of a probe's requests.

    Attributes:
        kind: the probe kind.
        workload: for http and tcp, the backend's ``namespace/name``; empty if unknown.
        port: for http and tcp, the load balancer's port; 0 without a load balancer.
        database: for sql, the PostgreSQL cluster's ``namespace/name``.
        route: for sql, ``pooler`` or one of the services ``rw``, ``ro`` and ``r``.
        server: for kube-api, the node of the API server.
    """

    kind: str
    workload: str = ""
    port: int = 0
    database: str = ""
    route: str = RW
    server: str = ""


@dataclass(frozen=True)
class FailureCase:
    """A single failure to predict outages for.

    Attributes:
        kind: one of ``FAILURES``.
        pod_owner: ``namespace/name`` of the workload whose pod is deleted, or of the PostgreSQL cluster whose primary
            is deleted.
        duration: seconds until the failure is reverted.
        all_pods: whether all pods of the owner are deleted at once.
    """

    kind: str
    node: str = ""
    pod_owner: str = ""
    duration: float = 60.0
    _: KW_ONLY
    all_pods: bool = False


@dataclass(frozen=True)
class OutagePrediction:
    """The predicted outage of a probe.

    Attributes:
        seconds: the midpoint of the expected range; 0 if no outage is expected.
        error: the margin on either side, in seconds.
        parts: ``seconds`` broken down by cause.
        lasting: whether the outage lasts until the failure is reverted.
        share: the fraction of requests that fail.
    """

    seconds: float
    error: float
    parts: tuple[tuple[str, float], ...] = ()
    _: KW_ONLY
    lasting: bool = False
    share: float = 1.0

    def as_json(self) -> dict[str, Any]:
        """Return the form that drill records use."""
        return {"seconds": self.seconds, "error": self.error, "parts": [list(part) for part in self.parts]}


@dataclass(frozen=True)
class ProbeSampling:
    """The seconds between probe requests, and the number of consecutive successes that end an outage."""

    interval: float
    success_threshold: int


@dataclass(frozen=True)
class DurationRange:
    """A duration between ``low`` and ``high`` seconds."""

    low: float
    high: float

    def __add__(self, other: DurationRange) -> DurationRange:
        """Return the duration of both steps in sequence."""
        return DurationRange(self.low + other.low, self.high + other.high)

    def __or__(self, other: DurationRange) -> DurationRange:
        """Return the range that covers either alternative."""
        return DurationRange(min(self.low, other.low), max(self.high, other.high))

    @property
    def middle(self) -> float:
        return (self.low + self.high) / 2

    @property
    def error(self) -> float:
        """The margin on either side of the middle."""
        return (self.high - self.low) / 2


@dataclass(frozen=True)
class FailurePath:
    """A path on which a share of the requests fails, and the consecutive steps until it recovers.

    Attributes:
        round_robin: whether requests are distributed in turn instead of at random. One client may then always hit the
            failed target, and another never.
    """

    steps: tuple[tuple[str, DurationRange], ...]
    share: float = 1.0
    _: KW_ONLY
    lasting: bool = False
    round_robin: bool = False

    @property
    def total(self) -> DurationRange:
        return sum((span for _, span in self.steps), ZERO_DURATION)


ZERO_DURATION = DurationRange(0.0, 0.0)


def until_reverted(
    duration: float, after: DurationRange = ZERO_DURATION, share: float = 1.0, *, round_robin: bool = False
) -> FailurePath:
    """Return a path that fails until the failure is reverted, plus the recovery time ``after``."""
    return FailurePath(
        ((OTHER, DurationRange(duration, duration) + after),), share, lasting=True, round_robin=round_robin
    )


def as_optional(path: FailurePath) -> FailurePath:
    """Return the path with lower bounds of zero, for a path that requests may or may not take."""
    return replace(path, steps=tuple((name, DurationRange(0, span.high)) for name, span in path.steps))


def combine_paths(
    paths: Sequence[FailurePath], recovery: DurationRange | None = None, sampling: ProbeSampling | None = None
) -> OutagePrediction:
    """Combine paths that fail at the same time into one prediction. The longest path sets the duration.

    The breakdown follows the longest path. A load balancer is only charged the time by which it outlasts the other
    paths.

    Args:
        recovery: time until the failed component is back, which caps the outage.
        sampling: if given, the outage may end early when enough consecutive requests succeed by chance, as in a drill.
            If None, the outage lasts as long as any request fails.
    """
    if not paths:
        return OutagePrediction(0.0, 0.0)
    timed = [
        (path, path.total if recovery is None or path.lasting else shorter(path.total, recovery)) for path in paths
    ]
    outage = reduce(longer, (total for _, total in timed))
    if sampling is not None:
        outage = DurationRange(_minimum_outage(timed, sampling), outage.high)
    others = [entry for entry in timed if entry[0].steps[-1][0] != BALANCER] or timed
    main, total = max(others, key=lambda entry: entry[1].middle)
    parts = list(_truncate_steps(min(total.middle, outage.middle), main.steps))
    rest = outage.middle - total.middle
    if rest > 0:
        balanced = any(path.steps[-1][0] == BALANCER and span.high > total.high for path, span in timed)
        parts = _add_to_part(parts, BALANCER if balanced else parts[-1][0], rest)
    rounded = tuple((name, round(seconds, 3)) for name, seconds in parts if round(seconds, 3) > 0)
    succeeding = math.prod(1 - path.share for path in paths)
    return OutagePrediction(
        seconds=round(sum(seconds for _, seconds in rounded), 3),
        error=round(outage.error, 3),
        parts=rounded,
        lasting=any(path.lasting for path in paths),
        share=round(1 - succeeding, 3),
    )


def _minimum_outage(timed: Sequence[tuple[FailurePath, DurationRange]], sampling: ProbeSampling) -> float:
    """Return the seconds until a chance run of successes is likely to end the measured outage.

    If a share p of the requests fails at random and q = 1 - p, a run of n successes takes (1 - q^n) / (p q^n) requests
    on average (Feller, An Introduction to Probability Theory, volume 1, XIII.7). kube-proxy picks endpoints at random
    (Kubernetes: pkg/proxy/iptables, ``statistic --mode random``). Round-robin paths may never affect a given client, so
    they do not count.
    """
    minimum = 0.0
    for end in sorted({total.low for _, total in timed}):
        lost = 1 - math.prod(1 - path.share for path, total in timed if total.low >= end and not path.round_robin)
        if mean_wait(lost, sampling) < end - minimum:
            break
        minimum = end
    return minimum


def mean_wait(failure_rate: float, sampling: ProbeSampling) -> float:
    """Return the mean number of seconds until enough consecutive requests succeed by chance."""
    run_probability = (1 - failure_rate) ** sampling.success_threshold
    if run_probability == 0:
        return math.inf
    return sampling.interval * ((1 - run_probability) / (failure_rate * run_probability) if failure_rate else 0.0)


def _truncate_steps(end: float, steps: Iterable[tuple[str, DurationRange]]) -> Iterator[tuple[str, float]]:
    """Yield each step's midpoint duration, limited so that the sum does not exceed ``end``."""
    elapsed = 0.0
    for name, span in steps:
        yield name, max(0.0, min(span.middle, end - elapsed))
        elapsed += span.middle


def _add_to_part(parts: list[tuple[str, float]], name: str, seconds: float) -> list[tuple[str, float]]:
    if any(part == name for part, _ in parts):
        return [(part, spent + seconds if part == name else spent) for part, spent in parts]
    return [*parts, (name, seconds)]


def longer(first: DurationRange, second: DurationRange) -> DurationRange:
    """Return the time until both of two concurrent steps have finished."""
    return DurationRange(max(first.low, second.low), max(first.high, second.high))


def shorter(first: DurationRange, second: DurationRange) -> DurationRange:
    """Return the time until either of two concurrent steps has finished."""
    return DurationRange(min(first.low, second.low), min(first.high, second.high))


ENDPOINT_REMOVAL: Final = DurationRange(0, 2)
"""Time until no node sends traffic to an unready or terminating pod.

The EndpointSlice controller writes immediately (``endpointslice-updates-batch-period`` is 0 s). kube-proxy follows
within its ``minSyncPeriod`` of 1 s plus the sync time (Kubernetes: pkg/proxy/apis/config/v1alpha1/defaults.go).
"""

POD_START: Final = DurationRange(1, 15)
"""Time from pod creation until the containers run, with the image cached. A deliberately wide estimate."""

REBOOT: Final = DurationRange(5, 40)
"""Time from a server's boot until its API responds. An estimate: k3s waits for its datastore and certificates."""

PROMOTION: Final = DurationRange(1, 7)
"""Time from CloudNativePG's failover decision until the new primary accepts writes through the service.

The operator waits 1 s after each step (internal/controller/cluster_controller.go: ``RequeueAfter``): it marks the
failover as pending, waits for WAL receivers to stop (``wal_receiver_timeout`` is 5 s) and picks the target. Then
PostgreSQL leaves recovery and the role label changes.
"""

PRIMARY_DELETION: Final = DurationRange(1, 14)
"""Shutdown of a deleted primary plus promotion. CloudNativePG's own fast failover test allows 20 s."""

SWITCHOVER: Final = DurationRange(1, 20)
"""Time from cordoning the primary's node until a new primary accepts writes, with a graceful shutdown."""

_CONTROLLER_TAKEOVER: Final = DurationRange(13, 17.4)

RECONCILE_DELAY: Final = DurationRange(0, 1)
"""Time from the change of a watched object until the operator reconciles."""

STANDBY_REMOVED: Final = RECONCILE_DELAY + DurationRange(0, 2) + DurationRange(0, 4)
"""From a standby that is not ready until commits no longer wait for it: the operator notices, tries for 2 s to reach
the instance, and updates the Cluster's status; the primary then reloads its configuration."""

BACKLOG: Final = DurationRange(0, 2)
"""Until the waiting sessions have ended and freed their connection slots. An estimate: with operator 1.25.1 and a grace
period of 50 s, writes resumed 59 to 64 s after the node was lost."""


def node_timeout(loss: NodeLoss) -> DurationRange:
    """Return the time from a node failure until the node controller taints the node and marks its pods unready.

    The controller checks every ``period`` and counts ``grace`` from when it observed the last lease renewal. That is up
    to ``period`` after the renewal, which was up to ``heartbeat`` before the failure. A heartbeat of 10 s, a period of
    5 s and a grace period of 50 s give 40 to 55 s.

    Source: Kubernetes 1.34, pkg/controller/nodelifecycle/node_lifecycle_controller.go, ``tryUpdateNodeHealth``.
    """
    rounded_grace = math.ceil(loss.grace.value / loss.period.value) * loss.period.value
    return DurationRange(max(0.0, rounded_grace - loss.heartbeat.value), rounded_grace + loss.period.value)


def control_plane_lost(settings: TimingSettings, node: str) -> bool:
    """Return whether losing a node stops the control plane: it is the only server, or etcd loses its quorum."""
    if node not in settings.servers:
        return False
    return len(settings.servers) == 1 or (settings.etcd > 1 and settings.etcd - 1 < settings.etcd // 2 + 1)


def node_detection_time(settings: TimingSettings, node: str) -> DurationRange | None:
    """Return the time until a node's failure is detected, or None if the control plane fails with it.

    A lost server may have run the leading controller manager. Another one then takes over (by default a lease of 15 s,
    tried every 2 s) and restarts the grace period.
    """
    if control_plane_lost(settings, node):
        return None
    detection = node_timeout(settings.loss)
    if node not in settings.servers:
        return detection
    return detection | (
        _CONTROLLER_TAKEOVER + node_timeout(replace(settings.loss, heartbeat=replace(settings.loss.heartbeat, value=0)))
    )


def unresponsive_target_time(check: HealthCheckTiming) -> DurationRange:
    """Return the time until a load balancer stops using a target that does not respond.

    This takes ``retries`` checks, one every ``interval``, plus the ``timeout`` of the last: at most 55 s with 15/10/3,
    and 10 s with 3/1/3. Source: Hetzner Cloud API, load balancers, health check.
    """
    interval, retries, timeout = check.interval.value, check.threshold, check.timeout.value
    return DurationRange(interval * (retries - 1) + timeout, interval * retries + timeout)


def refusing_target_time(check: HealthCheckTiming) -> DurationRange:
    """Return the time until a load balancer stops using a target that refuses connections."""
    return DurationRange(check.interval.value * (check.threshold - 1), check.interval.value * check.threshold)


def probe_failure_time(times: KubeletProbeTiming) -> DurationRange:
    """Return the time until a kubelet probe of an unresponsive container reaches its failure threshold."""
    period, failures, timeout = times.period.value, times.failures.value, times.timeout.value
    return DurationRange(period * (failures - 1) + timeout, period * failures + timeout)


def pod_ready_time(workload: WorkloadTiming) -> DurationRange:
    """Return the time from pod creation until the first successful readiness probe."""
    if workload.readiness is None:
        return POD_START
    delay = workload.readiness.delay.value
    return POD_START + DurationRange(delay, delay + workload.readiness.period.value)


def pod_replacement_time(detection: DurationRange, eviction: float, start: DurationRange) -> DurationRange:
    """Return the time from a node failure until a replacement pod is ready."""
    return detection + DurationRange(eviction, eviction) + start


def etcd_election_time(settings: TimingSettings) -> DurationRange:
    """Return the time until etcd has a leader again; zero if a follower was lost.

    A follower starts an election after one to two election timeouts (raft: ``resetRandomizedElectionTimeout``). Then
    the API servers reconnect.
    """
    return DurationRange(0, 2 * settings.election.value + 2)


def operator_takeover_time(operator: OperatorTiming) -> DurationRange:
    """Return the time until another operator pod becomes the leader.

    The lease was renewed up to ``retry`` before its holder failed. The other pod tries every ``retry``, plus jitter
    (client-go: tools/leaderelection, ``JitterFactor`` 1.2).
    """
    lease, retry = operator.lease.value, operator.retry.value
    return DurationRange(max(0.0, lease - retry), lease + 1.2 * retry)


def failover_decision_time(settings: TimingSettings, database: DatabaseTiming, node: str) -> DurationRange | None:
    """Return the time from the failure of the primary's node until a failover starts, or None if it never does.

    The CloudNativePG operator reconciles when the pod is marked unready. If the operator's leader was on the same node,
    the new leader reconciles everything at startup, which may be earlier: 24 s were measured with a grace period of 50
    s. The operator then waits ``status_timeout`` for the instance. In the lab's stand-in, a replica acquires Patroni's
    expired lease without the operator.
    """
    operator, detection = settings.operator, node_detection_time(settings, node)
    if detection is None:
        return None
    if operator is not None and operator.stand_in and database.lease is not None and database.lease_retry is not None:
        retry = database.lease_retry.value
        return DurationRange(max(0.0, database.lease.value - retry), database.lease.value + retry)
    status_query = DurationRange(0, database.status_timeout.value) + RECONCILE_DELAY
    decision = detection + status_query
    if operator is not None:
        decision = _operator_reaction_time(operator, node, detection, status_query)
    if database.lease is not None and database.lease_retry is not None:
        # Since 1.30 the chosen replica must see the Lease unchanged for its full duration, and only starts to look once
        # it is chosen (internal/cmd/manager/instance/run/lease/runnable.go, tryTakeOver).
        decision += DurationRange(database.lease.value, database.lease.value + database.lease_retry.value)
    return decision + DurationRange(database.failover_delay.value, database.failover_delay.value)


def _operator_reaction_time(
    operator: OperatorTiming, node: str, detection: DurationRange, status_query: DurationRange
) -> DurationRange:
    reaction = detection + status_query
    if node not in operator.nodes:
        return reaction
    if operator.replicas == 1 or set(operator.nodes) == {node}:
        return pod_replacement_time(detection, operator.eviction.value, POD_START) + status_query
    after_takeover = shorter(reaction, operator_takeover_time(operator) + status_query)
    if operator.leader == node:
        return after_takeover
    return reaction if operator.leader else reaction | after_takeover
