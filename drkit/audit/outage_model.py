"""The outage model: failures, the paths on which requests fail, and how long each recovery step takes.

Each formula names its source.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import reduce
from typing import TYPE_CHECKING, Any, Final

from drkit.audit.step_durations import ZERO_DURATION, DurationRange, longer, shorter
from drkit.drill.verdict import BALANCER, OTHER

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence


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
class FailurePath:
    """A path on which a share of the requests fails, and the consecutive steps until it recovers.

    Attributes:
        round_robin: whether requests are distributed in turn instead of at random. One client may then always hit the
            failed target, and another never.
    """

    steps: tuple[tuple[str, DurationRange], ...]
    share: float = 1.0
    lasting: bool = False
    round_robin: bool = False

    @property
    def total(self) -> DurationRange:
        return sum((span for _, span in self.steps), ZERO_DURATION)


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
