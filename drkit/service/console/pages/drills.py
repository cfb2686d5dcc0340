"""Drills: each scenario's outages over time, and the report of one run.

The web console sends these requests to its *worker*, the process that has the keys and runs ``answer``.

A *run* is one drill of a scenario, and its *verdict* is the judged result. *Probes* measure outages, and a probe's
*window* is how long it may fail. The *baseline* has the outages that the user has accepted as normal.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import ClassVar

from drkit.availability.drill import history
from drkit.availability.drill.baseline import DrillBaseline, baseline_file
from drkit.availability.drill.record import AnyRecordEntry, read_record
from drkit.availability.drill.report.trend import Trend, TrendLine, build_trend
from drkit.availability.drill.report.verdict_text import series_label
from drkit.availability.drill.verdict import Verdict
from drkit.common.errors import NoSuchPoint
from drkit.common.values import Value
from drkit.service.console.request import ConsoleCall, ConsoleRequest, Name

_MAX_RUNS_IN_OVERVIEW = 30
_MAX_RUNS_ON_SCENARIO_PAGE = 90


class ScenarioTrend(Value):
    """A scenario's last runs."""

    title: str
    trend: Trend
    causes: dict[str, str]
    """The cause of each run's worst outage, by the run's name. Empty in the overview of all scenarios."""
    baselines: dict[str, float]
    """The most downtime that the user has accepted, in seconds, by the probe's label."""


class DrillList(Value):
    """The scenarios that have run."""

    scenarios: tuple[ScenarioTrend, ...]


class ListDrills(ConsoleRequest[DrillList]):
    """All probes of one scenario or, without one, the probe of each scenario that is closest to its window."""

    max_age: ClassVar = 10.0

    scenario: Name = ""

    def answer(self, call: ConsoleCall) -> DrillList:
        cluster = call.config().cluster.name
        runs_by_scenario = _list_runs_by_scenario()
        baseline = baseline_file(cluster).read()

        if self.scenario:
            scenarios = [self.scenario]
            max_runs = _MAX_RUNS_ON_SCENARIO_PAGE
        else:
            scenarios = sorted(runs_by_scenario)
            max_runs = _MAX_RUNS_IN_OVERVIEW

        trends = []
        for scenario in scenarios:
            runs = runs_by_scenario.get(scenario, [])
            verdicts = list(islice(read_runs(cluster, runs), max_runs))
            if verdicts:
                trends.append(_describe_trend(verdicts, baseline, all_probes=bool(self.scenario)))

        return DrillList(scenarios=tuple(trends))


class RecordedDrill(Value):
    """A verdict, and the observations behind its timeline. Those of an old run have been pruned."""

    verdict: Verdict
    entries: tuple[AnyRecordEntry, ...]


class ShowDrill(ConsoleRequest[RecordedDrill]):
    """The report of one run, by its name, such as ``20261122T024500Z-worker-down``."""

    max_age: ClassVar = 300.0

    run: Name

    def answer(self, call: ConsoleCall) -> RecordedDrill:
        cluster = call.config().cluster.name

        # The name comes from the browser, so it becomes part of a path only if such a run exists.
        matching_runs = [run for run in history.list_runs() if run == self.run]
        verdict = next(read_runs(cluster, matching_runs), None)
        if verdict is None:
            raise NoSuchPoint(f"no drill {self.run} was run on this machine")

        record = history.record_path(self.run)
        entries = read_record(record) if record.exists() else []
        return RecordedDrill.model_validate({"verdict": verdict, "entries": entries})


def read_runs(cluster: str, runs: Sequence[str]) -> Iterator[Verdict]:
    """Yield the readable verdicts of those runs that were on this cluster."""
    for run in runs:
        verdict = history.read_verdict(run)
        if verdict and verdict.cluster == cluster:
            yield verdict


def _list_runs_by_scenario() -> dict[str, list[str]]:
    """Return the names of each scenario's runs, newest first."""
    runs: dict[str, list[str]] = defaultdict(list)
    for run in history.list_runs():
        scenario = history.scenario_of(run)
        runs[scenario].append(run)

    return runs


def _describe_trend(verdicts: Sequence[Verdict], baseline: DrillBaseline, *, all_probes: bool) -> ScenarioTrend:
    newest = verdicts[0]
    trend = build_trend(newest.scenario, verdicts)

    causes: dict[str, str] = {}
    if all_probes:
        causes = {verdict.run: verdict.cause for verdict in verdicts}
    elif trend.lines:
        interrupted = [line for line in trend.lines if line.points[-1].seconds > 0]
        closest_to_window = min(interrupted or trend.lines, key=_margin_seconds)
        trend = trend.replace(lines=(closest_to_window,))

    return ScenarioTrend(title=newest.title, trend=trend, causes=causes, baselines=_accepted_outages(newest, baseline))


def _margin_seconds(line: TrendLine) -> float:
    """Return how much shorter than its window a probe's last outage was. It is negative if the outage was longer."""
    last_result = line.points[-1]
    return (last_result.window or 0.0) - last_result.seconds


def _accepted_outages(verdict: Verdict, baseline: DrillBaseline) -> dict[str, float]:
    """Return each probe's longest accepted outage among comparable runs: with several pods behind it, or with one."""
    outages = [outage for outage in baseline.outages if outage.drill == verdict.name]
    longest_seconds = {(outage.probe, outage.redundancy): max(outage.seconds) for outage in outages}

    seconds_by_label: dict[str, float] = {}
    for series in verdict.series:
        key = (series.probe, series.redundancy)
        if key in longest_seconds:
            seconds_by_label[series_label(series)] = longest_seconds[key]

    return seconds_by_label
