"""Computation of outages from the results of a probe's requests."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.drill.judge.collected import Question, Unasked
from drkit.drill.judge.outages import LATE_SECONDS, Pace, outages
from drkit.drill.record import FAILED, OK, UNKNOWN

EVERY, TIMEOUT, USUAL = 0.5, 2.0, 0.1
_OUTCOMES = {".": OK, "x": FAILED, "?": UNKNOWN}


def _questions(outcomes: str, late: float = 0.0) -> list[Question]:
    return [
        Question(number * EVERY, number, number * EVERY + late, number * EVERY + late + USUAL, _OUTCOMES[symbol])
        for number, symbol in enumerate(outcomes)
    ]


def pace(needed: int) -> Pace:
    return Pace(EVERY, needed, USUAL)


def _session(outcomes: str, answer: float) -> tuple[list[Question], list[Unasked]]:
    """Return a session's sent and skipped (``-``) requests. Failures end at the timeout."""
    sent = [
        Question(
            number * EVERY,
            number,
            number * EVERY,
            number * EVERY + (answer if symbol == "." else TIMEOUT),
            _OUTCOMES[symbol],
        )
        for number, symbol in enumerate(outcomes)
        if symbol != "-"
    ]
    skipped_times = [number * EVERY for number, symbol in enumerate(outcomes) if symbol == "-"]
    return sent, [Unasked(due, round(due / EVERY), due) for due in skipped_times]


def test_an_outage_lasts_from_its_first_failure_to_the_success_that_ends_it() -> None:
    """Times are the scheduled ones, accurate to one probe interval."""
    (outage,) = outages(_questions("..xxx...."), pace(3))
    assert (outage.first_failure, outage.last_failure, outage.first_success) == (1.0, 2.0, 2.5)
    assert (outage.seconds, outage.error, outage.failed, outage.sent, outage.flapped) == (1.5, EVERY, 3, 3, 0)


def test_a_single_success_ends_nothing() -> None:
    (outage,) = outages(_questions("xx..x..."), pace(3))
    assert (outage.seconds, outage.failed, outage.sent, outage.flapped) == (2.5, 3, 5, 2)


def test_as_many_successes_as_needed_end_it() -> None:
    assert [outage.seconds for outage in outages(_questions("xx..x..."), pace(2))] == [1.0, 0.5]


def test_an_outage_that_nothing_ended_lasts_to_the_last_question() -> None:
    (outage,) = outages(_questions("..xx.."), pace(3))
    assert outage.first_success is None
    assert (outage.seconds, outage.failed, outage.sent, outage.flapped) == (1.5, 2, 4, 2)


def test_an_unknown_outcome_is_no_success() -> None:
    (outage,) = outages(_questions("x?..."), pace(3))
    assert (outage.seconds, outage.failed) == (1.0, 2)


@pytest.mark.parametrize(("late", "error"), [(LATE_SECONDS - 0.001, EVERY), (LATE_SECONDS, EVERY + LATE_SECONDS)])
def test_late_questions_widen_the_error(late: float, error: float) -> None:
    (outage,) = outages(_questions(".xx...", late), pace(3))
    assert outage.error == pytest.approx(error)


_RUNS = st.text("..xx?", min_size=1, max_size=60)


@given(_RUNS, st.integers(1, 5))
def test_outages_do_not_overlap_and_hold_every_failure(run: str, needed: int) -> None:
    detected = outages(_questions(run), pace(needed))
    assert sum(outage.failed for outage in detected) == sum(symbol != "." for symbol in run)
    assert all(outage.failed + outage.flapped == outage.sent for outage in detected)
    for one, other in pairwise(detected):
        assert one.first_success is not None
        assert one.first_success < other.first_failure


@given(_RUNS, st.integers(1, 5), st.data())
def test_a_success_in_place_of_a_failure_never_lengthens_the_longest(
    run: str, needed: int, data: st.DataObject
) -> None:
    index = data.draw(st.integers(0, len(run) - 1))
    better = run[:index] + "." + run[index + 1 :]
    before, after = (
        max((outage.seconds for outage in outages(_questions(variant), pace(needed))), default=0.0)
        for variant in (run, better)
    )
    assert after <= before


@given(_RUNS, st.integers(1, 5), st.data())
def test_one_more_success_never_lengthens_the_longest(run: str, needed: int, data: st.DataObject) -> None:
    requests = _questions(run)
    due = data.draw(st.floats(0, requests[-1].due))
    extended = sorted([*requests, Question(due, -1, due, due + USUAL, OK)])
    before, after = (
        max((outage.seconds for outage in outages(variant, pace(needed))), default=0.0) for variant in (requests, extended)
    )
    assert after <= before


@given(_RUNS, st.integers(1, 5))
def test_more_successes_needed_never_shorten_an_outage(run: str, needed: int) -> None:
    lax, strict = (
        max((outage.seconds for outage in outages(_questions(run), pace(number))), default=0.0)
        for number in (needed, needed + 1)
    )
    assert lax <= strict


