"""The baseline: the outages that a cluster has shown, and the windows that follow from them.

A *window* limits a probe's downtime in a drill, the sum of its outages. It is the first of these that exists:

1. The *baseline*: the most downtime in the runs that the user chose with ``drkit drill baseline``, plus a margin.
2. The *goal*, which is the window in the scenario's file.

A ``GoalPolicy`` can put the goal first, or leave it out. All times are in seconds.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from pydantic import computed_field

from drkit.availability.drill import history
from drkit.availability.drill.resolved_scenario import (
    SINGLE_POD,
    SINGLE_POD_LOST,
    Drill,
    Probe,
    RequestPath,
    drill_name,
)
from drkit.availability.drill.verdict import LOST, Verdict
from drkit.common.errors import UsageError
from drkit.common.state_files import StateFile
from drkit.common.values import PreciseTimestamp, Value
from drkit.config.model import Config
from drkit.vault.points.archive_names import slug

_log = logging.getLogger(__name__)

# The limits of the margin, as shares of the most downtime. A downtime that has doubled is therefore always beyond its
# window, unless it is so short that the minimum in seconds applies.
_MIN_MARGIN_SHARE = 0.25
_MAX_MARGIN_SHARE = 0.5
_MIN_MARGIN_SECONDS = 5.0

_RUNS_FOR_A_SPREAD = 3


class GoalPolicy(Enum):
    """When a scenario's goals are its windows."""

    ALWAYS = auto()
    """Even if there is a baseline."""
    WITHOUT_BASELINE = auto()
    """Until the user accepts a run of the drill."""
    NEVER = auto()
    """A probe that has no other window is not judged."""


class AcceptedOutages(Value):
    """The downtime of one probe in each accepted run.

    Attributes:
        drill: the scenario with its PostgreSQL cluster, such as ``worker-down (shop/main-db)``.
        redundancy: ``redundant`` if every workload behind the probe had several pods. Otherwise ``single pod``, or
            ``single pod lost`` if the drill took such a pod down. Each value gets its own window.
        seconds: one value for each run.
    """

    drill: str
    probe: str
    redundancy: str
    goal: float
    seconds: tuple[float, ...]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def window(self) -> float:
        """The most downtime plus a margin, rounded up. The margin is the spread between the runs, within limits."""
        longest = max(self.seconds)
        smallest_margin = _MIN_MARGIN_SHARE * longest
        largest_margin = _MAX_MARGIN_SHARE * longest

        if len(self.seconds) >= _RUNS_FOR_A_SPREAD:
            spread = longest - min(self.seconds)
            margin = min(max(spread, smallest_margin), largest_margin)
        else:
            margin = largest_margin

        return float(math.ceil(longest + max(margin, _MIN_MARGIN_SECONDS)))


class DrillBaseline(Value):
    """The accepted outages of a cluster.

    Attributes:
        settings_changed: when ``drkit drill harden`` last changed the failover settings. Earlier runs no longer
            describe the cluster, and cannot be accepted.
    """

    outages: tuple[AcceptedOutages, ...] = ()
    settings_changed: PreciseTimestamp | None = None

    def window(self, drill: str, probe: str, redundancy: str) -> float | None:
        """Return a probe's window, or None if no comparable run was accepted."""
        accepted = [entry for entry in self.outages if entry.drill == drill and entry.probe == probe]
        windows = {entry.redundancy: entry.window for entry in accepted}
        if redundancy in windows:
            return windows[redundancy]

        # This drill hits the only pod of a workload, which by chance ran on another node in the accepted runs.
        # Their short outages say nothing about the time that it takes to replace the pod.
        if redundancy == SINGLE_POD_LOST and SINGLE_POD in windows:
            return None

        # Other changes are judged by the old windows: it is a regression if a workload no longer has its second pod.
        return max(windows.values(), default=None)


def baseline_file(cluster: str) -> StateFile[DrillBaseline]:
    """Return the stored baseline of the cluster with this name. It is empty until a run is accepted."""
    path = history.drills_dir() / f"{slug(cluster)}.baseline.json"
    return StateFile(path, DrillBaseline, default=DrillBaseline())


