"""Drills: each scenario's outages over time, and the report of one run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import ClassVar

from drkit.common.errors import NoSuchPoint
from drkit.common.values import Value
from drkit.drill import history
from drkit.drill.baseline import DrillBaseline, baseline_file
from drkit.drill.record import AnyRecordEntry, read_record
from drkit.drill.report.trend import Trend, build_trend
from drkit.drill.report.verdict_text import series_label
from drkit.drill.verdict import Verdict
from drkit.web.console_request import ConsoleCall, ConsoleRequest, Name

_RUNS_OF_ALL = 30
_RUNS_OF_ONE = 90


class ScenarioTrend(Value):
    """A scenario's last runs, the cause of each one's worst outage, and each probe's longest accepted outage."""

    title: str
    trend: Trend
    causes: dict[str, str]
    baselines: dict[str, float]


class DrillList(Value):
    """The scenarios that have run."""

    scenarios: tuple[ScenarioTrend, ...]


class ListDrills(ConsoleRequest[DrillList]):
    """All probes of one scenario or, without one, the probe of each scenario that is closest to its window."""

    max_age: ClassVar = 10.0

    scenario: Name = ""

    def answer(self, call: ConsoleCall) -> DrillList:
        cluster = call.config().cluster.name
        runs: dict[str, list[str]] = defaultdict(list)
        for run in history.list_runs():
            runs[run.partition("-")[2]].append(run)
        baseline = baseline_file(cluster).read()
        scenarios = []
        for scenario in sorted(runs.keys() & {self.scenario} if self.scenario else runs):
            verdicts = [*islice(read_runs(cluster, runs[scenario]), _RUNS_OF_ONE if self.scenario else _RUNS_OF_ALL)]
            scenarios += [_describe_trend(verdicts, baseline, all_probes=bool(self.scenario))] if verdicts else []
        return DrillList(scenarios=tuple(scenarios))


class RecordedDrill(Value):
    """A verdict, and the entries behind its timeline. An old run has none."""

    verdict: Verdict
    entries: tuple[AnyRecordEntry, ...]


class ShowDrill(ConsoleRequest[RecordedDrill]):
    """``drkit drill list --last``."""

    max_age: ClassVar = 300.0

    run: Name

    def answer(self, call: ConsoleCall) -> RecordedDrill:
        for verdict in read_runs(call.config().cluster.name, [run for run in history.list_runs() if run == self.run]):
            record = history.record_path(self.run)
            return RecordedDrill.model_validate(
                {"verdict": verdict, "entries": read_record(record) if record.exists() else ()}
            )
        raise NoSuchPoint(f"no drill {self.run} was run on this machine")


def read_runs(cluster: str, runs: Sequence[str]) -> Iterator[Verdict]:
    """Yield the readable verdicts of those runs that were on this cluster."""
    for run in runs:
        verdict = history.read_verdict(run)
        if verdict and verdict.cluster == cluster:
            yield verdict


def _describe_trend(verdicts: Sequence[Verdict], baseline: DrillBaseline, *, all_probes: bool) -> ScenarioTrend:
    newest = verdicts[0]
    trend = build_trend(newest.scenario, verdicts)
    if not all_probes:
        closest = sorted(trend.lines, key=lambda line: (line.points[-1].window or 0.0) - line.points[-1].seconds)
        trend = trend.replace(lines=tuple(closest[:1]))
    accepted = {
        (item.probe, item.redundancy): max(item.seconds) for item in baseline.outages if item.drill == newest.name
    }
    return ScenarioTrend(
        title=newest.title,
        trend=trend,
        causes={verdict.run: verdict.cause for verdict in verdicts} if all_probes else {},
        baselines={
            series_label(series): accepted[key]
            for series in newest.series
            if (key := (series.probe, series.redundancy)) in accepted
        },
    )
