"""The baseline: the outages that a cluster has shown, and the windows that follow from them.

A probe's window is the first of these that exists: ``drills.windows``, the baseline, and the scenario's goal.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto

from pydantic import computed_field

from drkit.common.errors import UsageError
from drkit.common.state_files import StateFile
from drkit.common.values import PreciseTimestamp, Value
from drkit.config.model import Config
from drkit.drill import history
from drkit.drill.resolved_scenario import KIND_NAMES, SINGLE_POD, SINGLE_POD_LOST, Drill, Probe, RequestPath, drill_name
from drkit.drill.verdict import LOST, Verdict
from drkit.vault.points.archive_names import slug

_MIN_MARGIN_SECONDS = 5.0
_MIN_MARGIN = 0.25
_MAX_MARGIN = 0.5
"""As shares of the longest outage. An outage that has doubled is always beyond the margin, unless it is very short."""
_RUNS_FOR_A_SPREAD = 3


class GoalPolicy(Enum):
    """When a scenario's goals are its windows."""

    ALWAYS = auto()
    WITHOUT_BASELINE = auto()
    NEVER = auto()


class AcceptedOutages(Value):
    """The longest outage of one probe in each accepted run."""

    drill: str
    probe: str
    redundancy: str
    goal: float
    seconds: tuple[float, ...]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def window(self) -> float:
        """The longest of them, plus the spread between the runs."""
        longest = max(self.seconds)
        spread = longest - min(self.seconds) if len(self.seconds) >= _RUNS_FOR_A_SPREAD else math.inf
        margin = min(max(spread, _MIN_MARGIN * longest), _MAX_MARGIN * longest)
        return float(math.ceil(longest + max(margin, _MIN_MARGIN_SECONDS)))


class DrillBaseline(Value):
    """The baseline of a cluster. Runs before ``settings_changed`` no longer describe it."""

    outages: tuple[AcceptedOutages, ...] = ()
    settings_changed: PreciseTimestamp | None = None

    def window(self, drill: str, probe: str, redundancy: str) -> float | None:
        """Return a probe's window, or None if no comparable run was accepted."""
        known = {
            entry.redundancy: entry.window for entry in self.outages if (entry.drill, entry.probe) == (drill, probe)
        }
        # It is chance whether a single pod runs on the targeted node. Losing the second pod is a regression.
        if redundancy in known or (redundancy == SINGLE_POD_LOST and SINGLE_POD in known):
            return known.get(redundancy)
        return max(known.values(), default=None)


def baseline_file(cluster: str) -> StateFile[DrillBaseline]:
    """Return the stored baseline of a cluster."""
    return StateFile(history.drills_dir() / f"{slug(cluster)}.baseline.json", DrillBaseline, default=DrillBaseline())


def with_windows(drill: Drill, paths: Mapping[str, RequestPath], config: Config, policy: GoalPolicy) -> Drill:
    """Return the drill with this cluster's windows. Expected events are goals too: an outage shows their absence."""
    baseline = baseline_file(config.cluster.name).read()
    name = drill_name(drill.scenario, drill.database)
    by_hand = {str(kind): seconds for kind, seconds in config.drills.windows.get(drill.scenario, {}).items()}
    is_accepted = any(entry.drill == name for entry in baseline.outages)
    uses_goals = policy is GoalPolicy.ALWAYS or (policy is GoalPolicy.WITHOUT_BASELINE and not is_accepted)

    def choose(probe: Probe) -> float | None:
        if policy is not GoalPolicy.ALWAYS and (kind := KIND_NAMES.get(probe.kind, "")) in by_hand:
            return by_hand[kind]
        if uses_goals or probe.window is None:
            return probe.window
        return baseline.window(name, probe.name, paths.get(probe.name, RequestPath()).redundancy)

    probes = tuple(probe.replace(window=choose(probe), goal=probe.window) for probe in drill.probes)
    return drill.replace(probes=probes, expect=drill.expect if uses_goals else ())


def recent_verdicts(cluster: str, scenarios: Collection[str], runs: int) -> list[Verdict]:
    """Return the last conclusive runs of each drill with the current settings, of all scenarios if none is named."""
    since = baseline_file(cluster).read().settings_changed
    by_name: dict[str, list[Verdict]] = defaultdict(list)
    for verdict in history.read_verdicts(history.drills_dir())[0]:
        is_selected = verdict.cluster == cluster and (not scenarios or verdict.scenario in scenarios)
        is_conclusive = verdict.is_valid or verdict.outcome == LOST
        if is_selected and is_conclusive and (since is None or verdict.started >= since):
            by_name[verdict.name].append(verdict)
    return [verdict for name in sorted(by_name) for verdict in by_name[name][-runs:]]


def accept_baseline(cluster: str, scenarios: Sequence[str], runs: int) -> DrillBaseline:
    """Make the last runs of these scenarios, or of all, their baseline. Return the entire baseline.

    Raises:
        UsageError: a scenario has no run that can be accepted.
    """
    recent = recent_verdicts(cluster, scenarios, runs)
    verdicts = [verdict for verdict in recent if verdict.outcome != LOST and not verdict.harmed]
    missing = sorted(set(scenarios) - {verdict.scenario for verdict in verdicts})
    if missing or not verdicts:
        raise UsageError(
            f"no run of {', '.join(missing) or 'any scenario'} can be accepted:"
            " it must be valid, lose no write and leave the cluster healthy",
            f"drkit drill run {' '.join(missing) or '--suite nightly'}",
        )
    file = baseline_file(cluster)
    replaced = {verdict.name for verdict in verdicts}
    others = [entry for entry in file.read().outages if entry.drill not in replaced]
    baseline = file.read().replace(outages=(*others, *_collect_outages(verdicts)))
    file.write(baseline)
    return baseline


def _collect_outages(verdicts: Iterable[Verdict]) -> list[AcceptedOutages]:
    longest: dict[tuple[str, str, str, float], dict[str, float]] = defaultdict(dict)
    for verdict in verdicts:
        for series in verdict.series:
            if series.goal is not None:
                by_run = longest[verdict.name, series.probe, series.redundancy, series.goal]
                by_run[verdict.run] = max(by_run.get(verdict.run, 0.0), series.longest)
    return [
        AcceptedOutages(drill=drill, probe=probe, redundancy=redundancy, goal=goal, seconds=tuple(by_run.values()))
        for (drill, probe, redundancy, goal), by_run in longest.items()
    ]
