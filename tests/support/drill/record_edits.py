"""Helpers that edit drill records and inspect verdicts."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TypeVar

from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import FAILED, OK, FailureKind, ProbeResult, RecordEntry
from drkit.availability.drill.resolved_scenario import CONTROL, HTTP
from drkit.availability.drill.verdict import Verdict
from tests.support.drill.record_builder import RecordBuilder

E = TypeVar("E", bound=RecordEntry)
PAGE = "page"


def page_drill(outage_seconds: float = 5.0, *, window: float | None = 15.0, every: float = 0.5) -> RecordBuilder:
    """Return a drill in which a page is down for ``outage_seconds``, starting at the fault."""
    return RecordBuilder(duration=20, after=10).probe(
        PAGE, HTTP, every=every, window=window, outages=[(0.0, outage_seconds)] if outage_seconds else []
    )


def edit_entries(
    entries: Iterable[RecordEntry], kind: type[E], change: Callable[[E], RecordEntry | None]
) -> list[RecordEntry]:
    """Apply ``change`` to entries of one type, dropping those for which it returns None."""
    edited = [change(entry) if isinstance(entry, kind) else entry for entry in entries]
    return [entry for entry in edited if entry is not None]


def edit_requests(
    entries: Iterable[RecordEntry], change: Callable[[ProbeResult], RecordEntry | None], probe: str = PAGE
) -> list[RecordEntry]:
    """Apply ``change`` to the requests of one probe, dropping those for which it returns None."""
    return edit_entries(entries, ProbeResult, lambda entry: change(entry) if entry.probe == probe else entry)


def fail_requests(
    entries: Iterable[RecordEntry], *numbers: int, probe: str = PAGE, failure: FailureKind | None = None
) -> list[RecordEntry]:
    """Mark the requests with these numbers as failed."""
    return edit_requests(
        entries,
        lambda request: (
            replace(request, outcome=FAILED, message="refused", failure=failure)
            if request.number in numbers
            else request
        ),
        probe,
    )


def delay_requests(
    entries: Iterable[RecordEntry], seconds: float, *numbers: int, probe: str = PAGE
) -> list[RecordEntry]:
    """Delay the requests with these numbers (default: all) and their responses."""
    return edit_requests(
        entries,
        lambda request: (
            replace(request, sent=request.due + seconds, at=request.at + seconds)
            if not numbers or request.number in numbers
            else request
        ),
        probe,
    )


def has_reason(verdict: Verdict, text: str) -> bool:
    return any(text in reason for reason in verdict.reasons)


def has_note(verdict: Verdict, text: str) -> bool:
    return any(text in note for note in verdict.notes)


__all__ = [
    "CONTROL",
    "OK",
    "PAGE",
    "delay_requests",
    "edit_entries",
    "edit_requests",
    "fail_requests",
    "has_note",
    "has_reason",
    "judge_record",
    "page_drill",
]
