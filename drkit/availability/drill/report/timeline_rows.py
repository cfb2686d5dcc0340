"""The layout of one probe's row in the timeline of a drill. ``templates/drill_timeline.svg`` draws it.

From top to bottom, a row has a curve of latencies, a *strip* of requests, and a ruler that compares each outage with
its window, which limits the sum of its outages. The strip consists of *cells*, each for one or more requests.

A row shows one *series*: a probe's requests over new connections, or those over its long-lived session. A request is
*due* at its scheduled time, and is *skipped* if the session still waits for an earlier response.

Positions are in pixels, vertical ones from the top of the row. *Record time* is seconds since the start of the record.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from drkit.availability.drill.record import FAILED, OK, SKIPPED, UNKNOWN, ProbeResult, RecordEntry, SkippedRequest
from drkit.availability.drill.report import verdict_text
from drkit.availability.drill.verdict import Outage, ProbeSeries

WIDTH = 1080
LEFT = 262
RIGHT = 914
"""``LEFT`` and ``RIGHT`` are the ends of the time axis. Labels go to its left and figures to its right."""
_ROW_HEIGHT = 56
_OUTAGE_ROW_HEIGHT = 70

MAX_LABEL_LENGTH = 32
CHAR_WIDTH = 6.75
"""Pixels per character of the 11 px monospace font."""
_LABEL_GAP = 7
"""The distance between an outage's ruler and its label."""

_LATENCY_BASE = 24.0
_LATENCY_HEIGHT = 16.0
_MIN_LATENCY = 0.001
_MAX_LATENCY = 10.0
"""The range of the logarithmic latency scale, in seconds."""

MAX_CELLS = 640
"""More cells per strip would be narrower than a pixel on a small screen."""
_MIN_WIDTH_FOR_GAP = 4.0
"""Cells at least this many pixels wide are separated by a gap."""
_SEVERITY = {OK: 0, SKIPPED: 1, UNKNOWN: 2, FAILED: 3}
_MAX_REASONS = 4


def truncate_label(name: str, limit: int = MAX_LABEL_LENGTH) -> str:
    """Replace the middle of a long label with an ellipsis, because the names of similar probes differ at the end."""
    if len(name) <= limit:
        return name

    head_length = limit // 3
    tail_length = limit - head_length - len("…")
    return f"{name[:head_length]}…{name[-tail_length:]}"


class PixelRange(NamedTuple):
    """The horizontal room that something takes in the chart."""

    left: float
    right: float

    def fits(self, bounds: PixelRange, occupied: Iterable[PixelRange]) -> bool:
        """Return whether this range lies within ``bounds`` and overlaps nothing in ``occupied``. Edges may touch."""
        if self.left < bounds.left or self.right > bounds.right:
            return False
        return all(self.right <= other.left or other.right <= self.left for other in occupied)


class OutageSpan(NamedTuple):
    """The horizontal positions of an outage. ``allowed`` is where the window is used up, or else its own end."""

    outage: Outage
    left: float
    right: float
    allowed: float


class DurationLabel(NamedTuple):
    """The text beside an outage. ``anchor`` is SVG's ``text-anchor``: whether ``x`` is its ``start`` or its ``end``."""

    x: float
    anchor: str
    text: str