def with_windows(drill: Drill, paths: Mapping[str, RequestPath], config: Config, policy: GoalPolicy) -> Drill:
    """Return the drill with this cluster's windows. The window that each probe had so far becomes its goal.

    Expected events, such as a promotion, are goals too. They are dropped where the goals do not apply, because an
    event that fails to occur also shows as a longer outage.
    """
    baseline = baseline_file(config.cluster.name).read()
    name = drill_name(drill.scenario, drill.database)

    has_baseline = any(entry.drill == name for entry in baseline.outages)
    uses_goals = policy is GoalPolicy.ALWAYS or (policy is GoalPolicy.WITHOUT_BASELINE and not has_baseline)
    if policy is GoalPolicy.ALWAYS:
        _log.info("judging %s by the scenario's goals: this suite always uses them", name)
    elif has_baseline:
        _log.info("judging %s by its accepted baseline", name)
    elif uses_goals:
        _log.info("judging %s by the scenario's goals: it has no baseline", name)
    else:
        _log.info("not judging the outages of %s: it has no baseline, and this suite uses no goals", name)

    def choose_window(probe: Probe) -> float | None:
        if uses_goals or probe.window is None:
            return probe.window

        path = paths.get(probe.name, RequestPath())
        return baseline.window(name, probe.name, path.redundancy)

    probes = tuple(probe.replace(window=choose_window(probe), goal=probe.window) for probe in drill.probes)
    return drill.replace(probes=probes, expect=drill.expect if uses_goals else ())


def accept_baseline(cluster: str, scenarios: Sequence[str], runs: int) -> DrillBaseline:
    """Make the last runs of these scenarios their baseline, and return the cluster's entire baseline.

    Args:
        scenarios: empty for all scenarios that have run.
        runs: how many runs of each drill to consider. Those that lost writes or harmed the cluster are left out.

    Raises:
        UsageError: a scenario has no run that can be accepted.
    """
    accepted: list[Verdict] = []
    for verdict in recent_verdicts(cluster, scenarios, runs):
        if verdict.outcome == LOST or verdict.harmed:
            _log.info("not accepting %s: it lost writes or harmed the cluster", verdict.run)
        else:
            accepted.append(verdict)

    missing = sorted(set(scenarios) - {verdict.scenario for verdict in accepted})
    if missing or not accepted:
        raise UsageError(
            f"no run of {', '.join(missing) or 'any scenario'} can be accepted:"
            " it must be valid, lose no write and leave the cluster healthy",
            f"drkit drill run {' '.join(missing) or '--suite nightly'}",
        )

    file = baseline_file(cluster)
    previous = file.read()
    replaced_drills = {verdict.name for verdict in accepted}
    unchanged = [entry for entry in previous.outages if entry.drill not in replaced_drills]

    baseline = previous.replace(outages=(*unchanged, *_collect_outages(accepted)))
    file.write(baseline)
    return baseline


def recent_verdicts(cluster: str, scenarios: Collection[str], runs: int) -> list[Verdict]:
    """Return the last conclusive runs with the cluster's current settings, sorted by drill and then oldest first.

    Args:
        scenarios: empty for all scenarios.
        runs: the most to return for each drill.
    """
    settings_changed = baseline_file(cluster).read().settings_changed

    by_drill: dict[str, list[Verdict]] = defaultdict(list)
    for verdict in history.read_verdicts(history.drills_dir()).verdicts:
        is_selected = verdict.cluster == cluster and (not scenarios or verdict.scenario in scenarios)
        # Lost writes are real even if the measured times are not valid.
        is_conclusive = verdict.is_valid or verdict.outcome == LOST
        if not (is_selected and is_conclusive):
            continue

        if settings_changed is None or verdict.started >= settings_changed:
            by_drill[verdict.name].append(verdict)

    return [verdict for name in sorted(by_drill) for verdict in by_drill[name][-runs:]]


class _OutageGroup(NamedTuple):
    """What the outages of different runs must have in common to be comparable."""

    drill: str
    probe: str
    redundancy: str
    goal: float


def _collect_outages(verdicts: Iterable[Verdict]) -> list[AcceptedOutages]:
    groups: dict[_OutageGroup, dict[str, float]] = defaultdict(dict)
    for verdict in verdicts:
        for series in verdict.series:
            if series.goal is None:
                continue

            # A probe can have two series, over new connections and over a long-lived one. The worse one counts.
            longest_by_run = groups[_OutageGroup(verdict.name, series.probe, series.redundancy, series.goal)]
            longest_by_run[verdict.run] = max(longest_by_run.get(verdict.run, 0.0), series.total)

    return [
        AcceptedOutages(
            drill=group.drill,
            probe=group.probe,
            redundancy=group.redundancy,
            goal=group.goal,
            seconds=tuple(longest_by_run.values()),
        )
        for group, longest_by_run in groups.items()
    ]
