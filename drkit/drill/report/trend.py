"""The outages of one scenario across its runs, as text and as an HTML page."""

from __future__ import annotations

from dataclasses import KW_ONLY, asdict, dataclass
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

from drkit.common.html import html_document, html_figures, html_list, html_table
from drkit.common.text_format import escape_html, format_table, printable
from drkit.drill.report import verdict_text
from drkit.drill.report.timeline_rows import truncate_label
from drkit.drill.verdict import OUTCOMES, outcome_label, stand_in_caveat

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.drill.verdict import ProbeSeries, Verdict


RECENT_RUNS = 5
"""How many recent valid runs the median and the worst value cover."""

_STYLE = Path(__file__).with_name("page.css")
_WIDTH, _HEIGHT = 1080.0, 190.0
_LEFT, _RIGHT = 304.0, 1040.0
_TOP, _BASE = 22.0, 156.0
_MAX_RUN_SPACING = 90.0
"""Maximum pixels between two runs. A short trend stays on the left."""
_DATE_WIDTH = 84.0
"""Pixels for a date label, including its margin."""
_MAX_GRID_STEPS = 4
_DOT_RADIUS = 4.5


@dataclass(frozen=True)
class TrendRun:
    """A drill's id, start time (RFC 3339, UTC) and outcome."""

    run: str
    started: str
    outcome: str


@dataclass(frozen=True, kw_only=True)
class TrendPoint:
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


@dataclass(frozen=True)
class TrendLine:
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
    _: KW_ONLY
    at_least: bool = False

    def format_seconds(self, seconds: float | None) -> str:
        return verdict_text.NO_VALUE if seconds is None else f"{'≥ ' if self.at_least else ''}{seconds:.1f} s"


