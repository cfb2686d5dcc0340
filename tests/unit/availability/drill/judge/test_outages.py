"""Computation of outages from the results of a probe's requests."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill.judge.entries import SentRequest, UnsentRequest
from drkit.availability.drill.judge.outages import LATE_SECONDS, OutageCriteria, find_outages
from drkit.availability.drill.record import FAILED, OK, UNKNOWN

EVERY = 0.5
TIMEOUT = 2.0
USUAL_LATENCY = 0.1
_OUTCOMES = {".": OK, "x": FAILED, "?": UNKNOWN}


def _requests(outcomes: str, delay: float = 0.0) -> list[SentRequest]:
    return [
        SentRequest(
            number * EVERY, number, number * EVERY + delay, number * EVERY + delay + USUAL_LATENCY, _OUTCOMES[symbol]
        )
        for number, symbol in enumerate(outcomes)
    ]


def pace(needed: int) -> OutageCriteria:
    return OutageCriteria(EVERY, needed, USUAL_LATENCY)


def _session(outcomes: str, latency: float) -> tuple[list[SentRequest], list[UnsentRequest]]:
    """Return a session's sent and skipped (``-``) requests. Failures end at the timeout."""
    sent = [
        SentRequest(
            number * EVERY,
            number,
            number * EVERY,
            number * EVERY + (latency if symbol == "." else TIMEOUT),
            _OUTCOMES[symbol],
        )
        for number, symbol in enumerate(outcomes)
        if symbol != "-"
    ]
    skipped_times = [number * EVERY for number, symbol in enumerate(outcomes) if symbol == "-"]
    return sent, [UnsentRequest(due, round(due / EVERY), due) for due in skipped_times]


def test_outage_lasts_from_first_failure_to_recovery() -> None:
    """Times are the scheduled ones, accurate to one probe interval."""
    (outage,) = find_outages(_requests("..xxx...."), pace(3))
    assert (outage.first_failure, outage.last_failure, outage.first_success) == (1.0, 2.0, 2.5)
    assert (outage.seconds, outage.error, outage.failed, outage.sent, outage.flapped) == (1.5, EVERY, 3, 3, 0)


def test_too_few_successes_count_as_flapping() -> None:
    (outage,) = find_outages(_requests("xx..x..."), pace(3))
    assert (outage.seconds, outage.failed, outage.sent, outage.flapped) == (2.5, 3, 5, 2)


def test_required_number_of_successes_ends_outage() -> None:
    assert [outage.seconds for outage in find_outages(_requests("xx..x..."), pace(2))] == [1.0, 0.5]


def test_unfinished_outage_lasts_until_last_request() -> None:
    (outage,) = find_outages(_requests("..xx.."), pace(3))
    assert outage.first_success is None
    assert (outage.seconds, outage.failed, outage.sent, outage.flapped) == (1.5, 2, 4, 2)


def test_unknown_outcome_counts_as_failure() -> None:
    (outage,) = find_outages(_requests("x?..."), pace(3))
    assert (outage.seconds, outage.failed) == (1.0, 2)


@pytest.mark.parametrize(("late", "error"), [(LATE_SECONDS - 0.001, EVERY), (LATE_SECONDS, EVERY + LATE_SECONDS)])
def test_late_requests_widen_error_margin(late: float, error: float) -> None:
    (outage,) = find_outages(_requests(".xx...", late), pace(3))
    assert outage.error == pytest.approx(error)


_RUNS = st.text("..xx?", min_size=1, max_size=60)


@given(_RUNS, st.integers(1, 5))
def test_outages_do_not_overlap_and_cover_every_failure(run: str, needed: int) -> None:
    detected = find_outages(_requests(run), pace(needed))
    assert sum(outage.failed for outage in detected) == sum(symbol != "." for symbol in run)
    assert all(outage.failed + outage.flapped == outage.sent for outage in detected)
    for earlier, later in pairwise(detected):
        assert earlier.first_success is not None
        assert earlier.first_success < later.first_failure


@given(_RUNS, st.integers(1, 5), st.data())
def test_replacing_failure_with_success_never_lengthens_longest_outage(
    run: str, needed: int, data: st.DataObject
) -> None:
    index = data.draw(st.integers(0, len(run) - 1))
    improved = run[:index] + "." + run[index + 1 :]
    before, after = (
        max((outage.seconds for outage in find_outages(_requests(variant), pace(needed))), default=0.0)
        for variant in (run, improved)
    )
    assert after <= before


@given(_RUNS, st.integers(1, 5), st.data())
def test_extra_success_never_lengthens_longest_outage(run: str, needed: int, data: st.DataObject) -> None:
    requests = _requests(run)
    due = data.draw(st.floats(0, requests[-1].due))
    extended = sorted([*requests, SentRequest(due, -1, due, due + USUAL_LATENCY, OK)])
    before, after = (
        max((outage.seconds for outage in find_outages(variant, pace(needed))), default=0.0)
        for variant in (requests, extended)
    )
    assert after <= before


@given(_RUNS, st.integers(1, 5))
def test_requiring_more_successes_never_shortens_longest_outage(run: str, needed: int) -> None:
    lenient, strict = (
        max((outage.seconds for outage in find_outages(_requests(run), pace(number))), default=0.0)
        for number in (needed, needed + 1)
    )
    assert lenient <= strict


