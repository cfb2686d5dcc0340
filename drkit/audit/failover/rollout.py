"""Apply changes one at a time, and revert them if the cluster does not stay healthy."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, replace

from drkit.cluster.views.cluster import ClusterView
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import first_lines
from drkit.common.waiting import NotReady, wait_for
from drkit.drill.cluster_health import HEALTH_VIEWS, find_problems
from drkit.drill.target_cluster import DrillCluster

HEALTHY_SECONDS = 300.0
STABLE_SECONDS = 6.0
"""How long the cluster may take to become healthy, and how long it must stay so: controllers react with a delay."""
_ELECTION_FACTOR = 5
"""No status changes until a restarted controller manager has been elected, which takes 15 s."""


@dataclass(frozen=True)
class RolloutStep:
    """A change to one node, object or load balancer. Both functions can be repeated."""

    subject: str
    apply: Callable[[], object]
    revert: Callable[[], object]
    _: KW_ONLY
    sets_grace: bool = False


class RolloutReverted(SourceFailed):
    """A change failed, and all changes were reverted."""


def roll_out(cluster: DrillCluster, steps: Sequence[RolloutStep], reporter: Reporter) -> None:
    """Apply the steps in order. Problems that exist already do not count.

    Raises:
        RolloutReverted: a step failed or left the cluster unhealthy.
        SourceFailed: a revert failed too. Earlier steps stay, because the later one may depend on them.
    """
    known = set(read_problems(cluster))
    for count, step in enumerate(steps, 1):
        try:
            with reporter.task(f"changing {step.subject}"):
                step.apply()
                wait_until_healthy(cluster, known, after_election=step.sets_grace)
        except DrkitError as error:
            reporter.warn(f"{step.subject}: {error.message}")
            reverts = [replace(done, apply=done.revert) for done in reversed(steps[:count])]
            roll_back(cluster, reverts, known, reporter)
            hint = "all changes of this run were reverted; fix the cause, or choose a longer goal"
            raise RolloutReverted(f"{step.subject}: {error.message}", hint) from error


def roll_back(cluster: DrillCluster, steps: Sequence[RolloutStep], known: set[str], reporter: Reporter) -> None:
    """Apply steps that revert something. They continue on an unhealthy cluster, since a later one may fix it."""
    for step in steps:
        with reporter.task(f"reverting {step.subject}"):
            try:
                step.apply()
            except DrkitError as error:
                raise SourceFailed(
                    f"{step.subject} was NOT reverted: {error.message}", "drkit harden --revert"
                ) from error
            try:
                wait_until_healthy(cluster, known, after_election=step.sets_grace)
            except SourceFailed as error:
                reporter.warn(error.message)
                known = set(read_problems(cluster))


def read_problems(cluster: DrillCluster) -> dict[str, str]:
    """Return what is unhealthy or still being rolled out, by subject."""
    try:
        view = ClusterView().read(cluster.fail_fast_api, HEALTH_VIEWS)
        targets = cluster.target_health() if cluster.target_health else ()
    except DrkitError as error:
        return {"": error.message}
    problems = {
        problem.subject: problem.message for problem in find_problems(view, SystemClock().now(), targets=targets)
    }
    for workload in view.workloads:
        # Old pods count as ready while their replacements cannot start.
        if any(not (pod.ready or pod.terminating) for pod in view.pods_of(workload)):
            problems.setdefault(workload.subject, f"{workload.subject} has a pod that is not ready")
    return problems


def wait_until_healthy(cluster: DrillCluster, known: set[str], *, after_election: bool = False) -> None:
    """Wait until only the ``known`` subjects have had problems for a while, or raise ``SourceFailed``."""
    last_problem = ""
    since = time.monotonic()
    earliest = since + (_ELECTION_FACTOR * STABLE_SECONDS if after_election else 0.0)

    def check() -> None:
        nonlocal last_problem, since
        problems = [text for subject, text in read_problems(cluster).items() if not subject or subject not in known]
        if problems:
            last_problem = "; ".join(first_lines(problems, 3))
            since = time.monotonic()
        if problems or time.monotonic() < max(earliest, since + STABLE_SECONDS):
            raise NotReady(last_problem)

    wait_for("a healthy cluster", check, seconds=HEALTHY_SECONDS, interval=STABLE_SECONDS / 2, error=SourceFailed)