@dataclass(frozen=True)
class Trend:
    """A scenario's runs on one cluster, oldest first, with a line for each probe that has a window.

    Attributes:
        stand_ins: components that were simulated in any of the runs.
        other_clusters: other clusters whose runs of the scenario are excluded.
    """

    scenario: str
    runs: tuple[TrendRun, ...]
    lines: tuple[TrendLine, ...]
    cluster: str = ""
    stand_ins: tuple[str, ...] = ()
    other_clusters: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def build_trend(scenario: str, verdicts: Iterable[Verdict]) -> Trend:
    """Return a scenario's trend on the cluster of its newest run.

    Other clusters are excluded, because a lab and the real cluster have different outage times.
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
        scenario,
        tuple(TrendRun(verdict.run, verdict.started, verdict.outcome) for verdict in runs),
        tuple(lines),
        cluster,
        tuple(sorted({name for verdict in runs for name in verdict.stand_ins})),
        tuple(sorted({verdict.cluster for verdict in all_runs} - {cluster})),
    )


def _build_point(index: int, series: ProbeSeries, *, valid: bool) -> TrendPoint:
    outage = verdict_text.longest_outage(series)
    ended = outage is None or outage.first_success is not None
    error, within_window = (outage.error if outage else 0.0), (series.beyond or 0.0) <= 0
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
    return TrendLine(name, tuple(points), middle, worst, len(recent), at_least=not all(point.ended for point in recent))


def render_trend(trend: Trend) -> list[str]:
    """Return the lines of ``drill report --trend``: a row per run, newest last, then the statistics."""
    headings = ["RUN", "VERDICT", *(printable(line.probe.upper()) for line in trend.lines)]
    rows = [
        [printable(run.run), outcome_label(run.outcome), *(_text_cell(line, index) for line in trend.lines)]
        for index, run in enumerate(trend.runs)
    ]
    rows += [
        ["median", "", *(line.format_seconds(line.median) for line in trend.lines)],
        ["worst", "", *(line.format_seconds(line.worst) for line in trend.lines)],
        ["window", "", *(verdict_text.format_window(line.points[-1].window) for line in trend.lines)],
    ]
    title = f"{trend.scenario} on {trend.cluster}: {trend_headline(trend)}"
    return [printable(title), *map(printable, trend_notes(trend)), "", *format_table(headings, rows)]


def trend_notes(trend: Trend) -> list[str]:
    """Return the caveats that apply to a trend."""
    excluded = f"excluded: runs on {', '.join(trend.other_clusters)}" if trend.other_clusters else ""
    return [note for note in (stand_in_caveat(trend.stand_ins), excluded) if note]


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
    tallies = ", ".join(f"{count} {outcome_label(outcome)}" for outcome, count in counts.items() if count)
    runs = f"{len(trend.runs)} {'run' if len(trend.runs) == 1 else 'runs'}"
    return f"{runs}: {tallies}; median and worst cover the last {RECENT_RUNS} valid runs"


def render_trend_page(trend: Trend) -> str:
    """Render a trend as HTML, with a chart for each probe and a dot for each run."""
    suffix = f" on {trend.cluster}" if trend.cluster else ""
    return html_document(f"Trend of {trend.scenario}{suffix}", _STYLE, _page_body(trend), "drkit, trend of drills")


def _page_body(trend: Trend) -> Iterator[str]:
    yield f'<p class="state">{escape_html(trend_headline(trend))}</p>'
    outcomes = [run.outcome for run in trend.runs]
    tallies = [
        (outcome_label(outcome), str(outcomes.count(outcome)), "") for outcome in OUTCOMES if outcome in outcomes
    ]
    yield html_figures(tallies)
    yield "<h2>Longest outage per probe</h2>\n<figure>"
    for number, line in enumerate(trend.lines):
        yield '<div class="scroll chart" tabindex="0">'
        yield "\n".join(_draw_chart(line, trend.runs, number))
        yield "</div>"
    yield '<figcaption><ul class="legend"><li><i class="dot good"></i>passed</li>'
    yield '<li><i class="dot bad"></i>exceeded</li>'
    yield '<li><i class="dot invalid"></i>invalid run</li><li><i class="limit"></i>the window</li></ul>'
    yield "</figcaption></figure>"
    headings = [("started", 0), ("verdict", 0), *((escape_html(line.probe), 1) for line in trend.lines)]
    rows = [
        (_format_start(run), outcome_label(run.outcome), *(_html_cell(line, index) for line in trend.lines))
        for index, run in enumerate(trend.runs)
    ]
    yield from html_table("Runs", headings, list(reversed(rows)))
    yield from html_list("Notes", trend_notes(trend))


def _format_start(run: TrendRun) -> str:
    return f"{run.started[:16].replace('T', ' ')} UTC"


def _html_cell(line: TrendLine, index: int) -> str:
    return next((format_point(point) for point in line.points if point.run_index == index), verdict_text.NO_VALUE)


def _draw_chart(line: TrendLine, runs: Sequence[TrendRun], number: int) -> Iterator[str]:
    step = min((_RIGHT - _LEFT - 40) / max(len(runs) - 1, 1), _MAX_RUN_SPACING)
    positions = [_LEFT + 20 + index * step for index in range(len(runs))]
    top = max(
        [0.1, *(point.seconds + point.error for point in line.points), *(point.window or 0.0 for point in line.points)]
    )
    yield (
        f'<svg viewBox="0 0 {_WIDTH:g} {_HEIGHT:g}" width="{_WIDTH:g}" height="{_HEIGHT:g}" role="img" '
        f'aria-labelledby="trend-{number}-title trend-{number}-text">'
    )
    yield f'<title id="trend-{number}-title">Longest outages of {escape_html(line.probe)}</title>'
    yield f'<desc id="trend-{number}-text">{len(line.points)} runs; the same figures are in the table below.</desc>'
    yield from _draw_label(line)
    for level in _grid_levels(top):
        y = _y(level, top)
        yield f'<line class="grid" x1="{_LEFT:g}" y1="{y:.1f}" x2="{_RIGHT:g}" y2="{y:.1f}"/>'
        yield f'<text class="tick" x="{_LEFT - 8:g}" y="{y + 4:.1f}" text-anchor="end">{level:g} s</text>'
    yield from _draw_dates(runs, positions)
    yield from _draw_window(line.points, positions, step, top)
    for point in line.points:
        yield from _draw_dot(point, runs[point.run_index], positions[point.run_index], top)
    yield "</svg>"


def _draw_label(line: TrendLine) -> Iterator[str]:
    name = escape_html(truncate_label(line.probe))
    yield f'<text class="label" x="16" y="40">{name}<title>{escape_html(line.probe)}</title></text>'
    for row, (label, seconds) in enumerate((("median", line.median), ("worst", line.worst))):
        y = 66 + 20 * row
        yield f'<text class="tick" x="16" y="{y}">{label}</text>'
        yield f'<text class="figure" x="72" y="{y}">{line.format_seconds(seconds)}</text>'
    window = verdict_text.format_window(line.points[-1].window)
    yield f'<text class="tick" x="16" y="106">window</text><text class="figure" x="72" y="106">{window}</text>'
    yield f'<text class="tick" x="16" y="132">of the last {line.recent_runs}</text>'


def _y(seconds: float, top: float) -> float:
    return _BASE - (_BASE - _TOP) * seconds / (top * 1.08)


def _grid_levels(top: float) -> list[float]:
    """Return round values up to ``top`` for the grid lines."""
    unit = 1.0
    while True:
        for factor in (0.1, 0.2, 0.5, 1, 2, 5):
            step = unit * factor
            if top / step <= _MAX_GRID_STEPS:
                return [round(step * index, 1) for index in range(int(top / step) + 1)]
        unit *= 100


def _draw_dates(runs: Sequence[TrendRun], positions: Sequence[float]) -> Iterator[str]:
    """Label each day once, where there is room."""
    last, day = float("-inf"), ""
    for run, x in zip(runs, positions, strict=True):
        if run.started[:10] != day and x - last >= _DATE_WIDTH:
            last, day = x, run.started[:10]
            yield f'<text class="tick" x="{x:.1f}" y="{_BASE + 22:g}" text-anchor="middle">{escape_html(day)}</text>'


def _draw_window(points: Sequence[TrendPoint], positions: Sequence[float], step: float, top: float) -> Iterator[str]:
    """Draw the window as a line with a step at each change."""
    half = min(step / 2, 20)
    path, previous = "", None
    for point in points:
        if point.window is None:
            previous = None
            continue
        x, y = positions[point.run_index], _y(point.window, top)
        path += f"M{x - half:.1f} {y:.1f}" if previous is None else f"H{x - step / 2:.1f}V{y:.1f}"
        path += f"H{x + half:.1f}"
        previous = point
    if path:
        yield f'<path class="limit" d="{path}"/>'


def _draw_dot(point: TrendPoint, run: TrendRun, x: float, top: float) -> Iterator[str]:
    css_class = "invalid" if not point.is_valid else "good" if point.within_window else "bad"
    y = _y(point.seconds, top)
    tooltip = f"{run.run}: {outcome_label(run.outcome)}\n{format_point(point)}"
    yield f'<g class="dot {css_class}">'
    if point.error:
        high, low = _y(point.seconds + point.error, top), _y(max(point.seconds - point.error, 0.0), top)
        yield f'<path class="error" d="M{x - 4:.1f} {high:.1f}h8m-4 0V{low:.1f}m-4 0h8"/>'
    # A diamond marks an exceeded window, so the chart does not rely on color alone.
    if css_class == "bad":
        yield f'<path d="M{x:.1f} {y - 6:.1f}l6 6l-6 6l-6 -6z"/>'
    else:
        yield f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{_DOT_RADIUS}"/>'
    yield f"<title>{escape_html(tooltip)}</title></g>"