class TimelineRow:
    """The row of one series of requests.

    Args:
        top: the row's distance from the top of the chart.
        x: converts record time to pixels.
    """

    def __init__(self, series: ProbeSeries, requests: RequestStrip, top: int, x: Callable[[float], float]) -> None:
        self.series = series
        self.requests = requests
        self.top = top
        self._x = x

        self.height = _OUTAGE_ROW_HEIGHT if series.outages else _ROW_HEIGHT
        self.outages = [self._span(outage) for outage in series.outages]
        self._cells = requests.cells(series.every)

    def _span(self, outage: Outage) -> OutageSpan:
        start = outage.first_failure
        left = self._x(start)
        right = max(self._x(start + outage.seconds), left + 1)  # even the shortest outage must be visible

        window = self.series.window
        used = sum(earlier.seconds for earlier in self.series.outages if earlier.first_failure < start)
        allowed = right if window is None else self._x(start + max(0.0, window - used))
        return OutageSpan(outage, left, right, allowed)

    def blocks(self, outcome: str) -> list[tuple[float, float]]:
        """Return the left edge and the width of each cell with this outcome. Narrow neighbors become one block."""
        has_room_for_gaps = len(self._cells) * _MIN_WIDTH_FOR_GAP <= RIGHT - LEFT
        if has_room_for_gaps:
            cells = self._cells
            gap = 1
        else:
            cells = list(merge_cells(self._cells))
            gap = 0

        blocks = []
        for cell in cells:
            if cell.outcome == outcome:
                left = self._x(cell.started)
                width = max(self._x(cell.ended) - left - gap, 1.0)
                blocks.append((left, width))

        return blocks

    def latency_lines(self) -> list[list[tuple[float, float]]]:
        """Return the points (x, y) of each piece of the latency curve. Failures break it, skipped requests do not."""
        lines: list[list[tuple[float, float]]] = [[]]
        for cell in self._cells:
            if cell.latency is not None:
                middle = (cell.started + cell.ended) / 2
                point = (self._x(middle), _latency_y(cell.latency))
                lines[-1].append(point)
            elif cell.outcome != SKIPPED:
                lines.append([])

        return [line for line in lines if line]

    def _room_of(self, span: OutageSpan) -> PixelRange:
        """Return the room that an outage takes. Only the last one shows what is left of the window."""
        return PixelRange(span.left, max(span.right, span.allowed) if span is self.outages[-1] else span.right)

    def duration_labels(self) -> Iterator[DurationLabel]:
        """Yield a label for each outage that has room on its right or its left. Longer outages choose first."""
        axis = PixelRange(LEFT, RIGHT)
        occupied = [self._room_of(span) for span in self.outages]

        for span in sorted(self.outages, key=lambda span: -span.outage.seconds):
            text = verdict_text.format_outage(span.outage)
            if len(self.outages) == 1:
                text = verdict_text.format_outage_with_window(self.series, span.outage)
            width = CHAR_WIDTH * len(text)

            left, right = self._room_of(span)
            on_the_right = PixelRange(right + 1, right + _LABEL_GAP + width)
            on_the_left = PixelRange(left - _LABEL_GAP - width, left - 1)

            if on_the_right.fits(axis, occupied):
                occupied.append(on_the_right)
                yield DurationLabel(right + _LABEL_GAP, "start", text)
            elif on_the_left.fits(axis, occupied):
                occupied.append(on_the_left)
                yield DurationLabel(left - _LABEL_GAP, "end", text)


def _latency_y(seconds: float) -> float:
    """Return the vertical position of a latency. One beyond the logarithmic scale is drawn at its edge."""
    times_minimum = max(seconds, _MIN_LATENCY) / _MIN_LATENCY
    share_of_height = math.log(times_minimum, _MAX_LATENCY / _MIN_LATENCY)
    return _LATENCY_BASE - _LATENCY_HEIGHT * min(share_of_height, 1.0)


@dataclass(frozen=True)
class StripCell:
    """One or more requests drawn as a single cell, with their worst outcome.

    Attributes:
        started: when the first request was due, in record time.
        ended: one interval after the last request was due.
        latency: the highest latency of a successful request in seconds; None if none succeeded.
    """

    started: float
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
        groups = groupby(self.requests, key=lambda request: request.number // per_cell)
        return [_build_cell(list(group), interval) for _, group in groups]

    def summarize_errors(self, started: float, ended: float) -> str:
        """Summarize the errors in a period of record time: ``60 × timeout, 11 × session busy``."""
        counts: Counter[str] = Counter()
        for request in self.requests:
            if request.outcome != OK and started <= request.due <= ended:
                counts[request.message or request.outcome] += 1

        parts = [f"{count} × {reason}" for reason, count in counts.most_common(_MAX_REASONS)]
        if len(counts) > _MAX_REASONS:
            parts.append("…")

        return ", ".join(parts)


def group_requests(entries: Iterable[RecordEntry]) -> dict[tuple[str, bool], RequestStrip]:
    """Group the requests by probe name and by whether they used the long-lived session."""
    strips: defaultdict[tuple[str, bool], RequestStrip] = defaultdict(RequestStrip)
    for entry in entries:
        if isinstance(entry, ProbeResult | SkippedRequest):
            strips[entry.probe, entry.session].requests.append(entry)

    for strip in strips.values():
        strip.requests.sort(key=lambda request: request.due)

    return dict(strips)


def _build_cell(requests: Sequence[ProbeResult | SkippedRequest], interval: float) -> StripCell:
    outcomes = [request.outcome for request in requests]
    latencies = [request.at - request.due for request in requests if request.outcome == OK]

    return StripCell(
        started=requests[0].due,
        ended=requests[-1].due + interval,
        outcome=max(outcomes, key=lambda outcome: _SEVERITY[outcome]),
        latency=max(latencies, default=None),
    )


def merge_cells(cells: Iterable[StripCell]) -> Iterator[StripCell]:
    """Merge adjacent cells that have the same outcome. A merged cell has no latency."""
    current: StripCell | None = None
    for cell in cells:
        if current is None:
            current = cell
        elif cell.outcome == current.outcome and _are_adjacent(current, cell):
            current = StripCell(current.started, cell.ended, current.outcome, latency=None)
        else:
            yield current
            current = cell

    if current is not None:
        yield current


def _are_adjacent(earlier: StripCell, later: StripCell) -> bool:
    """Return whether the gap between two cells is too small for another cell."""
    gap = later.started - earlier.ended
    return gap < later.ended - later.started
