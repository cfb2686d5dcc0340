"""The outages of one scenario across its runs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import median

from drkit.common.text_format import format_table, printable
from drkit.common.values import PreciseTimestamp, Value
from drkit.drill.report import verdict_text
from drkit.drill.verdict import OUTCOMES, ProbeSeries, Verdict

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
        seconds: the longest outage (± ``error``), or 0 if there was none.
        ended: whether the outage ended.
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
        median: seconds, over the recent valid runs, like ``worst``. None if there are no such runs.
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
        return verdict_text.NO_VALUE if seconds is None else f"{'≥ ' if self.at_least else ''}{seconds:.1f} s"


class Trend(Value):
    """A scenario's runs on one cluster, oldest first, with a line for each probe that has a window.

    Attributes:
        caveats: those of any of the runs.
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

    Other clusters are excluded, because their outage times differ.
    """
    all_runs = sorted(
        (verdict for verdict in verdicts if verdict.scenario == scenario),
        key=lambda verdict: (verdict.started, verdict.run),
    )
    cluster = all_runs[-1].cluster if all_runs else ""
    runs = [verdict for verdict in all_runs if verdict.cluster == cluster]
    judged = [
        (index, series) for index, verdict in enumerate(runs) for series in verdict.series if series.window is not None
    ]
    names = dict.fromkeys(verdict_text.series_label(series) for _, series in judged)
    lines = []
    for name in names:
        points = [
            _build_point(index, series, valid=runs[index].is_valid)
            for index, series in judged
            if verdict_text.series_label(series) == name
        ]
        lines.append(_build_line(name, points))
    return Trend(
        scenario=scenario,
        runs=tuple(TrendRun(run=verdict.run, started=verdict.started, outcome=verdict.outcome) for verdict in runs),
        lines=tuple(lines),
        cluster=cluster,
        caveats=tuple(sorted({caveat for verdict in runs for caveat in verdict.caveats})),
        other_clusters=tuple(sorted({verdict.cluster for verdict in all_runs} - {cluster})),
    )


def _build_point(index: int, series: ProbeSeries, *, valid: bool) -> TrendPoint:
    outage = verdict_text.longest_outage(series)
    ended = outage is None or outage.first_success is not None
    error = outage.error if outage else 0.0
    within_window = (series.beyond or 0.0) <= 0
    return TrendPoint(
        run_index=index,
        seconds=series.longest,
        error=error,
        window=series.window,
        ended=ended,
        within_window=within_window,
        is_valid=valid,
    )


def _build_line(name: str, points: Sequence[TrendPoint]) -> TrendLine:
    recent = [point for point in points if point.is_valid][-RECENT_RUNS:]
    seconds = [point.seconds for point in recent]
    middle, worst = (median(seconds), max(seconds)) if seconds else (None, None)
    return TrendLine(
        probe=name,
        points=tuple(points),
        median=middle,
        worst=worst,
        recent_runs=len(recent),
        at_least=not all(point.ended for point in recent),
    )


def render_trend(trend: Trend) -> list[str]:
    """Return the lines of ``drill list NAME``: a row per run, newest last, then the statistics."""
    headings = ["RUN", "VERDICT", *(printable(line.probe.upper()) for line in trend.lines)]
    rows = [
        [printable(run.run), run.outcome, *(_text_cell(line, index) for line in trend.lines)]
        for index, run in enumerate(trend.runs)
    ]
    rows += [
        ["median", "", *(line.format_seconds(line.median) for line in trend.lines)],
        ["worst", "", *(line.format_seconds(line.worst) for line in trend.lines)],
        ["window", "", *(verdict_text.format_window(line.points[-1].window) for line in trend.lines)],
    ]
    title = f"{trend.scenario} on {trend.cluster}: {trend_headline(trend)}"
    skipped = [f"skipped: {problem}" for problem in trend.unreadable]
    return [printable(title), *map(printable, trend_notes(trend)), "", *format_table(headings, rows), *skipped]


def trend_notes(trend: Trend) -> list[str]:
    """Return the caveats that apply to a trend."""
    excluded = f"excluded: runs on {', '.join(trend.other_clusters)}" if trend.other_clusters else ""
    return [note for note in (*trend.caveats, excluded) if note]


def _text_cell(line: TrendLine, index: int) -> str:
    point = next((point for point in line.points if point.run_index == index), None)
    if point is None:
        return verdict_text.NO_VALUE
    return format_point(point) + ("" if point.within_window else " exceeded")


def format_point(point: TrendPoint) -> str:
    """Format the outage duration of one point."""
    if not point.seconds:
        return "no outage"
    return verdict_text.format_measurement(point.seconds, point.error) if point.ended else f"≥ {point.seconds:.1f} s"


def trend_headline(trend: Trend) -> str:
    """Return a one-line summary of the runs and their outcomes."""
    counts = {outcome: sum(run.outcome == outcome for run in trend.runs) for outcome in OUTCOMES}
    tallies = ", ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)
    runs = f"{len(trend.runs)} {'run' if len(trend.runs) == 1 else 'runs'}"
    return f"{runs}: {tallies}; median and worst cover the last {RECENT_RUNS} valid runs"
