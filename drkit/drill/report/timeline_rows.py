"""The layout of one probe's row in the timeline. Vertical positions are pixels from the top of the row."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from drkit.drill.record import FAILED, OK, SKIPPED, UNKNOWN, ProbeResult, RecordEntry, SkippedRequest
from drkit.drill.report import verdict_text
from drkit.drill.verdict import Outage, ProbeSeries

WIDTH = 1080
LEFT = 262
RIGHT = 914
"""The ends of the time axis. Labels go to its left and figures to its right."""
MAX_LABEL_LENGTH = 32
_ROW_HEIGHT = 56
_OUTAGE_ROW_HEIGHT = 70
_LATENCY_BASE = 24.0
_LATENCY_HEIGHT = 16.0
_MIN_LATENCY = 0.001
_MAX_LATENCY = 10.0
"""The range of the logarithmic latency scale, in seconds."""
_MIN_WIDTH_FOR_GAP = 4.0
"""Cells at least this many pixels wide are separated by a gap."""
CHAR_WIDTH = 6.75
"""Pixels per character of the 11 px monospace font."""

MAX_CELLS = 640
"""More cells per strip would be narrower than a pixel on a small screen."""
_SEVERITY = {OK: 0, SKIPPED: 1, UNKNOWN: 2, FAILED: 3}
_MAX_REASONS = 4


def truncate_label(name: str, limit: int = MAX_LABEL_LENGTH) -> str:
    """Replace the middle of a long label with an ellipsis: similar probes differ at the end."""
    return name if len(name) <= limit else f"{name[: limit // 3]}…{name[limit // 3 + 1 - limit :]}"


class OutageSpan(NamedTuple):
    """The horizontal positions of an outage. ``allowed`` is the end of its window, or its own end without one."""

    outage: Outage
    left: float
    right: float
    allowed: float


class TimelineRow:
    """The row of one series. ``x`` converts record time to pixels."""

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
        window = self.series.window
        left = self._x(start)
        right = max(self._x(start + outage.seconds), left + 1)
        return OutageSpan(outage, left, right, right if window is None else self._x(start + window))

    def blocks(self, outcome: str) -> list[tuple[float, float]]:
        """Return the left edge and the width of each cell with this outcome."""
        wide = len(self._cells) * _MIN_WIDTH_FOR_GAP <= RIGHT - LEFT
        cells, gap = (self._cells, 1) if wide else (list(merge_cells(self._cells)), 0)
        edges = ((self._x(cell.started), self._x(cell.ended)) for cell in cells if cell.outcome == outcome)
        return [(left, max(right - left - gap, 1.0)) for left, right in edges]

    def latency_lines(self) -> list[list[tuple[float, float]]]:
        """Return the points of each piece of the latency curve. Failures interrupt it, skipped requests do not."""
        lines: list[list[tuple[float, float]]] = [[]]
        for cell in self._cells:
            if cell.latency is not None:
                share = math.log(max(cell.latency, _MIN_LATENCY) / _MIN_LATENCY, _MAX_LATENCY / _MIN_LATENCY)
                middle = self._x((cell.started + cell.ended) / 2)
                lines[-1].append((middle, _LATENCY_BASE - _LATENCY_HEIGHT * min(share, 1.0)))
            elif cell.outcome != SKIPPED:
                lines.append([])
        return [line for line in lines if line]

    def duration_labels(self) -> Iterator[tuple[float, str, str]]:
        """Yield the position, anchor and text of the label of each outage that has room for one, longest first."""
        occupied = [(span.left, max(span.right, span.allowed)) for span in self.outages]
        for span in sorted(self.outages, key=lambda span: -span.outage.seconds):
            text = verdict_text.format_outage_with_window(self.series, span.outage)
            left = span.left
            right = max(span.right, span.allowed)
            width = CHAR_WIDTH * len(text)
            for anchor, x, start, end in (
                ("start", right + 7, right + 1, right + 7 + width),
                ("end", left - 7, left - 7 - width, left - 1),
            ):
                if start >= LEFT and end <= RIGHT and all(end <= first or last <= start for first, last in occupied):
                    occupied.append((start, end))
                    yield x, anchor, text
                    break


@dataclass(frozen=True)
class StripCell:
    """One or more requests drawn as a single cell, with their worst outcome.

    Attributes:
        started: when the first request was due, in seconds since the start of the record.
        ended: one interval after the last request was due.
        latency: the highest latency of a successful request in seconds, or None.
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
        return [
            _build_cell(list(group), interval)
            for _, group in groupby(self.requests, key=lambda request: request.number // per_cell)
        ]

    def summarize_errors(self, started: float, ended: float) -> str:
        """Summarize the errors in a time span: ``60 × timeout, 11 × session busy``."""
        counts = Counter(
            request.message or request.outcome
            for request in self.requests
            if request.outcome != OK and started <= request.due <= ended
        )
        parts = [f"{count} × {reason}" for reason, count in counts.most_common(_MAX_REASONS)]
        return ", ".join(parts) + (", …" if len(counts) > _MAX_REASONS else "")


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
    worst = max((request.outcome for request in requests), key=lambda outcome: _SEVERITY[outcome])
    return StripCell(requests[0].due, requests[-1].due + interval, worst, max(latencies, default=None))


def merge_cells(cells: Iterable[StripCell]) -> Iterator[StripCell]:
    """Merge adjacent cells that have the same outcome."""
    current: StripCell | None = None
    for cell in cells:
        if (
            current is not None
            and cell.outcome == current.outcome
            and cell.started - current.ended < cell.ended - cell.started
        ):
            current = StripCell(current.started, cell.ended, current.outcome, None)
            continue
        if current is not None:
            yield current
        current = cell
    if current is not None:
        yield current
