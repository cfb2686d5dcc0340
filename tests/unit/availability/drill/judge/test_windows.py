"""Comparison of outages with their allowed windows, including boundary values."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from drkit.availability.drill.judge.outages import percentile
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import SteadyStateCheck
from drkit.availability.drill.report.verdict_text import impact_lines
from drkit.availability.drill.resolved_scenario import HTTP
from drkit.availability.drill.verdict import EXCEEDED, INVALID, PASSED
from tests.support.drill.record_builder import typical_drill
from tests.support.drill.record_edits import PAGE, edit_entries, fail_requests, has_note, has_reason, page_drill


def test_typical_drill_passes() -> None:
    verdict = judge_record(typical_drill().entries())
    assert (verdict.outcome, verdict.reasons, verdict.exit_code) == (PASSED, (), 0)
    assert [(series.probe, series.session, series.longest) for series in verdict.series] == [
        ("page/docfast.example", False, 14.2),
        ("page/docfast.example", True, 14.2),
        ("write/main-db", False, 18.2),
        ("control", False, 0.0),
    ]


@pytest.mark.parametrize(
    ("out", "outcome", "excess", "close"),
    [
        (14.0, PASSED, -1.0, False),
        (14.5, PASSED, -0.5, False),
        (15.0, PASSED, 0.0, True),
        (15.5, EXCEEDED, 0.5, False),
        (16.0, EXCEEDED, 1.0, False),
    ],
)
def test_window_is_exceeded_only_by_longer_outage(out: float, outcome: str, excess: float, close: bool) -> None:
    verdict = judge_record(page_drill(out).entries())
    assert (verdict.outcome, verdict.series[0].beyond) == (outcome, excess)
    assert has_note(verdict, "closer to the window") is close


def test_exceeded_window_is_reported_with_error_margin() -> None:
    verdict = judge_record(page_drill(15.5, window=15.25).entries())
    assert verdict.reasons == ("page was down for 15.5 s ± 0.5 s, 0.25 s more than its window of 15.25 s",)
    assert has_note(verdict, "closer to the window of 15.25 s than ± 0.5 s")
    assert verdict.exit_code == 20


def test_window_limits_the_sum_of_the_outages_and_the_report_names_each() -> None:
    twice = page_drill(0).probe("twice", HTTP, window=4.0, outages=[(0.0, 3.0), (8.0, 2.0)])

    verdict = judge_record(twice.entries())

    assert (verdict.outcome, verdict.series[1].total, verdict.series[1].beyond) == (EXCEEDED, 5.0, 1.0)
    assert "twice down for 5.0 s in 2 outages of 3.0 + 2.0 s (allowed 4 s)" in impact_lines(verdict)[0]
    assert re.fullmatch(r"not explained, 3.0 s; .*; then not explained, 2.0 s; .*", verdict.cause)


def test_unfinished_outage_always_exceeds_window() -> None:
    entries = page_drill(0).entries()
    verdict = judge_record(fail_requests(entries, 83))
    assert verdict.outcome == EXCEEDED
    assert has_reason(verdict, "page was still down when the probes stopped")
    assert verdict.series[0].beyond == 0.5


def test_final_outage_ends_with_exactly_the_required_successes() -> None:
    assert judge_record(fail_requests(page_drill(0).entries(), 80)).outcome == PASSED
    assert judge_record(fail_requests(page_drill(0).entries(), 81)).outcome == EXCEEDED


def test_probe_without_window_is_measured_but_not_judged() -> None:
    verdict = judge_record(page_drill(20, window=None).entries())
    assert (verdict.outcome, verdict.series[0].beyond, verdict.series[0].longest) == (PASSED, None, 20.0)


@pytest.mark.parametrize(
    ("window", "failed", "outcome"),
    [(0.0, False, PASSED), (0.0, True, EXCEEDED), (0.4, False, INVALID), (0.5, False, PASSED), (0.5, True, PASSED)],
)
def test_window_shorter_than_probe_interval_invalidates_run(window: float, failed: bool, outcome: str) -> None:
    """A window of 0 is the exception: it means that no request may fail."""
    entries = page_drill(0, window=window).entries()
    verdict = judge_record(fail_requests(entries, 40) if failed else entries)
    assert verdict.outcome == outcome
    assert has_reason(verdict, "cannot be measured with a probe interval") is (outcome == INVALID)


@pytest.mark.parametrize(("seconds", "outcome"), [(60.0, PASSED), (60.001, EXCEEDED)])
def test_cluster_must_recover_within_settle_time(seconds: float, outcome: str) -> None:
    drill = page_drill()
    healthy_at = drill.reverted_at + seconds
    entries = edit_entries(
        drill.entries(),
        SteadyStateCheck,
        lambda entry: replace(entry, at=healthy_at) if entry.when == "after" else entry,
    )
    verdict = judge_record(entries)
    assert verdict.outcome == outcome
    assert has_reason(verdict, "became healthy again 60.001 s after the fault was reverted, 60 s were allowed") is (
        outcome == EXCEEDED
    )


def test_cluster_that_never_recovers_fails_drill() -> None:
    drill = page_drill()
    entries = [
        *drill.entries(),
        SteadyStateCheck(drill.stopped_at + 1, "after", healthy=False, problems=("k3s-w1 is not ready",)),
    ]
    verdict = judge_record(entries)
    assert verdict.outcome == EXCEEDED
    assert has_reason(verdict, "did not become healthy again after the fault: k3s-w1 is not ready")


def test_missing_final_health_check_invalidates_run() -> None:
    entries = edit_entries(
        page_drill().entries(), SteadyStateCheck, lambda entry: None if entry.when == "after" else entry
    )
    assert judge_record(entries).outcome == INVALID


@pytest.mark.parametrize(
    ("share", "expected"), [(0.0, 1.0), (0.5, 2.0), (0.51, 3.0), (0.75, 3.0), (0.99, 4.0), (1.0, 4.0)]
)
def test_percentile_uses_nearest_rank(share: float, expected: float) -> None:
    assert percentile([1.0, 2.0, 3.0, 4.0], share) == expected
    assert percentile([], share) == 0.0


def test_stand_ins_are_noted() -> None:
    drill = page_drill()
    drill.caveats = ("the CNPG stand-in: these windows neither prove nor refute",)
    assert has_note(judge_record(drill.entries()), "the CNPG stand-in: these windows neither prove nor refute")
    assert not has_note(judge_record(page_drill().entries()), "prove")


def test_window_also_applies_to_session() -> None:
    drill = page_drill(0).probe("both", HTTP, session=True, window=2.0)
    entries = edit_entries(
        drill.entries(),
        type(drill.requests[0]),
        lambda entry: replace(entry, outcome="failed") if entry.session and 24 <= entry.number < 30 else entry,
    )
    verdict = judge_record(entries)
    assert verdict.reasons == ("both (session) was down for 3 s ± 0.5 s, 1 s more than its window of 2 s",)
    assert verdict.series[0].probe == PAGE