def test_what_a_slow_session_was_not_asked_is_no_outage() -> None:
    requests, skipped = _session(".--.--.--.", 1.4)
    assert outages(requests, pace(3), skipped) == []


def test_a_session_that_hangs_is_out_until_it_answers_again() -> None:
    """The target may have recovered while the last request was waiting for its timeout."""
    requests, skipped = _session(".x---x---....", 0.1)
    (outage,) = outages(requests, pace(3), skipped)
    assert (outage.first_failure, outage.last_failure, outage.first_success) == (0.5, 2.5, 4.5)
    assert (outage.seconds, outage.error, outage.failed, outage.sent) == (4.0, 4 * EVERY, 2, 2)
    assert outage.shown == 2.5, "until its last question that failed was to be asked again"


def test_a_hang_lasts_until_the_first_answer_comes() -> None:
    """Requests sent late in the hang succeed, but only when it ends."""
    hang = 2.9
    sent = [
        Question(due, number, due, min(max(due, hang) + USUAL, due + TIMEOUT), OK if due + TIMEOUT > hang else FAILED)
        for number, due in enumerate(index * EVERY for index in range(12))
    ]
    (outage,) = outages(sent, pace(3))
    assert (outage.first_failure, outage.last_failure) == (0.0, 0.5)
    assert outage.first_success == pytest.approx(hang)
    assert outage.seconds == pytest.approx(hang)


def test_an_answer_that_nobody_waits_for_any_more_is_none() -> None:
    """A hang can exceed the window without any request reaching its timeout."""
    sent = [
        Question(due, number, due, max(due, 1.9) + USUAL, OK)
        for number, due in enumerate(index * EVERY for index in range(12))
    ]
    assert outages(sent, pace(3)) == []
    (outage,) = outages(sent, Pace(EVERY, 3, USUAL, patience=1.0))
    assert outage.seconds == pytest.approx(1.9)
    assert outage.failed == 2


def test_one_slow_answer_is_no_outage() -> None:
    """A lost packet delays one connection by a second while the others succeed."""
    sent = _questions("............")
    sent[4] = sent[4]._replace(at=sent[4].due + 1.2)
    assert outages(sent, Pace(EVERY, 3, USUAL, patience=1.0)) == []


@pytest.mark.parametrize("quick", [2, 5], ids=["every-other", "one-of-five"])
def test_a_page_that_is_slow_again_and_again_is_out(quick: int) -> None:
    sent = [
        request if number < 10 or number >= 50 or number % quick == 0 else request._replace(at=request.due + 1.9)
        for number, request in enumerate(_questions("." * 80))
    ]
    (outage,) = outages(sent, Pace(EVERY, 3 if quick > 2 else 5, USUAL, patience=1.0))
    assert outage.seconds == pytest.approx(20.0, abs=1.0)


@pytest.mark.parametrize(("hang", "seconds"), [(1.7, 1.7), (2.7, 2.7), (6.6, 6.6)])
def test_a_session_that_hangs_is_out_until_its_answer_comes(hang: float, seconds: float) -> None:
    sent, skipped, busy_until = [], [], 0.0
    for number, due in enumerate(index * EVERY for index in range(24)):
        if due < busy_until:
            skipped.append(Unasked(due, number, due))
            continue
        answered = max(due, hang) + USUAL < due + TIMEOUT
        busy_until = max(due, hang) + USUAL if answered else due + TIMEOUT
        sent.append(Question(due, number, due, busy_until, OK if answered else FAILED))
    (outage,) = outages(sent, Pace(EVERY, 3, USUAL, patience=1.0), skipped)
    assert outage.shown == pytest.approx(seconds, abs=EVERY)


def test_what_failed_questions_say_is_kept_with_the_outage() -> None:
    errors = ["refused", "timeout", "timeout", "closed", "timeout", "refused"]
    sent = [request._replace(said=error) for request, error in zip(_questions("xxxxxx..."), [*errors, "", "", ""], strict=True)]
    assert outages(sent, pace(3))[0].said == "timeout (3), refused (2)"


def test_an_outage_behind_a_slow_answer_is_known_less_well() -> None:
    requests, skipped = _session(".---x...", 0.1)
    (outage,) = outages(requests, pace(3), skipped)
    assert (outage.first_failure, outage.seconds, outage.error) == (2.0, 0.5, 4 * EVERY)


@given(st.text(".-x", min_size=1, max_size=60), st.integers(1, 5))
def test_not_asked_is_never_a_failure_and_never_a_success(run: str, needed: int) -> None:
    requests, skipped = _session(run, 0.1)
    plain, detected = outages(requests, pace(needed)), outages(requests, pace(needed), skipped)
    assert plain == [replace(after, error=before.error, hidden=0.0) for before, after in zip(plain, detected, strict=True)]
    assert all(before.error <= after.error for before, after in zip(plain, detected, strict=True))
