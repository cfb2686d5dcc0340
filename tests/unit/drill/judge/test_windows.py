"""Comparison of outages with their allowed windows, including boundary values."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.drill.judge.series import percentile
from drkit.drill.record import Steady
from drkit.drill.values import HTTP
from drkit.drill.verdict import EXCEEDED, INVALID, KEPT
from tests.unit.drill.judge.edits import PAGE, changed, failing, judge, noted, story, told
from tests.unit.drill.records import typical


def test_a_drill_that_went_well_is_kept() -> None:
    verdict = judge(typical().entries())
    assert (verdict.outcome, verdict.reasons, verdict.exit_code) == (KEPT, (), 0)
    assert [(series.probe, series.session, series.longest) for series in verdict.series] == [
        ("page/docfast.example", False, 14.2),
        ("page/docfast.example", True, 14.2),
        ("write/main-db", False, 18.2),
        ("control", False, 0.0),
    ]


@pytest.mark.parametrize(
    ("out", "outcome", "beyond", "close"),
    [
        (14.0, KEPT, -1.0, False),
        (14.5, KEPT, -0.5, False),
        (15.0, KEPT, 0.0, True),
        (15.5, EXCEEDED, 0.5, False),
        (16.0, EXCEEDED, 1.0, False),
    ],
)
def test_a_window_is_exceeded_where_more_than_it_was_measured(
    out: float, outcome: str, beyond: float, close: bool
) -> None:
    verdict = judge(story(out).entries())
    assert (verdict.outcome, verdict.series[0].beyond) == (outcome, beyond)
    assert noted(verdict, "closer to the window") is close


def test_by_how_much_a_window_was_exceeded_is_said_with_its_error() -> None:
    verdict = judge(story(15.5, window=15.25).entries())
    assert verdict.reasons == ("page was down for 15.5 s ± 0.5 s, 0.25 s more than its window of 15.25 s",)
    assert noted(verdict, "closer to the window of 15.25 s than ± 0.5 s")
    assert verdict.exit_code == 20


def test_each_outage_has_the_window_for_itself() -> None:
    twice = story(0).probe("twice", HTTP, window=4.0, out=[(0.0, 3.0), (8.0, 3.0)])
    verdict = judge(twice.entries())
    assert (verdict.outcome, len(verdict.series[1].outages)) == (KEPT, 2)
    assert noted(verdict, "twice kept its window each time, but was down 2 times for 6 s")


def test_an_outage_that_never_ended_is_exceeded_however_short() -> None:
    entries = story(0).entries()
    verdict = judge(failing(entries, 83))
    assert verdict.outcome == EXCEEDED
    assert told(verdict, "page was still down when the probes stopped")
    assert verdict.series[0].beyond == 0.5


def test_a_last_outage_that_just_ended_is_kept() -> None:
    assert judge(failing(story(0).entries(), 80)).outcome == KEPT
    assert judge(failing(story(0).entries(), 81)).outcome == EXCEEDED


def test_a_window_of_none_is_watched_and_not_judged() -> None:
    verdict = judge(story(20, window=None).entries())
    assert (verdict.outcome, verdict.series[0].beyond, verdict.series[0].longest) == (KEPT, None, 20.0)


@pytest.mark.parametrize(
    ("window", "failed", "outcome"),
    [(0.0, False, KEPT), (0.0, True, EXCEEDED), (0.4, False, INVALID), (0.5, False, KEPT), (0.5, True, KEPT)],
)
def test_what_questions_cannot_resolve_is_not_judged(window: float, failed: bool, outcome: str) -> None:
    """A window of 0 is the exception: it means that no request may fail."""
    entries = story(0, window=window).entries()
    verdict = judge(failing(entries, 40) if failed else entries)
    assert verdict.outcome == outcome
    assert told(verdict, "cannot be measured with a probe interval") is (outcome == INVALID)


@pytest.mark.parametrize(("seconds", "outcome"), [(60.0, KEPT), (60.001, EXCEEDED)])
def test_the_cluster_has_to_be_whole_again_in_time(seconds: float, outcome: str) -> None:
    drill = story()
    healthy_at = drill.undone_at + seconds
    entries = changed(drill.entries(), Steady, lambda entry: replace(entry, at=healthy_at) if entry.when == "after" else entry)
    verdict = judge(entries)
    assert verdict.outcome == outcome
    assert told(verdict, "became healthy again 60.001 s after the fault was reverted, 60 s were allowed") is (
        outcome == EXCEEDED
    )


def test_a_cluster_that_never_became_whole_again_exceeds() -> None:
    drill = story()
    entries = [*drill.entries(), Steady(drill.stopped_at + 1, "after", holds=False, said="k3s-w1 is not ready")]
    verdict = judge(entries)
    assert verdict.outcome == EXCEEDED
    assert told(verdict, "did not become healthy again after the fault: k3s-w1 is not ready")


def test_that_nobody_looked_whether_it_is_whole_is_invalid() -> None:
    entries = changed(story().entries(), Steady, lambda entry: None if entry.when == "after" else entry)
    assert judge(entries).outcome == INVALID


@pytest.mark.parametrize(("share", "is_"), [(0.0, 1.0), (0.5, 2.0), (0.51, 3.0), (0.75, 3.0), (0.99, 4.0), (1.0, 4.0)])
def test_a_percentile_is_a_value_that_was_measured(share: float, is_: float) -> None:
    assert percentile([1.0, 2.0, 3.0, 4.0], share) == is_
    assert percentile([], share) == 0.0


def test_stand_ins_are_named() -> None:
    drill = story()
    drill.stand_ins = ("the CNPG stand-in",)
    assert noted(judge(drill.entries()), "the CNPG stand-in: these windows neither prove nor refute")
    assert not noted(judge(story().entries()), "prove")


def test_what_was_predicted_stands_beside_what_was_measured() -> None:
    verdict = judge(typical().entries())
    assert [(series.predicted, series.predicted_error) for series in verdict.series[:2]] == [(12.5, 3.0), (None, None)]


def test_a_long_lived_connection_keeps_the_same_window() -> None:
    drill = story(0).probe("both", HTTP, session=True, window=2.0)
    entries = changed(
        drill.entries(),
        type(drill.asked[0]),
        lambda entry: replace(entry, outcome="failed") if entry.session and 24 <= entry.number < 30 else entry,
    )
    verdict = judge(entries)
    assert verdict.reasons == ("both (session) was down for 3 s ± 0.5 s, 1 s more than its window of 2 s",)
    assert verdict.series[0].probe == PAGE
