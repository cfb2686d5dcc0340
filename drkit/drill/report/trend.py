"""The outages of one scenario across its runs, as text and as an HTML page. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from statistics import median
from typing import TYPE_CHECKING, Any

from drkit.drill.report import words
from drkit.drill.verdict import OUTCOMES, of_stand_ins
from drkit.observe.text import columns, printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.drill.verdict import Series, Verdict

LAST = 5
"""How many recent valid runs the median and the worst value cover."""


@dataclass(frozen=True)
class Run:
    """A drill's id, start time (RFC 3339, UTC) and outcome."""

    run: str
    started: str
    outcome: str


@dataclass(frozen=True)
class Point:
    """The result of one probe in one run.

    Attributes:
        place: the run's index in the trend.
        seconds: the longest outage (± ``error``), or 0 if there was none.
        over: whether the outage ended.
        kept: whether the outage stayed within the window.
        counts: whether the run was valid.
    """

    place: int
    seconds: float
    error: float
    window: float | None
    over: bool
    kept: bool
    counts: bool


@dataclass(frozen=True)
class Line:
    """The results of one probe over time.

    Attributes:
        median: seconds, over the recent valid runs, like ``worst``. None if there are no such runs.
        of: how many runs ``median`` and ``worst`` cover.
        at_least: whether the values are lower bounds, because an outage did not end.
    """

    probe: str
    points: tuple[Point, ...]
    median: float | None
    worst: float | None
    of: int
    at_least: bool = False

    def figure(self, seconds: float | None) -> str:
        return words.NOTHING if seconds is None else f"{'≥ ' if self.at_least else ''}{seconds:.1f} s"


@dataclass(frozen=True)
class Trend:
    """A scenario's runs on one cluster, oldest first, with a line for each probe that has a window.

    Attributes:
        stand_ins: components that were simulated in any of the runs.
        elsewhere: other clusters whose runs of the scenario are excluded.
    """

    scenario: str
    runs: tuple[Run, ...]
    lines: tuple[Line, ...]
    cluster: str = ""
    stand_ins: tuple[str, ...] = ()
    elsewhere: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def of(scenario: str, verdicts: Iterable[Verdict]) -> Trend:
    """Return a scenario's trend on the cluster of its newest run.

    Other clusters are excluded, because a lab and the real cluster have different outage times.
    """
    all_runs = sorted((verdict for verdict in verdicts if verdict.scenario == scenario), key=lambda verdict: (verdict.started, verdict.run))
    cluster = all_runs[-1].cluster if all_runs else ""
    runs = [verdict for verdict in all_runs if verdict.cluster == cluster]
    judged = [(index, series) for index, verdict in enumerate(runs) for series in verdict.series if series.window is not None]
    names = dict.fromkeys(words.name(series) for _, series in judged)
    lines = []
    for name in names:
        points = [_point(index, series, counts=runs[index].proves) for index, series in judged if words.name(series) == name]
        lines.append(_line(name, points))
    return Trend(
        scenario,
        tuple(Run(verdict.run, verdict.started, verdict.outcome) for verdict in runs),
        tuple(lines),
        cluster,
        tuple(sorted({name for verdict in runs for name in verdict.stand_ins})),
        tuple(sorted({verdict.cluster for verdict in all_runs} - {cluster})),
    )


def _point(place: int, series: Series, *, counts: bool) -> Point:
    outage = words.longest(series)
    ended = outage is None or outage.first_success is not None
    error, within_window = (outage.error if outage else 0.0), (series.beyond or 0.0) <= 0
    return Point(place, series.longest, error, series.window, ended, within_window, counts)


def _line(name: str, points: Sequence[Point]) -> Line:
    recent = [point for point in points if point.counts][-LAST:]
    seconds = [point.seconds for point in recent]
    middle, worst = (median(seconds), max(seconds)) if seconds else (None, None)
    return Line(name, tuple(points), middle, worst, len(recent), at_least=not all(point.over for point in recent))


def text(trend: Trend) -> list[str]:
    """Return the lines of ``drill report --trend``: a row per run, newest last, then the statistics."""
    headings = ["RUN", "VERDICT", *(printable(line.probe.upper()) for line in trend.lines)]
    rows = [
        [printable(run.run), run.outcome, *(_cell(line, index) for line in trend.lines)]
        for index, run in enumerate(trend.runs)
    ]
    rows += [
        ["median", "", *(line.figure(line.median) for line in trend.lines)],
        ["worst", "", *(line.figure(line.worst) for line in trend.lines)],
        ["window", "", *(words.window(line.points[-1].window) for line in trend.lines)],
    ]
    title = f"{trend.scenario} on {trend.cluster}: {headline(trend)}"
    return [printable(title), *map(printable, remarks(trend)), "", *columns(headings, rows)]


def remarks(trend: Trend) -> list[str]:
    """Return the caveats that apply to a trend."""
    excluded = f"excluded: runs on {', '.join(trend.elsewhere)}" if trend.elsewhere else ""
    return [note for note in (of_stand_ins(trend.stand_ins), excluded) if note]


def _cell(line: Line, place: int) -> str:
    point = next((point for point in line.points if point.place == place), None)
    if point is None:
        return words.NOTHING
    return length(point) + ("" if point.kept else " exceeded")


def length(point: Point) -> str:
    """Format the outage duration of one point."""
    if not point.seconds:
        return "no outage"
    return words.about(point.seconds, point.error) if point.over else f"≥ {point.seconds:.1f} s"


def headline(trend: Trend) -> str:
    """Return a one-line summary of the runs and their outcomes."""
    counts = {outcome: sum(run.outcome == outcome for run in trend.runs) for outcome in OUTCOMES}
    tallies = ", ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)
    runs = f"{len(trend.runs)} {'run' if len(trend.runs) == 1 else 'runs'}"
    return f"{runs}: {tallies}; median and worst cover the last {LAST} valid runs"
