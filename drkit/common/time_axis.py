"""The time axis of the charts in reports."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

GAP_WIDTH = 64.0
_TICK_STEPS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 28800, 86400)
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


class TimeAxis:
    """Maps seconds to pixels between ``left`` and ``right``.

    The segments, given in order, are drawn to scale. The gaps between them have a fixed width.
    """

    def __init__(self, segments: Sequence[AxisSegment], left: float, right: float) -> None:
        self._segments: list[tuple[float, float, float]] = []
        gaps = max(len(segments) - 1, 0)
        total = sum(segment.seconds for segment in segments) or 1.0
        self._scale = (right - left - gaps * GAP_WIDTH) / total
        self._right = right
        offset = left
        for segment in segments:
            self._segments.append((segment.start, segment.seconds, offset))
            offset += segment.seconds * self._scale + GAP_WIDTH

    def x(self, seconds: float) -> float:
        """Return the position of a time. A time within a gap maps to the start of the gap."""
        start, length, offset = next(
            (part for part in reversed(self._segments) if part[0] <= seconds), self._segments[0]
        )
        return min(offset + min(max(seconds - start, 0.0), length) * self._scale, self._right)

    @property
    def gaps(self) -> list[AxisGap]:
        result = []
        for (start, length, offset), (next_start, _, next_offset) in pairwise(self._segments):
            result.append(AxisGap(offset + length * self._scale, next_offset, max(next_start - start - length, 0.0)))
        return result

    def ticks(self) -> list[tuple[float, float]]:
        """Return the position and time of each tick."""
        step = next((size for size in _TICK_STEPS if size * self._scale >= _TICK_WIDTH), _TICK_STEPS[-1])
        result: list[tuple[float, float]] = []
        for start, length, offset in self._segments:
            first = math.ceil(start / step)
            last = math.floor((start + length) / step)
            for moment in (number * step for number in range(first, last + 1)):
                position = offset + (moment - start) * self._scale
                if not result or position - result[-1][0] >= _TICK_WIDTH:
                    result.append((position, moment))
        return result
