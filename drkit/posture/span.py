"""Durations of the individual steps of failure detection and recovery, with the source of each formula."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Span:
    """A duration between ``low`` and ``high`` seconds."""

    low: float
    high: float

    def __add__(self, other: Span) -> Span:
        """Return the duration of both steps in sequence."""
        return Span(self.low + other.low, self.high + other.high)

    def __or__(self, other: Span) -> Span:
        """Return the range that covers either alternative."""
        return Span(min(self.low, other.low), max(self.high, other.high))

    @property
    def middle(self) -> float:
        return (self.low + self.high) / 2

    @property
    def error(self) -> float:
        """The margin on either side of the middle."""
        return (self.high - self.low) / 2


NOTHING = Span(0.0, 0.0)


def longer(one: Span, other: Span) -> Span:
    """Return the time until both of two concurrent steps have finished."""
    return Span(max(one.low, other.low), max(one.high, other.high))


def shorter(one: Span, other: Span) -> Span:
    """Return the time until either of two concurrent steps has finished."""
    return Span(min(one.low, other.low), min(one.high, other.high))
