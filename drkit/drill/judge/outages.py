"""Outage detection and statistics for a series of probe requests. Pure."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from itertools import accumulate
from operator import attrgetter
from typing import TYPE_CHECKING

from drkit.drill.verdict import Outage

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.drill.judge.collected import Question, Unasked

LATE_SECONDS = 0.010
"""How late a request may be sent and still count as on schedule."""
_AROUND, _RARE = 20, 0.1
"""A slow request is an outlier if, among this many requests on either side, at most this share is slow."""
_SAYINGS = 2
"""How many of the most frequent errors are reported for an outage."""
_LONGEST_SAYING = 100


@dataclass
class _Open:
    """An outage that has not ended yet.

    Attributes:
        first_index: the index of the first failed request.
        last_index: the index of the last failed request so far.
        successes: consecutive successes since the last failure.
    """

    begun: int
    failing: int
    failed: int = 1
    right: int = 0


@dataclass(frozen=True)
class Pace:
    """The parameters of outage detection for one series.

    Attributes:
        interval: seconds between requests.
        required_successes: consecutive successes that end an outage, at least 1.
        baseline_latency: seconds that most responses take in the steady state.
        tolerance: additional seconds that a user waits for a response.
    """

    every: float
    needed: int
    usual: float = 0.0
    patience: float = math.inf


def outages(questions: Sequence[Question], pace: Pace, unasked: Sequence[Unasked] = ()) -> list[Outage]:
    """Return the outages of one series. ``requests`` and ``skipped`` must be sorted by due time.

    An outage starts with a failed request and ends with the first of ``required_successes`` consecutive successes. An
    unknown outcome counts as a failure. So does a late response, unless it is an outlier.

    If the target hangs, requests sent late in the outage succeed when it ends. The outage then ends when such a
    response arrives, minus the baseline latency, and not when the request was due.

    Skipped requests are not failures. However, a hanging session is retried only after a timeout, which increases the
    measurement error.
    """
    detected: list[Outage] = []
    current: _Open | None = None
    for index, served in enumerate(_answered(questions, pace)):
        if not served:
            if current is None:
                current = _Open(index, index)
            else:
                current.failing, current.failed, current.right = index, current.failed + 1, 0
        elif current is not None:
            current.right += 1
            if current.right == pace.needed:
                detected.append(_closed(questions, current, index - pace.needed + 1, pace, unasked))
                current = None
    if current is not None:
        detected.append(_closed(questions, current, None, pace, unasked))
    return detected


def _answered(questions: Sequence[Question], pace: Pace) -> list[bool]:
    """Return for each request whether a user would have been served, in time or by retrying.

    A retry counts if a later request succeeded within the tolerance and few neighbors were late. If a page is slow
    every other time, the retry may be slow too.
    """
    deadlines = [request.due + pace.usual + pace.patience for request in questions]
    late = [not request.ok or request.at > end for request, end in zip(questions, deadlines, strict=True)]
    late_counts = [0, *accumulate(late)]
    served, soonest = [], math.inf
    for index in reversed(range(len(questions))):
        first, last = max(0, index - _AROUND), min(len(questions), index + _AROUND + 1)
        rare = late_counts[last] - late_counts[first] <= max(1, _RARE * (last - first))
        served.append(not late[index] or (questions[index].ok and rare and soonest <= deadlines[index]))
        if questions[index].ok:
            soonest = min(soonest, questions[index].at)
    return served[::-1]


def _closed(
    questions: Sequence[Question], outage: _Open, success: int | None, pace: Pace, unasked: Sequence[Unasked]
) -> Outage:
    first, last = questions[outage.begun], questions[outage.failing]
    until = questions[-1] if success is None else questions[success]
    successes = questions[success : success + pace.needed] if success is not None else ()
    ended = min((max(request.due, request.at - pace.usual) for request in successes), default=until.due)
    gap_at_start, gap_at_end = _not_asked_before(first, unasked), _not_asked_before(until, unasked)
    if last.ok or until.at - until.due > pace.usual + pace.every:
        gap_at_end = 0  # a delayed response marks the exact end
    sent = (len(questions) if success is None else success) - outage.begun
    # The true start lies between the previous success and the first failure. The same applies to the end.
    edges = (*questions[max(0, outage.begun - 1) : outage.begun + 1], last, until)
    late = round(max(request.late for request in edges), 6)
    return Outage(
        first_failure=first.due,
        last_failure=last.due,
        first_success=None if success is None else ended,
        seconds=round(ended - first.due, 6),
        error=round(pace.every * (1 + max(gap_at_start, gap_at_end)) + (late if late >= LATE_SECONDS else 0.0), 6),
        failed=outage.failed,
        sent=sent,
        flapped=sent - outage.failed,
        said=_said(questions[outage.begun : outage.failing + 1]),
        hidden=round(gap_at_end * pace.every, 6),
    )


def _said(questions: Sequence[Question]) -> str:
    """Return the most frequent errors: ``timeout (48), refused (3)``."""
    counts = Counter(request.said[:_LONGEST_SAYING] for request in questions if request.said)
    ordered = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    return ", ".join(f"{error} ({times})" for error, times in ordered[:_SAYINGS])


def _not_asked_before(question: Question, unasked: Sequence[Unasked]) -> int:
    """Count the consecutive skipped requests immediately before ``request``."""
    count = 0
    for previous in reversed(unasked[: bisect_left(unasked, question.due, key=_due)]):
        if previous.number != question.number - count - 1:
            break
        count += 1
    return count


_due = attrgetter("due")
