"""A record's entries, grouped by kind and independent of line order."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple, TypeVar

from drkit.drill.record import (
    DONE,
    OK,
    TUNNEL,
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


@dataclass(frozen=True)
class GroupedEntries:
    """A record's entries by kind, in chronological order.

    Attributes:
        requests: by probe name and whether the long-lived session was used, sorted by due time, like ``skipped``.
        writes: by probe name.
        last_at: the highest ``at`` of all entries.
    """

    begin: BeginEntry
    end: EndEntry | None
    requests: Mapping[tuple[str, bool], Sequence[SentRequest]]
    skipped: Mapping[tuple[str, bool], Sequence[UnsentRequest]]
    writes: Mapping[str, Sequence[WriteAttempt]]
    phases: Sequence[FaultPhase]
    events: Sequence[ClusterEvent]
    steady: Sequence[SteadyStateCheck]
    rows: Sequence[InstanceRows]
    usage: Sequence[ProberUsage]
    patches: PatchSurvival | None
    last_at: float


def group_entries(entries: Sequence[RecordEntry]) -> GroupedEntries:
    """Group entries by kind.

    Raises:
        ValueError: there is not exactly one begin entry.
    """
    results = _of_kind(ProbeResult, entries)
    others = [entry for entry in entries if not isinstance(entry, ProbeResult | SkippedRequest)]
    others.sort(key=lambda entry: (entry.at, repr(entry)))  # ties go by content, so that line order does not matter
    begins = _of_kind(BeginEntry, others)
    if len(begins) != 1:
        raise ValueError("it has more than one begin entry" if begins else "it has no begin entry")
    return GroupedEntries(
        begin=begins[0],
        # If there are several end entries, an unsuccessful one wins.
        end=max(_of_kind(EndEntry, others), key=lambda entry: (entry.outcome != DONE, entry.at), default=None),
        requests=_sent_by_series(results),
        skipped=_skipped_by_series(_of_kind(SkippedRequest, entries)),
        writes=_writes_by_probe(results),
        phases=_of_kind(FaultPhase, others),
        events=_of_kind(ClusterEvent, others),
        steady=_of_kind(SteadyStateCheck, others),
        rows=_of_kind(InstanceRows, others),
        usage=_of_kind(ProberUsage, others),
        patches=next(iter(_of_kind(PatchSurvival, others)), None),
        last_at=max(entry.at for entry in entries),
    )


def _sent_by_series(results: Iterable[ProbeResult]) -> dict[tuple[str, bool], list[SentRequest]]:
    by_series = defaultdict(list)
    for entry in results:
        request = SentRequest(entry.due, entry.number, entry.sent, entry.at, entry.outcome, entry.message)
        by_series[entry.probe, entry.session].append(request)
    return {series: sorted(requests) for series, requests in by_series.items()}


def _skipped_by_series(skipped: Iterable[SkippedRequest]) -> dict[tuple[str, bool], list[UnsentRequest]]:
    by_series = defaultdict(list)
    for entry in skipped:
        by_series[entry.probe, entry.session].append(UnsentRequest(entry.due, entry.number, entry.at))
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
