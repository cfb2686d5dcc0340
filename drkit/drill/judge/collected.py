"""A record's entries, grouped by kind, stored compactly and independent of line order. Pure."""

from __future__ import annotations

import math
import operator
from array import array
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from drkit.drill.record import (
    DONE,
    FAILED,
    OK,
    TUNNEL,
    UNKNOWN,
    Asked,
    Begin,
    End,
    Entry,
    Event,
    NotAsked,
    Phase,
    Rows,
    Steady,
    Used,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

E = TypeVar("E", bound=Entry)
_OUTCOMES = (OK, FAILED, UNKNOWN)
_SAYINGS = 1 << 16
"""Limit on distinct error messages per series. Messages that contain a timestamp would otherwise fill memory."""


class Question(NamedTuple):
    """A probe request that was sent. Sorts by ``due``."""

    due: float
    number: int
    sent: float
    at: float
    outcome: str
    said: str = ""

    @property
    def ok(self) -> bool:
        return self.outcome == OK

    @property
    def astray(self) -> bool:
        """Whether the request failed in drkit's tunnel, before it reached the target."""
        return self.said == TUNNEL

    @property
    def late(self) -> float:
        """Seconds between when the request was due and when it was sent."""
        return self.sent - self.due


class Unasked(NamedTuple):
    """A probe request that was skipped because the session was busy. Sorts by ``due``."""

    due: float
    number: int
    at: float

    @property
    def late(self) -> float:
        """Seconds between when the request was due and when it was skipped."""
        return self.at - self.due


class Write(NamedTuple):
    """A probe's attempt to write one row. Sorts by ``sent``."""

    sent: float
    at: float
    row: int
    outcome: str
    server: str
    timeline: int | None


class Questions:
    """The requests of one series, packed into 35 bytes each."""

    def __init__(self) -> None:
        self.unasked: list[Unasked] = []
        self._due, self._sent, self._at = array("d"), array("d"), array("d")
        self._numbers = array("q")
        self._outcomes = array("b")
        self._said, self._sayings = array("H"), {"": 0}
        self._why: tuple[float, int, str] | None = None

    def add(self, asked: Asked) -> None:
        """Add a request. The order does not matter.

        Raises:
            ValueError, TypeError, OverflowError: the entry is malformed.
        """
        if not math.isfinite(asked.due + asked.sent + asked.at):
            raise ValueError(f"a request of {asked.probe!r} has no valid time")
        self._due.append(asked.due)
        self._sent.append(asked.sent)
        self._at.append(asked.at)
        self._numbers.append(asked.number)
        self._outcomes.append(_OUTCOMES.index(asked.outcome))
        error = "" if asked.outcome == OK else str(asked.said)
        self._said.append(self._sayings.setdefault(error, len(self._sayings)) if len(self._sayings) < _SAYINGS else 0)
        if asked.outcome != OK:
            failure = (asked.due, asked.number, error)
            self._why = min(self._why or failure, failure)

    def add_unasked(self, entry: NotAsked) -> None:
        """Add a skipped request. Raises the same errors as ``add``."""
        if not math.isfinite(entry.due + entry.at):
            raise ValueError(f"a request of {entry.probe!r} has no valid time")
        self.unasked.append(Unasked(entry.due, operator.index(entry.number), entry.at))

    def __len__(self) -> int:
        return len(self._numbers)

    @property
    def newest(self) -> float:
        """When the last request was due, or 0 if there is none."""
        return max([*self._due, *(request.due for request in self.unasked)], default=0.0)

    @property
    def why(self) -> str:
        """The error message of the first failed request, or an empty string."""
        return self._why[2] if self._why else ""

    def in_order(self) -> list[Question]:
        """Return all sent requests, sorted by when they were due."""
        outcomes, messages = map(_OUTCOMES.__getitem__, self._outcomes), tuple(self._sayings)
        errors = (messages[index] for index in self._said)
        packed = zip(self._due, self._numbers, self._sent, self._at, outcomes, errors, strict=True)
        return sorted(map(Question._make, packed))


@dataclass(frozen=True)
class Collected:
    """A record's entries by kind, in chronological order.

    Attributes:
        requests: by probe name and whether the long-lived session was used.
        writes: by probe name.
        last_at: the highest ``at`` of all entries.
    """

    begin: Begin
    end: End | None
    questions: Mapping[tuple[str, bool], Questions]
    writes: Mapping[str, Sequence[Write]]
    phases: Sequence[Phase]
    events: Sequence[Event]
    steady: Sequence[Steady]
    rows: Sequence[Rows]
    used: Sequence[Used]
    last: float


def collect(entries: Iterable[Entry]) -> Collected:
    """Group entries by kind. Requests are packed, so the record may be larger than memory.

    Raises:
        ValueError: an entry is malformed, or there is not exactly one begin entry.
    """
    requests: defaultdict[tuple[str, bool], Questions] = defaultdict(Questions)
    writes: dict[str, list[Write]] = {}
    others: list[Entry] = []
    last_at = 0.0
    try:
        for entry in entries:
            last_at = max(last_at, entry.at)
            if isinstance(entry, NotAsked):
                requests[entry.probe, entry.session].add_unasked(entry)
            elif isinstance(entry, Asked):
                requests[entry.probe, entry.session].add(entry)
                if entry.row is not None:
                    writes.setdefault(entry.probe, []).append(_write(entry))
            elif math.isfinite(entry.at):
                others.append(entry)
        # Break ties by content, so that line order does not matter.
        others.sort(key=lambda entry: (entry.at, repr(entry)))
        for attempts in writes.values():
            attempts.sort(key=lambda write: (write.sent, write.at, write.row, write.outcome, write.server, write.timeline or -1))
    except (TypeError, OverflowError) as error:
        raise ValueError(f"malformed entry: {error}") from error
    begins = _of(Begin, others)
    if len(begins) != 1:
        raise ValueError("it has more than one begin entry" if begins else "it has no begin entry")
    # If there are several end entries, an unsuccessful one wins.
    end = max(_of(End, others), key=lambda entry: (entry.how != DONE, entry.at), default=None)
    return Collected(
        begins[0],
        end,
        requests,
        writes,
        phases=_of(Phase, others),
        events=_of(Event, others),
        steady=_of(Steady, others),
        rows=_of(Rows, others),
        used=_of(Used, others),
        last=last_at,
    )


def _write(asked: Asked) -> Write:
    if not isinstance(asked.row, int) or not isinstance(asked.timeline, int | None):
        raise TypeError(f"invalid row {asked.row!r} on timeline {asked.timeline!r}")
    return Write(asked.sent, asked.at, asked.row, asked.outcome, str(asked.server), asked.timeline)


def _of(kind: type[E], entries: Iterable[Entry]) -> list[E]:
    return [entry for entry in entries if isinstance(entry, kind)]