def test_requests_skipped_by_slow_session_are_not_an_outage() -> None:
    requests, skipped = _session(".--.--.--.", 1.4)
    assert find_outages(requests, pace(3), skipped) == []


def test_session_timeouts_widen_error_margin() -> None:
    """The target may have recovered while the last request was waiting for its timeout."""
    requests, skipped = _session(".x---x---....", 0.1)
    (outage,) = find_outages(requests, pace(3), skipped)
    assert (outage.first_failure, outage.last_failure, outage.first_success) == (0.5, 2.5, 4.5)
    assert (outage.seconds, outage.error, outage.failed, outage.sent) == (4.0, 4 * EVERY, 2, 2)
    assert outage.observed_seconds == 2.5, "until the request after the last failure was due"


def test_hang_lasts_until_first_response() -> None:
    """Requests sent late in the hang succeed, but only when it ends."""
    hang = 2.9
    sent = [
        SentRequest(
            due, number, due, min(max(due, hang) + USUAL_LATENCY, due + TIMEOUT), OK if due + TIMEOUT > hang else FAILED
        )
        for number, due in enumerate(index * EVERY for index in range(12))
    ]
    (outage,) = find_outages(sent, pace(3))
    assert (outage.first_failure, outage.last_failure) == (0.0, 0.5)
    assert outage.first_success == pytest.approx(hang)
    assert outage.seconds == pytest.approx(hang)


def test_responses_slower_than_window_count_as_failures() -> None:
    """A hang can exceed the window without any request reaching its timeout."""
    sent = [
        SentRequest(due, number, due, max(due, 1.9) + USUAL_LATENCY, OK)
        for number, due in enumerate(index * EVERY for index in range(12))
    ]
    assert find_outages(sent, pace(3)) == []
    (outage,) = find_outages(sent, OutageCriteria(EVERY, 3, USUAL_LATENCY, tolerance=1.0))
    assert outage.seconds == pytest.approx(1.9)
    assert outage.failed == 2


def test_single_slow_response_is_not_an_outage() -> None:
    """A lost packet delays one connection by a second while the others succeed."""
    sent = _requests("............")
    sent[4] = sent[4]._replace(at=sent[4].due + 1.2)
    assert find_outages(sent, OutageCriteria(EVERY, 3, USUAL_LATENCY, tolerance=1.0)) == []


@pytest.mark.parametrize("quick", [2, 5], ids=["every-other", "one-of-five"])
def test_repeated_slow_responses_are_an_outage(quick: int) -> None:
    sent = [
        request if number < 10 or number >= 50 or number % quick == 0 else request._replace(at=request.due + 1.9)
        for number, request in enumerate(_requests("." * 80))
    ]
    (outage,) = find_outages(sent, OutageCriteria(EVERY, 3 if quick > 2 else 5, USUAL_LATENCY, tolerance=1.0))
    assert outage.seconds == pytest.approx(20.0, abs=1.0)


@pytest.mark.parametrize(("hang", "seconds"), [(1.7, 1.7), (2.7, 2.7), (6.6, 6.6)])
def test_session_hang_is_measured_in_full_despite_skipped_requests(hang: float, seconds: float) -> None:
    sent = []
    skipped = []
    busy_until = 0.0
    for number, due in enumerate(index * EVERY for index in range(24)):
        if due < busy_until:
            skipped.append(UnsentRequest(due, number, due))
            continue
        answered = max(due, hang) + USUAL_LATENCY < due + TIMEOUT
        busy_until = max(due, hang) + USUAL_LATENCY if answered else due + TIMEOUT
        sent.append(SentRequest(due, number, due, busy_until, OK if answered else FAILED))
    (outage,) = find_outages(sent, OutageCriteria(EVERY, 3, USUAL_LATENCY, tolerance=1.0), skipped)
    assert outage.observed_seconds == pytest.approx(seconds, abs=EVERY)


def test_outage_lists_most_frequent_errors() -> None:
    errors = ["refused", "timeout", "timeout", "closed", "timeout", "refused"]
    sent = [
        request._replace(error=error)
        for request, error in zip(_requests("xxxxxx..."), [*errors, "", "", ""], strict=True)
    ]
    assert find_outages(sent, pace(3))[0].top_errors == "timeout (3), refused (2)"


def test_skipped_requests_before_outage_widen_error_margin() -> None:
    requests, skipped = _session(".---x...", 0.1)
    (outage,) = find_outages(requests, pace(3), skipped)
    assert (outage.first_failure, outage.seconds, outage.error) == (2.0, 0.5, 4 * EVERY)


@given(st.text(".-x", min_size=1, max_size=60), st.integers(1, 5))
def test_skipped_requests_affect_only_the_error_margin(run: str, needed: int) -> None:
    requests, skipped = _session(run, 0.1)
    plain = find_outages(requests, pace(needed))
    detected = find_outages(requests, pace(needed), skipped)
    assert plain == [
        after.replace(error=before.error, unobserved=0.0) for before, after in zip(plain, detected, strict=True)
    ]
    assert all(before.error <= after.error for before, after in zip(plain, detected, strict=True))
