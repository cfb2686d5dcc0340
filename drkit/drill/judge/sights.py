"""When the events of a record happened, by what was seen and by the cluster's own stamps. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.clock import from_text
from drkit.drill.record import WITHIN

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from drkit.drill.record import Begin, Event

_STAMP_SECONDS = 1.0
"""Kubernetes truncates timestamps to whole seconds."""


@dataclass(frozen=True)
class Sight:
    """A cluster event with the best estimate of when it happened.

    Attributes:
        at: seconds since the start of the record at which the event was observed. If it may have been observed more
            than a second late, as during an API outage, a plausible cluster timestamp is used instead.
    """

    at: float
    event: Event
    why: str

    @property
    def what(self) -> str:
        return self.event.what

    @property
    def node(self) -> str:
        """The node on which the event happened, or an empty string."""
        return str(self.event.more.get("node", ""))


def sights(begin: Begin, events: Iterable[Event]) -> list[Sight]:
    """Estimate when each event happened, and return the events in that order."""
    started = _moment(begin.started)
    timed_events = [_sight(event, started) for event in events]
    return sorted(timed_events, key=lambda timed: (timed.at, timed.event.at, repr(timed.event)))


def _sight(event: Event, started: datetime | None) -> Sight:
    description = f"{event.what}: {event.who}"
    within = _seconds(event.more.get(WITHIN))
    stamp = _moment(event.stamp)
    if stamp is None or started is None:
        late = f", seen up to {within:.1f} s late" if within > _STAMP_SECONDS else ""
        return Sight(event.at, event, description + late)
    stamped = (stamp - started).total_seconds()
    if within > _STAMP_SECONDS and event.at - within - _STAMP_SECONDS <= stamped <= event.at:
        return Sight(
            round(max(stamped, event.at - within), 6), event, f"{description}, by its timestamp {event.stamp}, seen later"
        )
    return Sight(event.at, event, f"{description}, stamped {event.stamp}")


def _moment(text: str) -> datetime | None:
    try:
        return from_text(text) if text else None
    except ValueError:
        return None


def _seconds(text: object) -> float:
    try:
        return float(str(text or 0))
    except ValueError:
        return 0.0
