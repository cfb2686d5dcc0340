"""Properties that every verdict has, checked on generated records."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill import record
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import (
    BeginEntry,
    ClusterEvent,
    EventDetails,
    InstanceRows,
    ProbeResult,
    RecordEntry,
    SkippedRequest,
)
from drkit.availability.drill.resolved_scenario import (
    HTTP,
    NOTHING_LOST,
    ONE_PRIMARY,
    PROMOTED,
    RESCHEDULED,
    SQL_WRITE,
    Probe,
)
from drkit.availability.drill.verdict import EXCEEDED, INVALID, LOST, PASSED
from tests.support.drill.record_builder import NEW_PRIMARY, OLD_PRIMARY, WORKER, RecordBuilder
from tests.support.drill.record_edits import fail_requests

pytestmark = pytest.mark.slow

_SEVERITY = (PASSED, EXCEEDED, INVALID, LOST)
_EVENTS = (
    record.NODE_NOT_READY,
    record.NODE_TAINTED,
    record.POD_CREATED,
    record.POD_READY,
    record.POD_NOT_READY,
    record.ENDPOINT_REMOVED,
    record.TARGET_UNHEALTHY,
    record.FAILING_OVER,
    record.NEW_PRIMARY,
)
_OUTAGES = st.lists(st.tuples(st.integers(0, 40), st.integers(1, 20)), max_size=3)
_TIMED_EVENTS = st.lists(
    st.tuples(st.integers(-20, 80), st.sampled_from(_EVENTS), st.sampled_from([WORKER, "k3s-w2", "a/b-1", "a/b-2"])),
    max_size=8,
)


def _build_drill(outages: list[tuple[int, int]], events: list[tuple[int, str, str]], window: float) -> RecordBuilder:
    periods = [(begin / 2, seconds / 2) for begin, seconds in outages]
    drill = (
        RecordBuilder(duration=15, after=10)
        .probe("page", HTTP, every=0.5, window=window, outages=periods, session=True)
        .probe("write", SQL_WRITE, every=0.5, window=window, outages=periods)
        .requiring(NOTHING_LOST, ONE_PRIMARY)
    )
    for at, event_kind, subject in events:
        drill.event(at / 2, event_kind, subject, node=WORKER if subject.endswith("1") else "k3s-w2")
    return drill


@st.composite
def _drills(draw: st.DrawFn) -> RecordBuilder:
    drill = _build_drill(draw(_OUTAGES), draw(_TIMED_EVENTS), draw(st.sampled_from([0.0, 0.5, 2.0, 5.0])))
    if draw(st.booleans()):
        drill.expecting(PROMOTED, RESCHEDULED)
    return drill


def _damaged(entries: list[RecordEntry], seed: int) -> list[RecordEntry]:
    """Randomly drop entries, fail requests and mark session requests as skipped."""
    rng = random.Random(seed)  # noqa: S311 - test data, seeded by Hypothesis
    remaining = [entry for entry in entries if isinstance(entry, BeginEntry) or rng.random() > 0.02]
    remaining = [_skipped(entry) if rng.random() < 0.1 else entry for entry in remaining]
    return fail_requests(remaining, *(rng.randrange(74) for _ in range(3)))


def _skipped(entry: RecordEntry) -> RecordEntry:
    if not isinstance(entry, ProbeResult) or not entry.session or not entry.number:
        return entry
    return SkippedRequest(entry.sent, entry.probe, entry.number, entry.due, entry.number - 1)


@given(_drills(), st.integers(0, 3), st.randoms(use_true_random=False))
def test_verdict_does_not_depend_on_entry_order(drill: RecordBuilder, seed: int, chance: random.Random) -> None:
    """Several processes append to one record."""
    entries = _damaged(drill.entries(), seed) if seed else drill.entries()
    before = judge_record(entries)
    chance.shuffle(entries)
    assert judge_record(entries) == before


def _with_windows(entries: list[RecordEntry], window: float) -> list[RecordEntry]:
    begin = entries[0]
    assert isinstance(begin, BeginEntry)

    def _widened(probe: Probe) -> Probe:
        return probe if probe.window is None else probe.replace(window=window)

    return [
        replace(begin, drill=begin.drill.replace(probes=tuple(map(_widened, begin.drill.probes)))),
        *entries[1:],
    ]


@given(_drills(), st.integers(0, 3), st.floats(0.5, 30), st.floats(0, 30))
def test_wider_window_never_worsens_outcome(drill: RecordBuilder, seed: int, window: float, increase: float) -> None:
    """This applies to windows of at least one probe interval."""
    entries = _damaged(drill.entries(), seed) if seed else drill.entries()
    narrow, wide = (judge_record(_with_windows(entries, seconds)).outcome for seconds in (window, window + increase))
    assert _SEVERITY.index(wide) <= _SEVERITY.index(narrow)


@given(_TIMED_EVENTS, st.floats(0.5, 30))
def test_drill_without_failures_passes(seen: list[tuple[int, str, str]], window: float) -> None:
    verdict = judge_record(_build_drill([], seen, window).entries())
    assert (verdict.outcome, verdict.reasons) == (PASSED, ())
    assert all(not series.outages for series in verdict.series)


@given(_drills())
def test_parts_cover_outage_without_gaps(drill: RecordBuilder) -> None:
    for series in judge_record(drill.entries()).series:
        for outage in series.outages:
            at = outage.first_failure
            for part in outage.parts:
                assert part.started == at
                assert part.ended > at
                at = part.ended
            assert abs(sum(part.seconds for part in outage.parts) - outage.seconds) < 1e-6
            if outage.first_success is not None:
                assert at == outage.first_success


@given(_drills(), st.integers(0, 3))
def test_no_loss_is_reported_if_all_acknowledged_rows_exist(drill: RecordBuilder, seed: int) -> None:
    entries = _damaged(drill.entries(), seed) if seed else drill.entries()
    verdict = judge_record(entries)
    assert verdict.outcome != LOST
    assert not any(ledger.lost for ledger in verdict.ledgers)


@given(_drills(), st.data())
def test_row_missing_on_all_instances_is_always_lost(drill: RecordBuilder, data: st.DataObject) -> None:
    acknowledged = drill.acknowledged("write")
    missing = data.draw(st.lists(st.sampled_from(acknowledged), min_size=1, max_size=5, unique=True))
    drill.instance(OLD_PRIMARY, "primary", missing=missing).instance(NEW_PRIMARY, "replica", missing=missing)
    seed = data.draw(st.integers(0, 3))
    entries = [entry for entry in _damaged(drill.entries(), seed) if not isinstance(entry, InstanceRows)] + list(
        drill.rows
    )
    entries += [
        request for request in drill.requests if request.row in missing and request.probe == "write"
    ]  # none of these is damaged
    verdict = judge_record(entries)
    assert (verdict.outcome, verdict.exit_code) == (LOST, 21)
    assert set(missing) <= set(verdict.ledgers[0].lost)


@given(_drills(), st.data())
def test_reasons_match_outcome_and_requests_are_counted_once(drill: RecordBuilder, data: st.DataObject) -> None:
    entries = _damaged(drill.entries(), data.draw(st.integers(0, 3)))
    verdict = judge_record(entries)
    assert bool(verdict.reasons) == (verdict.outcome != PASSED)
    request_count = sum(isinstance(entry, ProbeResult | SkippedRequest) for entry in entries)
    assert sum(series.sent + series.skipped for series in verdict.series) == request_count
    assert all(series.failed + series.unknown <= series.sent for series in verdict.series)


@given(
    st.lists(st.sampled_from(_EVENTS), max_size=4),
    st.text(max_size=20),
    st.none() | st.datetimes(timezones=st.just(UTC)),
)
def test_arbitrary_text_in_cluster_events_is_tolerated(kinds: list[str], text: str, stamp: datetime | None) -> None:
    drill = _build_drill([(0, 8)], [], 5.0)
    details = EventDetails(node=text, owner=text, within=9, uid=text, new_primary=text, taint=text)
    events = [ClusterEvent(drill.fault_at + 1, kind, text, details, stamp) for kind in kinds]
    assert judge_record([*drill.entries(), *events]).outcome == PASSED
