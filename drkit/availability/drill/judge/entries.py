"""The entries of a drill's record, grouped by kind and independent of line order.

The *record* is the file with all observations of a drill. Grouping it is the first step towards the verdict. A *series*
is a probe's requests over new connections, or those over its *session*, one long-lived connection.

All times are seconds since the start of the record.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple, TypeVar

from drkit.availability.drill.record import (
    DONE,
    OK,
    BeginEntry,
    ClusterEvent,
    EndEntry,
    FailureKind,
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

SeriesKey = tuple[str, bool]
"""Identifies a series of requests: the probe's name, and whether the requests used its long-lived session."""


class SentRequest(NamedTuple):
    """A probe request that was sent. Sorts by ``due``.

    Attributes:
        due: when the request was scheduled to be sent.
        number: its position in the series, counting skipped requests too.
        sent: when it was actually sent.
        at: when it succeeded or failed.
        outcome: ``ok``, ``failed``, or ``unknown`` for a write that may have been committed.
        error: a short reason, such as ``timeout`` or ``503``.
        failure: what the error shows about its cause; None for a success, or for an error that fits any cause.
    """

    due: float
    number: int
    sent: float
    at: float
    outcome: str
    error: str = ""
    failure: FailureKind | None = None

    @property
    def ok(self) -> bool:
        return self.outcome == OK

    @property
    def tunnel_failed(self) -> bool:
        """Whether the request failed in drkit's tunnel, before it reached the target."""
        return self.failure is FailureKind.TUNNEL

    @property
    def lateness(self) -> float:
        """Seconds between when the request was due and when it was sent."""
        return self.sent - self.due

    @property
    def latency(self) -> float:
        """Seconds between when the request was due and when it succeeded or failed."""
        return self.at - self.due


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
    """A probe's attempt to write one row. Sorts by ``sent``.

    Attributes:
        at: when the write was acknowledged or failed.
        row: the row's number, unique within the drill.
        server: the address of the PostgreSQL server that acknowledged the write; empty if it is unknown.
        timeline: that server's timeline, which every promotion increments; None if it is unknown.
    """

    sent: float
    at: float
    row: int
    outcome: str
    server: str
    timeline: int | None


@dataclass(frozen=True)
class GroupedEntries:
    """A record's entries by kind, in chronological order.

    Attributes:
        end: None if the record is truncated.
        requests: the sent requests of each series, sorted by due time.
        skipped: the skipped requests of each series, sorted by due time.
        writes: by probe name, sorted by send time.
        phases: the steps of each fault, such as ``sent`` and ``reverted``.
        steady: the health checks before the faults and after their revert.
        rows: the rows of the write probes that each PostgreSQL instance had at the end.
        usage: the resource usage of the process that sent the requests.
        patches: whether the patches declared in drkit.yaml survived; None if that was not checked.
        last_at: the highest ``at`` of all entries.
    """

    begin: BeginEntry
    end: EndEntry | None
    requests: Mapping[SeriesKey, Sequence[SentRequest]]
    skipped: Mapping[SeriesKey, Sequence[UnsentRequest]]
    writes: Mapping[str, Sequence[WriteAttempt]]
    phases: Sequence[FaultPhase]
    events: Sequence[ClusterEvent]
    steady: Sequence[SteadyStateCheck]
    rows: Sequence[InstanceRows]
    usage: Sequence[ProberUsage]
    patches: PatchSurvival | None
    last_at: float


def group_entries(entries: Sequence[RecordEntry]) -> GroupedEntries:
    """Group entries by kind, and sort each group by time.

    Raises:
        ValueError: there is not exactly one begin entry.
    """
    # Entries with the same time are sorted by their content, so that line order does not matter.
    non_requests = [entry for entry in entries if not isinstance(entry, ProbeResult | SkippedRequest)]
    non_requests.sort(key=lambda entry: (entry.at, repr(entry)))

    begins = _of_kind(BeginEntry, non_requests)
    if not begins:
        raise ValueError("it has no begin entry")
    if len(begins) > 1:
        raise ValueError("it has more than one begin entry")

    # If there are several end entries, an unsuccessful one wins.
    ends = _of_kind(EndEntry, non_requests)
    end = max(ends, key=lambda entry: (entry.outcome != DONE, entry.at), default=None)

    results = _of_kind(ProbeResult, entries)
    patch_checks = _of_kind(PatchSurvival, non_requests)
    return GroupedEntries(
        begin=begins[0],
        end=end,
        requests=_sent_by_series(results),
        skipped=_skipped_by_series(_of_kind(SkippedRequest, entries)),
        writes=_writes_by_probe(results),
        phases=_of_kind(FaultPhase, non_requests),
        events=_of_kind(ClusterEvent, non_requests),
        steady=_of_kind(SteadyStateCheck, non_requests),
        rows=_of_kind(InstanceRows, non_requests),
        usage=_of_kind(ProberUsage, non_requests),
        patches=patch_checks[0] if patch_checks else None,
        last_at=max(entry.at for entry in entries),
    )


def _sent_by_series(results: Iterable[ProbeResult]) -> dict[SeriesKey, list[SentRequest]]:
    by_series = defaultdict(list)
    for entry in results:
        request = SentRequest(
            entry.due, entry.number, entry.sent, entry.at, entry.outcome, entry.message, entry.failure
        )
        by_series[entry.probe, entry.session].append(request)

    return {series: sorted(requests) for series, requests in by_series.items()}


def _skipped_by_series(skipped: Iterable[SkippedRequest]) -> dict[SeriesKey, list[UnsentRequest]]:
    by_series = defaultdict(list)
    for entry in skipped:
        request = UnsentRequest(entry.due, entry.number, entry.at)
        by_series[entry.probe, entry.session].append(request)

    return {series: sorted(requests) for series, requests in by_series.items()}


def _writes_by_probe(results: Iterable[ProbeResult]) -> dict[str, list[WriteAttempt]]:
    by_probe = defaultdict(list)
    for entry in results:
        if entry.row is not None:
            attempt = WriteAttempt(entry.sent, entry.at, entry.row, entry.outcome, entry.server, entry.timeline)
            by_probe[entry.probe].append(attempt)

    return {probe: sorted(attempts, key=attrgetter("sent", "at", "row")) for probe, attempts in by_probe.items()}


def _of_kind(kind: type[E], entries: Iterable[RecordEntry]) -> list[E]:
    return [entry for entry in entries if isinstance(entry, kind)]
