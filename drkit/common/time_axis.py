"""The time axis of the charts in reports.

A drill's chart shows one period. A restore that was resumed has a *segment* for each attempt. Hours may lie between two
attempts, so that time is drawn as a *gap* of fixed width.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple, Protocol

GAP_WIDTH = 64.0
"""In pixels."""
_TICK_STEPS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 28800, 86400)
"""The round numbers of seconds that may lie between two ticks."""
_TICK_WIDTH = 72.0
"""The minimum distance between ticks in pixels, so that their labels do not overlap."""


class AxisSegment(Protocol):
    """A period that is drawn to scale, in seconds on the chart's own clock."""

    @property
    def start(self) -> float:
        """The start of the period."""
        ...

    @property
    def seconds(self) -> float:
        """The length of the period."""
        ...


@dataclass(frozen=True)
class AxisGap:
    """The time between two segments: its edges in pixels and its real length in seconds."""

    left: float
    right: float
    seconds: float


class AxisTick(NamedTuple):
    """A mark on the axis: its position in pixels, and the time that it stands for."""

    x: float
    seconds: float


class _PlacedSegment(NamedTuple):
    """An ``AxisSegment`` with its left edge in pixels."""

    start: float
    seconds: float
    left: float


class TimeAxis:
    """Maps seconds to pixels between ``left`` and ``right``.

    The segments, given in order, are drawn to scale. The gaps between them have a fixed width.
    """

    def __init__(self, segments: Sequence[AxisSegment], left: float, right: float) -> None:
        gap_count = max(len(segments) - 1, 0)
        total_seconds = sum(segment.seconds for segment in segments) or 1.0
        self._pixels_per_second = (right - left - gap_count * GAP_WIDTH) / total_seconds
        self._right = right

        self._segments: list[_PlacedSegment] = []
        position = left
        for segment in segments:
            self._segments.append(_PlacedSegment(segment.start, segment.seconds, left=position))
            position += segment.seconds * self._pixels_per_second + GAP_WIDTH

    def x(self, seconds: float) -> float:
        """Return the position of a time in pixels. A time within a gap maps to the start of the gap."""
        segment = self._segment_at(seconds)
        elapsed = max(seconds - segment.start, 0.0)

        position = self._position_in(segment, min(elapsed, segment.seconds))
        return min(position, self._right)

    @property
    def gaps(self) -> list[AxisGap]:
        """The gaps between the segments, from left to right."""
        return [
            AxisGap(
                left=self._position_in(before, before.seconds),
                right=after.left,
                seconds=max(after.start - before.start - before.seconds, 0.0),
            )
            for before, after in pairwise(self._segments)
        ]

    def ticks(self) -> list[AxisTick]:
        """Return ticks at round times, from left to right, and far enough apart for their labels."""
        step = self._tick_step()

        ticks: list[AxisTick] = []
        for segment in self._segments:
            first_multiple = math.ceil(segment.start / step)
            last_multiple = math.floor((segment.start + segment.seconds) / step)

            for multiple in range(first_multiple, last_multiple + 1):
                seconds = multiple * step
                position = self._position_in(segment, seconds - segment.start)
                has_room = not ticks or position - ticks[-1].x >= _TICK_WIDTH
                if has_room:
                    ticks.append(AxisTick(position, seconds))

        return ticks

    def _segment_at(self, seconds: float) -> _PlacedSegment:
        """Return the last segment that has started at this time, or else the first one."""
        for segment in reversed(self._segments):
            if segment.start <= seconds:
                return segment
        return self._segments[0]

    def _position_in(self, segment: _PlacedSegment, elapsed_seconds: float) -> float:
        return segment.left + elapsed_seconds * self._pixels_per_second

    def _tick_step(self) -> float:
        """Return the smallest step that leaves room for the labels, or else the largest one."""
        for step in _TICK_STEPS:
            if step * self._pixels_per_second >= _TICK_WIDTH:
                return step
        return _TICK_STEPS[-1]
