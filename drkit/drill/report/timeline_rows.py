"""One probe's row in the SVG timeline: label, latency, request strip and outages."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from drkit.common.text_format import escape_html
from drkit.drill.record import FAILED, OK, SKIPPED, UNKNOWN, ProbeResult, RecordEntry, SkippedRequest
from drkit.drill.report import verdict_text
from drkit.drill.verdict import Outage, ProbeSeries

MAX_LABEL_LENGTH = 32
_MARGIN = 16.0
_FIGURES_X = 1064.0
_STRIP_HEIGHT, _STRIP_BASE = 18.0, 44.0
"""The strip's height and its baseline, in pixels from the top of the row."""
_CELL_HEIGHTS = {OK: 9.0, SKIPPED: 4.0, UNKNOWN: 13.0, FAILED: _STRIP_HEIGHT}
_RULER_TOP, _RULER_HEIGHT = 50.0, 7.0
_ROW_HEIGHT, _OUTAGE_ROW_HEIGHT = 56.0, 70.0
_LATENCY_BASE, _LATENCY_HEIGHT = 24.0, 16.0
_MIN_LATENCY, _MAX_LATENCY = 0.001, 10.0
"""The range of the logarithmic latency scale, in seconds."""
_MIN_WIDTH_FOR_GAP = 4.0
"""Cells at least this many pixels wide are separated by a gap."""
CHAR_WIDTH = 6.75
"""Pixels per character of the 11 px monospace font."""

MAX_CELLS = 640
"""More cells per strip would be narrower than a pixel on a small screen."""
_SEVERITY = {OK: 0, SKIPPED: 1, UNKNOWN: 2, FAILED: 3}
_MAX_SEVERITY = 3
_MAX_REASONS = 4


def truncate_label(name: str, limit: int = MAX_LABEL_LENGTH) -> str:
    """Truncate a label with an ellipsis if it is too long."""
    return name if len(name) <= limit else f"{name[: limit - 1]}…"


@dataclass(frozen=True)
class TimelineRow:
    """The position and SVG lines of a rendered row."""

    top: float
    height: float
    lines: tuple[str, ...]


def render_row(
    series: ProbeSeries,
    requests: RequestStrip,
    top: float,
    x: Callable[[float], float],
    plot: tuple[float, float],
    origin: float,
) -> TimelineRow:
    """Render the row of one series.

    Args:
        top: the row's upper edge, in pixels.
        x: converts record time to pixels.
        plot: the ends of the time axis, in pixels.
        origin: the record time that the report shows as 0.
    """
    renderer = _RowRenderer(series, requests, top, x, plot, origin)
    return TimelineRow(top, _OUTAGE_ROW_HEIGHT if series.outages else _ROW_HEIGHT, tuple(renderer.lines()))


@dataclass(frozen=True)
class StripCell:
    """One or more requests drawn as a single cell, with their worst outcome.

    Attributes:
        began: when the first request was due, in seconds since the start of the record.
        ended: one interval after the last request was due.
        latency: the highest latency of a successful request in seconds, or None.
    """

    began: float
    ended: float
    outcome: str
    latency: float | None


