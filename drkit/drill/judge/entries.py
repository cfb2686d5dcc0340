"""A record's entries, grouped by kind, stored compactly and independent of line order."""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from drkit.drill.record import (
    DONE,
    FAILED,
    OK,
    TUNNEL,
    UNKNOWN,
    BeginEntry,
    ClusterEvent,
    EndEntry,
    FaultPhase,
    InstanceRows,
    PatchSurvival,
    ProbeResult,
    ProberUsage,
    RecordEntry,
    SkippedRequest,
    SteadyStateCheck,
)

E = TypeVar("E", bound=RecordEntry)
_OUTCOMES = (OK, FAILED, UNKNOWN)
_MAX_DISTINCT_ERRORS = 1 << 16
"""Limit on distinct error messages per series. Messages that contain a timestamp would otherwise fill memory."""


class SentRequest(NamedTuple):
    """A probe request that was sent. Sorts by ``due``."""

    due: float
    number: int
    sent: float
    at: float
    outcome: str
    error: str = ""

    @property
    def ok(self) -> bool:
        return self.outcome == OK

    @property
    def tunnel_failed(self) -> bool:
        """Whether the request failed in drkit's tunnel, before it reached the target."""
        return self.error == TUNNEL

    @property
    def lateness(self) -> float:
        """Seconds between when the request was due and when it was sent."""
        return self.sent - self.due


class UnsentRequest(NamedTuple):
    """A probe request that was skipped because the session was busy. Sorts by ``due``."""

    due: float
    number: int
    at: float

    @property
    def lateness(self) -> float:
        """Seconds between when the request was due and when it was skipped."""
        return self.at - self.due


class WriteAttempt(NamedTuple):
    """A probe's attempt to write one row. Sorts by ``sent``."""

    sent: float
    at: float
    row: int
    outcome: str
    server: str
    timeline: int | None


class PackedRequests:
    """The requests of one series, packed into 35 bytes each."""

    def __init__(self) -> None:
        self.skipped: list[UnsentRequest] = []
        self._due, self._sent, self._at = array("d"), array("d"), array("d")
        self._numbers = array("q")
        self._outcomes = array("b")
        self._error_indexes, self._errors = array("H"), {"": 0}
        self._first_failure: tuple[float, int, str] | None = None

    def add(self, entry: ProbeResult) -> None:
        """Add a request. The order does not matter."""
        self._due.append(entry.due)
        self._sent.append(entry.sent)
        self._at.append(entry.at)
        self._numbers.append(entry.number)
        self._outcomes.append(_OUTCOMES.index(entry.outcome))
        error = "" if entry.outcome == OK else entry.message
        self._error_indexes.append(
            self._errors.setdefault(error, len(self._errors)) if len(self._errors) < _MAX_DISTINCT_ERRORS else 0
        )
        if entry.outcome != OK:
            failure = (entry.due, entry.number, error)
            self._first_failure = min(self._first_failure or failure, failure)

    def add_skipped(self, entry: SkippedRequest) -> None:
        self.skipped.append(UnsentRequest(entry.due, entry.number, entry.at))

    def __len__(self) -> int:
        return len(self._numbers)

    @property
    def last_due(self) -> float:
        """When the last request was due, or 0 if there is none."""
        return max([*self._due, *(request.due for request in self.skipped)], default=0.0)

    @property
    def first_error(self) -> str:
        """The error message of the first failed request, or an empty string."""
        return self._first_failure[2] if self._first_failure else ""

    def unpack(self) -> list[SentRequest]:
        """Return all sent requests, sorted by when they were due."""
        outcomes, messages = map(_OUTCOMES.__getitem__, self._outcomes), tuple(self._errors)
        errors = (messages[index] for index in self._error_indexes)
        packed = zip(self._due, self._numbers, self._sent, self._at, outcomes, errors, strict=True)
        return sorted(map(SentRequest._make, packed))


@dataclass(frozen=True)
class GroupedEntries:
    """A record's entries by kind, in chronological order.

    Attributes:
        requests: by probe name and whether the long-lived session was used.
        writes: by probe name.
        last_at: the highest ``at`` of all entries.
    """

    begin: BeginEntry
    end: EndEntry | None
    requests: Mapping[tuple[str, bool], PackedRequests]
    writes: Mapping[str, Sequence[WriteAttempt]]
    phases: Sequence[FaultPhase]
    events: Sequence[ClusterEvent]
    steady: Sequence[SteadyStateCheck]
    rows: Sequence[InstanceRows]
    usage: Sequence[ProberUsage]
    patches: PatchSurvival | None
    last_at: float


def group_entries(entries: Iterable[RecordEntry]) -> GroupedEntries:
    """Group entries by kind. Requests are packed, so the record may be larger than memory.

    Raises:
        ValueError: there is not exactly one begin entry.
    """
    requests: defaultdict[tuple[str, bool], PackedRequests] = defaultdict(PackedRequests)
    writes: dict[str, list[WriteAttempt]] = {}
    others: list[RecordEntry] = []
    last_at = 0.0
    for entry in entries:
        last_at = max(last_at, entry.at)
        if isinstance(entry, SkippedRequest):
            requests[entry.probe, entry.session].add_skipped(entry)
        elif isinstance(entry, ProbeResult):
            requests[entry.probe, entry.session].add(entry)
            if entry.row is not None:
                attempt = WriteAttempt(entry.sent, entry.at, entry.row, entry.outcome, entry.server, entry.timeline)
                writes.setdefault(entry.probe, []).append(attempt)
        else:
            others.append(entry)
    # Break ties by content, so that line order does not matter.
    others.sort(key=lambda entry: (entry.at, repr(entry)))
    for attempts in writes.values():
        attempts.sort(
            key=lambda write: (write.sent, write.at, write.row, write.outcome, write.server, write.timeline or -1)
        )
    begins = _of_kind(BeginEntry, others)
    if len(begins) != 1:
        raise ValueError("it has more than one begin entry" if begins else "it has no begin entry")
    # If there are several end entries, an unsuccessful one wins.
    end = max(_of_kind(EndEntry, others), key=lambda entry: (entry.outcome != DONE, entry.at), default=None)
    return GroupedEntries(
        begins[0],
        end,
        requests,
        writes,
        phases=_of_kind(FaultPhase, others),
        events=_of_kind(ClusterEvent, others),
        steady=_of_kind(SteadyStateCheck, others),
        rows=_of_kind(InstanceRows, others),
        usage=_of_kind(ProberUsage, others),
        patches=next(iter(_of_kind(PatchSurvival, others)), None),
        last_at=last_at,
    )


def _of_kind(kind: type[E], entries: Iterable[RecordEntry]) -> list[E]:
    return [entry for entry in entries if isinstance(entry, kind)]
