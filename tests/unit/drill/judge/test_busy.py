"""How the judge accounts for requests that a busy session skipped."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.drill.record import Asked, Entry, NotAsked
from drkit.drill.values import HTTP
from drkit.drill.verdict import INVALID, KEPT, Series, Verdict
from tests.unit.drill.judge.edits import PAGE, judge, noted, told
from tests.unit.drill.records import LATENCY, Story


def _busy(answer: float = LATENCY, skipped: int = 2, late: float = 0.0) -> list[Entry]:
    """Return a record in which a session skips ``skipped`` requests after each one that it sends."""

    def _change(entry: Entry) -> Entry:
        if not isinstance(entry, Asked) or not entry.session:
            return entry
        if entry.number % (skipped + 1):
            return NotAsked(entry.due + late, entry.probe, entry.number, entry.due, entry.number - 1)
        return replace(entry, at=entry.due + answer)

    builder = Story(lasts=20, after=10).probe(PAGE, HTTP, every=0.5, timeout=2.0, session=True)
    return [_change(entry) for entry in builder.entries()]


def _session(verdict: Verdict) -> Series:
    return next(series for series in verdict.series if series.session)


def test_a_busy_session_is_kept_and_told() -> None:
    verdict = judge(_busy())
    session = _session(verdict)
    assert verdict.outcome == KEPT
    assert (session.sent, session.not_asked, session.failed) == (28, 56, 0)
    assert noted(verdict, "page (session): 56 requests skipped: session busy; requests were up to 1.5 s apart")
    assert [series.not_asked for series in verdict.series if not series.session] == [0, 0]


def test_waiting_for_a_busy_session_counts_in_its_latency() -> None:
    """Ignoring the skipped requests would understate latency (coordinated omission)."""
    session = _session(judge(_busy(answer=1.2)))
    assert session.latency_p50 == pytest.approx(1.7), "the next one's answer, half a second before it was due"
    assert session.latency_p99 == pytest.approx(2.2)


def test_a_question_that_is_neither_asked_nor_accounted_for_never_left() -> None:
    entries = [entry for entry in _busy() if not (isinstance(entry, NotAsked) and entry.number == 31)]
    verdict = judge(entries)
    assert verdict.outcome == INVALID
    assert told(verdict, "1 request of page (session) never sent, starting at number 31")


def test_what_was_asked_and_not_asked_damages_the_record() -> None:
    verdict = judge([*_busy(), NotAsked(15.0, PAGE, 30, 15.0, 29)])
    assert verdict.outcome == INVALID
    assert told(verdict, "1 request of page (session) recorded twice")


def test_a_prober_that_saw_late_that_its_session_was_busy_is_late() -> None:
    verdict = judge(_busy(late=0.02))
    assert verdict.outcome == INVALID
    assert told(verdict, "the prober was late: 1 % of the requests of page (session) were sent 20.0 ms late")


@pytest.mark.parametrize("damage", [{"due": float("nan")}, {"due": "soon"}, {"number": 1.5}, {"at": None}], ids=str)
def test_what_cannot_be_is_refused(damage: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"entry|time"):
        judge([*_busy(), replace(NotAsked(15.0, PAGE, 31, 15.5, 30), **damage)])  # type: ignore[arg-type]
