"""Conditions that invalidate a run, each tested on both sides of its threshold."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING

import pytest

from drkit.drill.judge.outages import LATE_SECONDS
from drkit.drill.record import (
    BEFORE,
    BROKEN,
    CONFIRMED,
    DONE,
    INTERRUPTED,
    NOTHING_LEFT,
    SENT,
    TUNNEL,
    UNCONFIRMED,
    UNDONE,
    Asked,
    Begin,
    End,
    Phase,
    Steady,
    Used,
)
from drkit.drill.values import CONTROL_PROBE
from drkit.drill.verdict import EXCEEDED, INVALID, KEPT
from tests.unit.drill.judge.edits import CONTROL, asked, changed, failing, judge, late, noted, story, told

if TYPE_CHECKING:
    from drkit.drill.record import Entry


def _before(entries: list[Entry], *, holds: bool | None) -> list[Entry]:
    """Set the result of the steady-state check before the fault. None removes the entry."""
    return changed(
        entries,
        Steady,
        lambda entry: (
            entry if entry.when != BEFORE else None if holds is None else replace(entry, holds=holds, said="w2 is down")
        ),
    )


def test_a_fault_that_ended_by_itself_proves_nothing() -> None:
    entries = changed(
        story().entries(), Phase, lambda entry: replace(entry, said=NOTHING_LEFT) if entry.phase == UNDONE else entry
    )
    verdict = judge(entries)
    assert verdict.outcome == INVALID
    assert "power-off of k3s-w1 ended at an unknown time before its revert" in verdict.reasons[0]


def test_what_failed_for_its_way_is_noted() -> None:
    """The target may have been available while the tunnel was down."""
    entries = failing(story(0).entries(), 40, 41, said=TUNNEL)
    assert noted(judge(entries), "2 requests of page failed in the tunnel")
    assert not noted(judge(failing(story(0).entries(), 40)), "failed in the tunnel")


def test_a_way_that_was_gone_for_longer_than_a_window_leaves_it_unknown() -> None:
    verdict = judge(failing(story(0, window=2.0).entries(), *range(40, 46), said=TUNNEL))
    assert verdict.outcome == INVALID
    assert told(verdict, "6 requests of page failed in the tunnel: the target was unobserved for 3 s, longer than its window")
    assert verdict.series[0].outages == ()


@pytest.mark.parametrize(
    ("dark", "refused", "outcome"),
    [
        (range(30, 34), range(24, 30), INVALID),  # down for 3 to 5 s
        (range(24, 28), range(28, 34), INVALID),
        (range(30, 34), range(24, 26), KEPT),  # 1 s, known to be over
        (range(30, 34), range(24, 40), EXCEEDED),  # 8 s, regardless of the gap
    ],
)
def test_an_outage_beside_a_lost_way_may_have_been_longer(dark: range, refused: range, outcome: str) -> None:
    entries = failing(failing(story(0, window=4.0).entries(), *refused), *dark, said=TUNNEL)
    verdict = judge(entries)
    assert verdict.outcome == outcome
    assert told(verdict, "was down for 3 s to 5 s, and its window is 4 s") is (outcome == INVALID)


def test_a_machine_that_slept_measured_nothing() -> None:
    """The monotonic clock stops during suspend, which would shorten outages."""
    verdict = judge(changed(story().entries(), Used, lambda entry: replace(entry, asleep=30.0)))
    assert (verdict.outcome, verdict.reasons[0][:36]) == (INVALID, "this machine was suspended for 30 s:")


def test_a_record_without_an_end_was_cut_short() -> None:
    verdict = judge(changed(story().entries(), End, lambda _: None))
    assert (verdict.outcome, verdict.exit_code) == (INVALID, 22)
    assert verdict.reasons == ("the record was truncated: it has no end entry",)


@pytest.mark.parametrize("how", [INTERRUPTED, BROKEN])
def test_a_drill_that_did_not_come_to_its_end_is_invalid(how: str) -> None:
    verdict = judge(changed(story().entries(), End, lambda entry: replace(entry, how=how, said="by a signal")))
    assert verdict.reasons == (f"the drill was {how}: by a signal",)


def test_of_two_ends_the_worse_one_counts() -> None:
    assert judge([*story().entries(), End(50.0, DONE), End(40.0, INTERRUPTED)]).outcome == INVALID


def test_a_steady_state_that_did_not_hold_makes_a_run_invalid() -> None:
    verdict = judge(_before(story().entries(), holds=False))
    assert verdict.reasons == ("the steady state did not hold before the fault: w2 is down",)


def test_a_failure_before_the_fault_makes_a_run_invalid() -> None:
    entries = _before(story().entries(), holds=None)
    assert judge(entries).outcome == KEPT
    verdict = judge(failing(entries, 0))
    assert verdict.outcome == INVALID
    assert told(verdict, "page failed 1 time before the fault, last 12 s before it")


def test_failures_before_the_steady_state_had_begun_are_noted() -> None:
    entries = story().entries()  # steady from 1 s to 11 s
    verdict = judge(failing(entries, 0, 1))
    assert verdict.outcome == KEPT
    assert noted(verdict, "page failed 2 times before its steady state had begun")
    assert verdict.series[0].failed == 12
    assert len(verdict.series[0].outages) == 1
    assert judge(failing(entries, 2)).outcome == INVALID


def test_a_failure_between_the_steady_state_and_the_fault_makes_a_run_invalid() -> None:
    verdict = judge(failing(story().entries(), 23))  # due at 11.5 s, the fault was sent at 12 s
    assert told(verdict, "page failed 1 time before the fault, last 0.5 s before it")


def test_a_question_that_the_fault_caught_on_its_way_belongs_to_the_fault() -> None:
    entries = asked(
        story().entries(), lambda request: replace(request, outcome="failed", at=12.5) if request.number == 23 else request
    )
    verdict = judge(entries)
    assert verdict.outcome == KEPT
    assert verdict.series[0].outages[0].first_failure == 11.5


def test_a_probe_that_is_not_judged_may_fail_before_the_fault() -> None:
    assert judge(failing(story(window=None).entries(), 23)).outcome == KEPT


def test_a_probe_that_was_first_asked_after_the_fault_has_no_steady_state() -> None:
    verdict = judge(asked(story().entries(), lambda request: request if request.due >= 12 else None))
    assert told(verdict, "page finished no request before the fault")


@pytest.mark.parametrize(
    ("phases", "reason"),
    [
        ({CONFIRMED: None}, "power-off of k3s-w1 was sent and never confirmed"),
        ({CONFIRMED: UNCONFIRMED}, "power-off of k3s-w1 was not confirmed: the host does not answer"),
        ({CONFIRMED: None, SENT: None}, "power-off of k3s-w1 was never sent"),
    ],
)
def test_a_fault_that_was_not_confirmed_makes_a_run_invalid(phases: dict[str, str | None], reason: str) -> None:

    def _change(phase: Phase) -> Phase | None:
        replacement = phases.get(phase.phase, phase.phase)
        return None if replacement is None else replace(phase, phase=replacement)

    verdict = judge(changed(story(0).entries(), Phase, _change))
    assert verdict.outcome == INVALID
    assert told(verdict, reason)


def test_one_of_two_faults_that_was_not_confirmed_makes_a_run_invalid() -> None:
    drill = story()
    begin, *others = drill.entries()
    assert isinstance(begin, Begin)
    injections = (*begin.drill["injections"], {"fault": "reset", "target": "k3s-w2", "after": 3.0, "lasts": 1.0})
    entries = [replace(begin, drill={**begin.drill, "injections": injections}), *others]
    second = [Phase(drill.fault_at + 3, 1, SENT), Phase(drill.fault_at + 5, 1, UNDONE)]
    assert judge([*entries, *second]).reasons == ("reset of k3s-w2 was sent and never confirmed",)
    verdict = judge([*entries, *second, Phase(drill.fault_at + 4, 1, CONFIRMED)])
    assert (verdict.outcome, [fault.observed for fault in verdict.faults]) == (KEPT, [13.1, 16.0])


def test_a_fault_that_was_confirmed_too_late_was_not() -> None:
    entries = [*story().entries(), Phase(12.9, 0, UNCONFIRMED, "nothing was seen")]
    assert judge(entries).reasons == ("power-off of k3s-w1 was not confirmed: nothing was seen",)


def test_a_fault_that_was_never_undone_makes_a_run_invalid() -> None:
    verdict = judge(changed(story().entries(), Phase, lambda entry: None if entry.phase == UNDONE else entry))
    assert told(verdict, "never reverted")


def test_a_control_probe_that_failed_makes_a_run_invalid() -> None:
    """The control probe is local, so other failures may also stem from the prober's host."""
    verdict = judge(failing(story().entries(), 40, probe=CONTROL))
    assert verdict.reasons == ("the control probe failed 1 of 210 times (refused): the problem is on this machine",)


