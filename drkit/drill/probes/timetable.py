"""When each question leaves and which row it writes, beforehand; and so what was tried and not heard of. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.record import UNKNOWN, Asked, NotAsked

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.drill.record import Entry
    from drkit.drill.values import Probe

_LOST = "the prober exited before recording the result"


@dataclass(frozen=True)
class Timetable:
    """The schedule of one series. Times are in seconds since the start of the record.

    Attributes:
        session: whether the series uses a long-lived connection.
        first: when the first request is due.
        every: the interval between requests.
        row: the first row number and the increment, if the probe writes.
    """

    probe: str
    session: bool
    first: float
    every: float
    row: tuple[int, int] | None = None

    def due(self, number: int) -> float:
        """Return when a request is due."""
        return round(self.first + number * self.every, 6)

    def row_of(self, number: int) -> int | None:
        """Return the row number that a request writes, if any."""
        if self.row is None:
            return None
        first, step = self.row
        return first + number * step

    def left(self, at: float) -> int:
        """Return how many requests are due by time ``at``."""
        return max(0, math.floor((at - self.first) / self.every) + 1)


def timetables(probes: Sequence[tuple[Probe, bool]], begin: float) -> list[Timetable]:
    """Return the timetables of all series.

    Start times are staggered within one interval, so that series with equal intervals never send at once. Row numbers
    are unique across all series.

    Args:
        probes: each probe, and whether it writes.
        start: the earliest due time, in seconds since the start of the record.
    """
    series = [
        (probe, session, writes)
        for probe, writes in probes
        for session in ((False, True) if probe.session else (False,))
    ]
    writers = [item for item in series if item[2]]
    rows = {id(item): (index, len(writers)) for index, item in enumerate(writers)}
    return [
        Timetable(
            item[0].name,
            item[1],
            round(begin + item[0].every * index / len(series), 6),
            item[0].every,
            rows.get(id(item)),
        )
        for index, item in enumerate(series)
    ]


def unheard(entries: Iterable[Entry], series: Sequence[Timetable], until: float) -> Iterator[Asked]:
    """Yield an entry with unknown outcome for each write that was due but not recorded.

    Without these entries, the judge would report the rows as unexpected.

    Args:
        until: when the prober exited, in seconds since the start of the record.
    """
    writers = {(timetable.probe, timetable.session): timetable for timetable in series if timetable.row is not None}
    recorded: dict[tuple[str, bool], set[int]] = {key: set() for key in writers}
    for entry in entries:
        if isinstance(entry, Asked | NotAsked) and (entry.probe, entry.session) in recorded:
            recorded[entry.probe, entry.session].add(entry.number)
    for key, timetable in writers.items():
        for number in range(timetable.left(until)):
            if number not in recorded[key]:
                due = timetable.due(number)
                yield Asked(until, timetable.probe, number, due, due, UNKNOWN, timetable.session, _LOST, timetable.row_of(number))