@dataclass
class RequestStrip:
    """The requests of one series, sorted by due time."""

    requests: list[ProbeResult | SkippedRequest] = field(default_factory=list)

    def cells(self, interval: float) -> list[StripCell]:
        """Group the requests, which are ``interval`` seconds apart, into cells."""
        per_cell = math.ceil(len(self.requests) / MAX_CELLS)
        return [
            _build_cell(list(group), interval)
            for _, group in groupby(self.requests, key=lambda request: request.number // per_cell)
        ]

    def summarize_errors(self, began: float, ended: float) -> str:
        """Summarize the errors in a time span: ``60 × timeout, 11 × session busy``."""
        counts = Counter(
            request.message or request.outcome
            for request in self.requests
            if request.outcome != OK and began <= request.due <= ended
        )
        parts = [f"{count} × {reason}" for reason, count in counts.most_common(_MAX_REASONS)]
        return ", ".join(parts) + (", …" if len(counts) > _MAX_REASONS else "")


class _RowRenderer:
    def __init__(
        self,
        series: ProbeSeries,
        requests: RequestStrip,
        top: float,
        x: Callable[[float], float],
        plot: tuple[float, float],
        origin: float,
    ) -> None:
        self._series, self._requests = series, requests
        self._top, self._x, self._plot, self._origin = top, x, plot, origin
        self._cells = requests.cells(series.every)

    def lines(self) -> Iterator[str]:
        for outage in self._series.outages:
            yield from self._shade(outage)
        yield from self._label()
        yield from self._latency()
        yield from self._strip()
        for outage in self._series.outages:
            yield from self._ruler(outage)
        yield from self._duration_labels()

    def _label(self) -> Iterator[str]:
        series, y = self._series, self._top
        name = verdict_text.series_label(series)
        label = truncate_label(name)
        title = escape_html(f"{name}\n{series.kind}, every {series.every:g} s\n{series.where}")
        yield f'<text class="label" x="{_MARGIN:g}" y="{y + 28:g}">{escape_html(label)}<title>{title}</title></text>'
        target = escape_html(truncate_label(series.where))
        yield f'<text class="tick" x="{_MARGIN:g}" y="{y + 44:g}">{target}</text>'
        outage = verdict_text.longest_outage(series)
        longest = "no outage" if outage is None else verdict_text.format_measurement(outage.seconds, outage.error)
        longest = longest if outage is None or outage.first_success is not None else f"≥ {outage.seconds:.1f} s"
        css_class = "" if series.beyond is None else " good" if series.beyond <= 0 else " bad"
        yield f'<text class="figure" x="{_FIGURES_X:g}" y="{y + 28:g}" text-anchor="end">{longest}</text>'
        margin = verdict_text.format_margin(series)
        yield f'<text class="tick{css_class}" x="{_FIGURES_X:g}" y="{y + 44:g}" text-anchor="end">{margin}</text>'

    def _strip(self) -> Iterator[str]:
        left, right = self._plot
        base = self._top + _STRIP_BASE
        tooltip = f"{verdict_text.series_label(self._series)}: {verdict_text.format_failures(self._series)} failed"
        yield f'<g class="strip"><title>{escape_html(tooltip)}</title>'
        yield (
            f'<rect class="track" x="{left:g}" y="{base - _STRIP_HEIGHT:g}" '
            f'width="{right - left:g}" height="{_STRIP_HEIGHT:g}"/>'
        )
        wide = len(self._cells) > 0 and (right - left) / len(self._cells) >= _MIN_WIDTH_FOR_GAP
        cells = self._cells if wide else list(merge_cells(self._cells))
        for outcome, height in _CELL_HEIGHTS.items():
            path = "".join(self._block(cell, height, 1.0 if wide else 0.0) for cell in cells if cell.outcome == outcome)
            if path:
                yield f'<path class="{outcome}" d="{path}"/>'
        yield "</g>"

    def _block(self, cell: StripCell, height: float, gap: float) -> str:
        left, right = self._x(cell.began), self._x(cell.ended)
        width = max(right - left - gap, 1.0)
        return f"M{left:.1f} {self._top + _STRIP_BASE:g}v{-height:g}h{width:.1f}v{height:g}z"

    def _latency(self) -> Iterator[str]:
        path, pen_down = [], False
        for cell in self._cells:
            if cell.latency is None:
                pen_down = pen_down and cell.outcome == SKIPPED  # continue the line across skipped requests
                continue
            share = math.log(max(cell.latency, _MIN_LATENCY) / _MIN_LATENCY) / math.log(_MAX_LATENCY / _MIN_LATENCY)
            y = self._top + _LATENCY_BASE - _LATENCY_HEIGHT * min(share, 1.0)
            middle = self._x((cell.began + cell.ended) / 2)
            path.append(f"{'L' if pen_down else 'M'}{middle:.1f} {y:.1f}")
            pen_down = True
        if path:
            series = self._series
            median, p99 = (
                verdict_text.format_latency(series, seconds) for seconds in (series.latency_p50, series.latency_p99)
            )
            tooltip = f"latency of successes: median {median}, 99th percentile {p99}"
            yield f'<path class="latency" d="{"".join(path)}"><title>{tooltip}</title></path>'

    def _shade(self, outage: Outage) -> Iterator[str]:
        left, right = self._span(outage)
        # Leave a margin, so that outages in adjacent rows stay distinct.
        yield (
            f'<rect class="outage" x="{left:.1f}" y="{self._top + 3:g}" width="{right - left:.1f}" '
            f'height="{_OUTAGE_ROW_HEIGHT - 6:g}" rx="3"><title>'
            f"{escape_html(self._outage_tooltip(outage))}</title></rect>"
        )

    def _outage_tooltip(self, outage: Outage) -> str:
        end = outage.first_failure + outage.seconds
        moments = (
            ("first failure", outage.first_failure),
            ("last failure", outage.last_failure),
            ("first success", outage.first_success),
        )
        lines = [
            f"{verdict_text.series_label(self._series)}: down for {verdict_text.format_outage(outage)}",
            ", ".join(f"{label} {verdict_text.format_offset(at, self._origin)}" for label, at in moments),
            f"{outage.failed} of {outage.sent} failed; {outage.flapped} succeeded during the outage",
            self._requests.summarize_errors(outage.first_failure, end),
        ]
        return "\n".join(filter(None, lines))

    def _span(self, outage: Outage) -> tuple[float, float]:
        left = self._x(outage.first_failure)
        return left, max(self._x(outage.first_failure + outage.seconds), left + 1)

    def _ruler(self, outage: Outage) -> Iterator[str]:
        """Draw how much of the window an outage used, and by how much it exceeded it."""
        y = self._top + _RULER_TOP
        left, right = self._span(outage)
        window = self._series.window
        allowed = right if window is None else self._x(outage.first_failure + window)
        for css_class, start, end in (("within", left, min(right, allowed)), ("beyond", allowed, right)):
            if end > start:
                yield (
                    f'<rect class="{css_class}" x="{start:.1f}" y="{y:g}" width="{end - start:.1f}" '
                    f'height="{_RULER_HEIGHT:g}"/>'
                )
        if window is not None:
            bottom = y + _RULER_HEIGHT
            yield f'<path class="window" d="M{left:.1f} {bottom + 0.5:g}H{allowed:.1f}M{allowed:.1f} {y - 3:g}v13"/>'

    def _duration_labels(self) -> Iterator[str]:
        """Label the outages with their durations where there is room, longest first."""
        occupied = [self._ruler_span(outage) for outage in self._series.outages]
        for outage in sorted(self._series.outages, key=lambda outage: -outage.seconds):
            text = verdict_text.format_outage_with_window(self._series, outage)
            left, right = self._ruler_span(outage)
            width = CHAR_WIDTH * len(text)
            for anchor, at, span in (
                ("start", right + 7, (right + 1, right + 7 + width)),
                ("end", left - 7, (left - 7 - width, left - 1)),
            ):
                free = all(span[1] <= other[0] or other[1] <= span[0] for other in occupied)
                if free and self._plot[0] <= span[0] and span[1] <= self._plot[1]:
                    occupied.append(span)
                    y = self._top + _RULER_TOP + _RULER_HEIGHT
                    yield (
                        f'<text class="annotation" x="{at:.1f}" y="{y:g}" text-anchor="{anchor}">'
                        f"{escape_html(text)}</text>"
                    )
                    break

    def _ruler_span(self, outage: Outage) -> tuple[float, float]:
        left, right = self._span(outage)
        return left, max(right, self._x(outage.first_failure + (self._series.window or 0.0)))


def group_requests(entries: Iterable[RecordEntry]) -> dict[tuple[str, bool], RequestStrip]:
    """Group the requests by probe name and by whether they used the long-lived session."""
    strips: defaultdict[tuple[str, bool], RequestStrip] = defaultdict(RequestStrip)
    for entry in entries:
        if isinstance(entry, ProbeResult | SkippedRequest):
            strips[entry.probe, entry.session].requests.append(entry)
    for strip in strips.values():
        strip.requests.sort(key=lambda entry: entry.due)
    return dict(strips)


def _build_cell(requests: Sequence[ProbeResult | SkippedRequest], interval: float) -> StripCell:
    latencies = [request.at - request.due for request in requests if request.outcome == OK]
    worst = max((request.outcome for request in requests), key=lambda outcome: _SEVERITY.get(outcome, _MAX_SEVERITY))
    return StripCell(requests[0].due, requests[-1].due + interval, worst, max(latencies, default=None))


def merge_cells(cells: Iterable[StripCell]) -> Iterator[StripCell]:
    """Merge adjacent cells that have the same outcome."""
    current: StripCell | None = None
    for cell in cells:
        if (
            current is not None
            and cell.outcome == current.outcome
            and cell.began - current.ended < cell.ended - cell.began
        ):
            current = StripCell(current.began, cell.ended, current.outcome, None)
            continue
        if current is not None:
            yield current
        current = cell
    if current is not None:
        yield current
