"""What a probe's strip shows: its questions as cells, drawn together where they would be too narrow to see. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING

from drkit.drill.record import FAILED, NOT_ASKED, OK, UNKNOWN, Asked, NotAsked

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.drill.record import Entry

MOST = 640
"""More cells per strip would be narrower than a pixel on a small screen."""
_BADNESS = {OK: 0, NOT_ASKED: 1, UNKNOWN: 2, FAILED: 3}
_WORST = 3
_REASONS = 4


@dataclass(frozen=True)
class Cell:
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
class Questions:
    """The requests of one series, sorted by due time."""

    asked: list[Asked | NotAsked] = field(default_factory=list)

    def cells(self, every: float) -> list[Cell]:
        """Group the requests, which are ``interval`` seconds apart, into cells."""
        per_cell = -(-len(self.asked) // MOST)
        return [_cell(list(group), every) for _, group in groupby(self.asked, key=lambda request: request.number // per_cell)]

    def reasons(self, began: float, ended: float) -> str:
        """Summarize the errors in a time span: ``60 × timeout, 11 × session busy``."""
        counts = Counter(
            request.said or request.outcome for request in self.asked if request.outcome != OK and began <= request.due <= ended
        )
        parts = [f"{count} × {reason}" for reason, count in counts.most_common(_REASONS)]
        return ", ".join(parts) + (", …" if len(counts) > _REASONS else "")


def of(entries: Iterable[Entry]) -> dict[tuple[str, bool], Questions]:
    """Group the requests by probe name and by whether they used the long-lived session."""
    strips: defaultdict[tuple[str, bool], Questions] = defaultdict(Questions)
    for entry in entries:
        if isinstance(entry, Asked | NotAsked):
            strips[entry.probe, entry.session].asked.append(entry)
    for strip in strips.values():
        strip.asked.sort(key=lambda entry: entry.due)
    return dict(strips)


def _cell(asked: Sequence[Asked | NotAsked], every: float) -> Cell:
    latencies = [request.at - request.due for request in asked if request.outcome == OK]
    worst = max((request.outcome for request in asked), key=lambda outcome: _BADNESS.get(outcome, _WORST))
    return Cell(asked[0].due, asked[-1].due + every, worst, max(latencies, default=None))


def runs(cells: Iterable[Cell]) -> Iterator[Cell]:
    """Merge adjacent cells that have the same outcome."""
    current: Cell | None = None
    for cell in cells:
        if current is not None and cell.outcome == current.outcome and cell.began - current.ended < cell.ended - cell.began:
            current = Cell(current.began, cell.ended, current.outcome, None)
            continue
        if current is not None:
            yield current
        current = cell
    if current is not None:
        yield current
