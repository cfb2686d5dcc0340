"""Where a moment is in a picture of what took time: stretches to scale, the gaps between them cut short. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

GAP_WIDTH = 64.0
_STEPS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 28800, 86400)
_TICK_WIDTH = 72.0
"""The minimum distance between ticks in pixels, so that their labels do not overlap."""


class Stretch(Protocol):
    """A period that is drawn to scale, in seconds on the chart's own clock."""

    @property
    def began(self) -> float:
        """The start of the period."""
        ...

    @property
    def seconds(self) -> float:
        """The length of the period."""
        ...


@dataclass(frozen=True)
class Gap:
    """The time between two segments: its edges in pixels and its real length in seconds."""

    left: float
    right: float
    seconds: float


class Axis:
    """Maps seconds to pixels between ``left`` and ``right``.

    The segments, given in order, are drawn to scale. The gaps between them have a fixed width.
    """

    def __init__(self, stretches: Sequence[Stretch], left: float, right: float) -> None:
        self._parts: list[tuple[float, float, float]] = []
        gaps = max(len(stretches) - 1, 0)
        total = sum(segment.seconds for segment in stretches) or 1.0
        self._scale = (right - left - gaps * GAP_WIDTH) / total
        self._left, self._right = left, right
        offset = left
        for segment in stretches:
            self._parts.append((segment.began, segment.seconds, offset))
            offset += segment.seconds * self._scale + GAP_WIDTH

    def x(self, seconds: float) -> float:
        """Return the position of a time. A time within a gap maps to the start of the gap."""
        start, length, offset = next((part for part in reversed(self._parts) if part[0] <= seconds), self._parts[0])
        return min(offset + min(max(seconds - start, 0.0), length) * self._scale, self._right)

    @property
    def gaps(self) -> list[Gap]:
        result = []
        for (start, length, offset), (next_start, _, next_offset) in pairwise(self._parts):
            result.append(Gap(offset + length * self._scale, next_offset, max(next_start - start - length, 0.0)))
        return result

    def ticks(self) -> list[tuple[float, float]]:
        """Return the position and time of each tick."""
        step = next((size for size in _STEPS if size * self._scale >= _TICK_WIDTH), _STEPS[-1])
        result: list[tuple[float, float]] = []
        for start, length, offset in self._parts:
            first, last = math.ceil(start / step), math.floor((start + length) / step)
            for moment in (number * step for number in range(first, last + 1)):
                position = offset + (moment - start) * self._scale
                if not result or position - result[-1][0] >= _TICK_WIDTH:
                    result.append((position, moment))
        return result