@pytest.mark.parametrize(("seconds", "busy"), [(0.1, False), (0.3, True)])
def test_a_machine_that_answers_itself_slowly_is_told(seconds: float, busy: bool) -> None:
    entries = changed(
        story().entries(), Asked, lambda entry: replace(entry, at=entry.due + seconds) if entry.probe == CONTROL else entry
    )
    verdict = judge(entries)
    assert verdict.outcome == KEPT
    assert noted(verdict, "this machine was busy") is busy


def test_a_drill_may_name_its_control_probe() -> None:
    begin, *others = story().entries()
    assert isinstance(begin, Begin)
    custom_control = {**asdict(CONTROL_PROBE), "every": 0.4}
    entries = [replace(begin, drill={**begin.drill, "probes": [custom_control, *begin.drill["probes"]]}), *others]
    assert [(series.probe, series.every) for series in judge(entries).series] == [("page", 0.5), (CONTROL, 0.4)]
    assert [(series.probe, series.every) for series in judge([begin, *others]).series] == [("page", 0.5), (CONTROL, 0.2)]


@pytest.mark.parametrize("probe", ["page", CONTROL])
@pytest.mark.parametrize(("seconds", "outcome"), [(LATE_SECONDS - 0.0001, KEPT), (LATE_SECONDS, INVALID)])
def test_a_prober_that_is_late_makes_a_run_invalid(probe: str, seconds: float, outcome: str) -> None:
    verdict = judge(late(story().entries(), seconds, probe=probe))
    assert verdict.outcome == outcome
    assert told(verdict, f"1 % of the requests of {probe} were sent 10.0 ms late or more") is (outcome == INVALID)


