"""The outages of one scenario across its runs, for ``drkit drill list NAME`` and the web console.

A trend has a line for each probe with a *window*, which limits the sum of its outages. Each point of the line is that
sum in one run. Durations are in seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from statistics import median

from drkit.availability.drill.report import verdict_text
from drkit.availability.drill.verdict import OUTCOMES, ProbeSeries, Verdict, format_count
from drkit.common.text_format import format_table, printable
from drkit.common.values import PreciseTimestamp, Value

RECENT_RUNS = 5
"""How many recent valid runs the median and the worst value cover."""


class TrendRun(Value):
    """A drill's id, start time and outcome."""

    run: str
    started: PreciseTimestamp
    outcome: str


class TrendPoint(Value):
    """The result of one probe in one run.

    Attributes:
        run_index: the position of the run in ``Trend.runs``.
        seconds: the sum of the outages (± ``error``), or 0 if there was none.
        ended: False if the probe was still down when the drill stopped.
        is_valid: whether the measurements of the run can be trusted.
    """

    run_index: int
    seconds: float
    error: float
    window: float | None
    ended: bool
    within_window: bool
    is_valid: bool


class TrendLine(Value):
    """The results of one probe over time.

    Attributes:
        median: the median of the points of the recent valid runs; None if there are no such runs.
        worst: the highest of the same points, or None.
        recent_runs: how many runs ``median`` and ``worst`` cover.
        at_least: whether the values are lower bounds, because an outage did not end.
    """

    probe: str
    points: tuple[TrendPoint, ...]
    median: float | None
    worst: float | None
    recent_runs: int
    at_least: bool = False

    def format_seconds(self, seconds: float | None) -> str:
        """Format ``median`` or ``worst``: ``14.2 s``, or ``≥ 14.2 s`` for a lower bound."""
        if seconds is None:
            return verdict_text.NO_VALUE
        if self.at_least:
            return f"≥ {seconds:.1f} s"
        return f"{seconds:.1f} s"


class Trend(Value):
    """A scenario's runs on one cluster, oldest first, with a line for each probe that has a window.

    Attributes:
        caveats: the limits of the results that the provider reported in any of the runs.
        other_clusters: other clusters whose runs of the scenario are excluded.
        unreadable: a message for each file that was skipped.
    """

    scenario: str
    runs: tuple[TrendRun, ...]
    lines: tuple[TrendLine, ...]
    cluster: str = ""
    caveats: tuple[str, ...] = ()
    other_clusters: tuple[str, ...] = ()
    unreadable: tuple[str, ...] = ()


def build_trend(scenario: str, verdicts: Iterable[Verdict]) -> Trend:
    """Return a scenario's trend on the cluster of its newest run.

    Other clusters are excluded, because their outage times differ. ``verdicts`` may come in any order and include other
    scenarios. If none is of this scenario, the trend has no runs.
    """
    all_runs = [verdict for verdict in verdicts if verdict.scenario == scenario]
    all_runs.sort(key=lambda verdict: (verdict.started, verdict.run))

    cluster = all_runs[-1].cluster if all_runs else ""
    runs = [verdict for verdict in all_runs if verdict.cluster == cluster]
    other_clusters = {verdict.cluster for verdict in all_runs} - {cluster}
    caveats = {caveat for verdict in runs for caveat in verdict.caveats}

    points_by_probe: dict[str, list[TrendPoint]] = {}
    for run_index, verdict in enumerate(runs):
        for series in verdict.series:
            if series.window is not None:
                point = _build_point(run_index, series, is_valid=verdict.is_valid)
                points_by_probe.setdefault(verdict_text.series_label(series), []).append(point)

    return Trend(
        scenario=scenario,
        runs=tuple(TrendRun(run=verdict.run, started=verdict.started, outcome=verdict.outcome) for verdict in runs),
        lines=tuple(_build_line(probe, points) for probe, points in points_by_probe.items()),
        cluster=cluster,
        caveats=tuple(sorted(caveats)),
        other_clusters=tuple(sorted(other_clusters)),
    )


def _build_point(run_index: int, series: ProbeSeries, *, is_valid: bool) -> TrendPoint:
    outage = series.downtime

    return TrendPoint(
        run_index=run_index,
        seconds=series.total,
        error=0.0 if outage is None else outage.error,
        window=series.window,
        ended=outage is None or outage.first_success is not None,
        within_window=not verdict_text.exceeds_window(series),
        is_valid=is_valid,
    )


def _build_line(probe: str, points: Sequence[TrendPoint]) -> TrendLine:
    valid_points = [point for point in points if point.is_valid]
    recent_points = valid_points[-RECENT_RUNS:]
    durations = [point.seconds for point in recent_points]

    return TrendLine(
        probe=probe,
        points=tuple(points),
        median=median(durations) if durations else None,
        worst=max(durations, default=None),
        recent_runs=len(recent_points),
        at_least=not all(point.ended for point in recent_points),
    )


def render_trend(trend: Trend) -> list[str]:
    """Return the lines of ``drill list NAME``: a row per run, newest last, then the statistics."""
    header = [f"{trend.scenario} on {trend.cluster}: {_summarize_runs(trend)}"]
    header += [caveat for caveat in trend.caveats if caveat]
    if trend.other_clusters:
        header.append(f"excluded: runs on {', '.join(trend.other_clusters)}")

    skipped_files = [f"skipped: {problem}" for problem in trend.unreadable]
    return [*map(printable, header), "", *_trend_table(trend), *skipped_files]


def _summarize_runs(trend: Trend) -> str:
    counts = Counter(run.outcome for run in trend.runs)
    tallies = ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES if outcome in counts)

    runs = format_count(len(trend.runs), "run")
    return f"{runs}: {tallies}; median and worst cover the last {RECENT_RUNS} valid runs"


def _trend_table(trend: Trend) -> list[str]:
    rows = []
    for run_index, run in enumerate(trend.runs):
        outages = [_outage_cell(line, run_index) for line in trend.lines]
        rows.append([printable(run.run), run.outcome, *outages])

    medians = [line.format_seconds(line.median) for line in trend.lines]
    worst_values = [line.format_seconds(line.worst) for line in trend.lines]
    newest_windows = [verdict_text.format_window(line.points[-1].window) for line in trend.lines]
    rows += [
        ["median", "", *medians],
        ["worst", "", *worst_values],
        ["window", "", *newest_windows],
    ]

    probes = [printable(line.probe.upper()) for line in trend.lines]
    return format_table(["RUN", "VERDICT", *probes], rows)


def _outage_cell(line: TrendLine, run_index: int) -> str:
    point = next((point for point in line.points if point.run_index == run_index), None)
    if point is None:
        return verdict_text.NO_VALUE

    if not point.seconds:
        duration = "no outage"
    elif point.ended:
        duration = verdict_text.format_measurement(point.seconds, point.error)
    else:
        duration = f"≥ {point.seconds:.1f} s"

    return duration if point.within_window else f"{duration} exceeded"
