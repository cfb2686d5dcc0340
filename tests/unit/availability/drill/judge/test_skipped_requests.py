"""How the judge accounts for requests that a busy session skipped."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import ProbeResult, RecordEntry, SkippedRequest
from drkit.availability.drill.resolved_scenario import HTTP
from drkit.availability.drill.verdict import INVALID, PASSED, ProbeSeries, Verdict
from tests.support.drill.record_builder import LATENCY, RecordBuilder
from tests.support.drill.record_edits import PAGE, has_note, has_reason


def _busy_session_entries(latency: float = LATENCY, skipped: int = 2, delay: float = 0.0) -> list[RecordEntry]:
    """Return a record in which a session skips ``skipped`` requests after each one that it sends."""

    def _change(entry: RecordEntry) -> RecordEntry:
        if not isinstance(entry, ProbeResult) or not entry.session:
            return entry
        if entry.number % (skipped + 1):
            return SkippedRequest(entry.due + delay, entry.probe, entry.number, entry.due, entry.number - 1)
        return replace(entry, at=entry.due + latency)

    builder = RecordBuilder(duration=20, after=10).probe(PAGE, HTTP, every=0.5, timeout=2.0, session=True)
    return [_change(entry) for entry in builder.entries()]


def _session(verdict: Verdict) -> ProbeSeries:
    return next(series for series in verdict.series if series.session)


def test_skipped_requests_are_counted_and_noted() -> None:
    verdict = judge_record(_busy_session_entries())
    session = _session(verdict)
    assert verdict.outcome == PASSED
    assert (session.sent, session.skipped, session.failed) == (28, 56, 0)
    assert has_note(verdict, "page (session): 56 requests skipped: session busy; requests were up to 1.5 s apart")
    assert [series.skipped for series in verdict.series if not series.session] == [0, 0]


def test_waiting_for_busy_session_counts_as_latency() -> None:
    """Ignoring the skipped requests would understate latency (coordinated omission)."""
    session = _session(judge_record(_busy_session_entries(latency=1.2)))
    assert session.latency_p50 == pytest.approx(1.7), (
        "the response to the next request, half a second before it was due"
    )
    assert session.latency_p99 == pytest.approx(2.2)


def test_request_neither_sent_nor_skipped_invalidates_run() -> None:
    entries = [
        entry for entry in _busy_session_entries() if not (isinstance(entry, SkippedRequest) and entry.number == 31)
    ]
    verdict = judge_record(entries)
    assert verdict.outcome == INVALID
    assert has_reason(verdict, "1 request of page (session) never sent, starting at number 31")


def test_late_skip_counts_as_prober_lateness() -> None:
    verdict = judge_record(_busy_session_entries(delay=16))
    assert verdict.outcome == INVALID
    assert has_reason(verdict, "the prober was late: requests of page (session) were sent up to 16 s late")