def test_a_late_probe_that_is_not_judged_is_no_matter() -> None:
    assert judge(late(story(window=None).entries(), 0.1)).outcome == KEPT


def test_one_late_question_in_a_hundred_is_allowed() -> None:
    entries = story(every=0.1).entries()
    assert judge(late(entries, 0.05, 10, 20, 30)).notes == ()
    verdict = judge(late(entries, 0.3, 10, 20, 30))
    assert verdict.outcome == KEPT
    assert noted(verdict, "a request of page was 0.3 s late")


@pytest.mark.parametrize(("seconds", "outcome"), [(2.0, KEPT), (2.1, INVALID)])
def test_a_prober_that_stood_still_for_a_window_makes_a_run_invalid(seconds: float, outcome: str) -> None:
    """The stall could hide an outage that exceeded the window."""
    verdict = judge(late(story(0, window=2.0, every=0.1).entries(), seconds, 200))
    assert verdict.outcome == outcome
    assert told(verdict, "the prober starved: a request of page was 2.1 s late") is (outcome == INVALID)


def test_questions_that_never_left_make_a_run_invalid() -> None:
    verdict = judge(asked(story().entries(), lambda request: None if request.number in {50, 51, 70} else request))
    assert verdict.reasons == ("the prober starved: 3 requests of page never sent, starting at number 50",)


def test_questions_that_were_on_their_way_at_the_end_are_not_missed() -> None:
    entries = changed(story().entries(), End, lambda entry: replace(entry, at=42.0))  # the timeout is 1 s
    assert judge(asked(entries, lambda request: None if request.number == 83 else request)).outcome == KEPT
    assert told(
        judge(asked(entries, lambda request: None if request.number == 82 else request)), "1 request of page never sent"
    )
    entries = changed(entries, End, lambda entry: replace(entry, at=41.9))
    assert judge(asked(entries, lambda request: None if request.number == 82 else request)).outcome == KEPT


def test_a_question_that_came_back_twice_damages_the_record() -> None:
    entries = story().entries()
    (duplicate,) = [request for request in story().asked if request.number == 40]
    assert told(judge([*entries, replace(duplicate, at=duplicate.at + 0.1)]), "recorded twice")


def test_probing_goes_on_through_the_undo() -> None:
    entries = story().entries()  # reverted at 32 s; a request is due every 0.5 s and takes up to 1 s
    assert told(judge(asked(entries, lambda request: request if request.due <= 30 else None)), "before the fault was reverted")
    assert not told(judge(asked(entries, lambda request: request if request.due <= 30.5 else None)), "was reverted")


def test_all_probes_go_on_until_the_end() -> None:
    entries = story().entries()  # the control probe's last request is due at 41.8 s
    assert told(judge(asked(entries, lambda request: request if request.due <= 39 else None)), "before the other probes")
    assert judge(asked(entries, lambda request: request if request.due <= 39.5 else None)).outcome == KEPT


@pytest.mark.parametrize("probe", ["page", CONTROL])
def test_a_probe_without_questions_makes_a_run_invalid(probe: str) -> None:
    assert told(judge(asked(story().entries(), lambda _: None, probe)), f"{probe} sent no requests")


def test_questions_of_no_probe_are_left_out() -> None:
    (request, *_) = story().asked
    verdict = judge([*story().entries(), replace(request, probe="other", outcome="failed")])
    assert (verdict.outcome, verdict.notes) == (KEPT, ("ignored requests of other: not part of this drill",))


@pytest.mark.parametrize(("cpu", "there"), [(21.0, False), (22.0, True)])
def test_a_prober_that_used_much_is_noted(cpu: float, there: bool) -> None:
    verdict = judge(changed(story().entries(), Used, lambda entry: replace(entry, cpu_seconds=cpu)))
    assert verdict.outcome == KEPT
    assert noted(verdict, "of a core") is there


def test_an_invalid_run_tells_its_exceeded_windows_too() -> None:
    entries = changed(story(16.0).entries(), End, lambda _: None)
    verdict = judge(entries)
    assert verdict.outcome == INVALID
    assert [("truncated" in reason, "was down for" in reason) for reason in verdict.reasons] == [(True, False), (False, True)]
    assert judge(story(16.0).entries()).outcome == EXCEEDED
