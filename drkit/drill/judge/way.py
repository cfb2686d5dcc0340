"""What failed for drkit's own way to a target: it says nothing of the target, and may hide what became of it. Pure."""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import TYPE_CHECKING

from drkit.drill.judge.finding import count, invalid, length, note
from drkit.drill.values import HIT

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.drill.judge.collected import Question
    from drkit.drill.judge.finding import Finding
    from drkit.drill.judge.series import Wanted
    from drkit.drill.verdict import Outage


def reached(which: Wanted, questions: Sequence[Question]) -> Sequence[Question]:
    """Return the requests that did not fail in drkit's own tunnel.

    If the probe deliberately passes through the faulted node, the tunnel is part of the measurement and all requests
    count.
    """
    via_faulted_node = which.probe.options.get("via") == HIT
    return questions if via_faulted_node else [request for request in questions if not request.astray]


def lost_on_the_way(which: Wanted, questions: Sequence[Question], since: float) -> Iterator[Finding]:
    """Yield a finding if tunnel failures left the target unobserved."""
    delivered = reached(which, questions)
    if len(delivered) == len(questions):
        return
    downtime = _dark([request for request in questions if request.due >= since])
    message = f"{count(len(questions) - len(delivered), 'request')} of {which.name} failed in the tunnel"
    if which.judged and downtime > max(which.probe.window or 0.0, which.probe.every):
        yield invalid(f"{message}: the target was unobserved for {length(downtime)}, longer than its window")
    else:
        yield note(f"{message} because its node was unreachable: this does not count as an outage")


def beside_it(which: Wanted, questions: Sequence[Question], found: Sequence[Outage]) -> Iterator[Finding]:
    """Yield a finding for each outage that an adjacent tunnel failure makes impossible to judge.

    ``requests`` must include the tunnel failures and be sorted by due time.
    """
    window = which.probe.window
    if not window or not which.judged or len(reached(which, questions)) == len(questions):
        return
    for outage in found:
        end = questions[-1].due if outage.first_success is None else outage.first_success
        before = _lost_until(questions, outage.first_failure)
        after = max(0.0, end - outage.last_failure - which.probe.every) if _lost_until(questions, end) else 0.0
        shortest, longest = outage.shown - after, outage.seconds + before
        if shortest <= window < longest:
            yield invalid(
                f"{which.name} was down for {length(max(0.0, shortest))} to {length(longest)},"
                f" and its window is {length(window)}: the tunnel failed just before or after the outage"
            )


def _lost_until(questions: Sequence[Question], due: float) -> float:
    """Return for how many seconds the tunnel had been failing at time ``due``."""
    since = due
    for request in reversed(questions[: bisect_left(questions, due, key=attrgetter("due"))]):
        if not request.astray:
            break
        since = request.due
    return due - since


def _dark(questions: Sequence[Question]) -> float:
    longest, start = 0.0, None
    for request in questions:
        if start is not None:
            longest = max(longest, request.due - start)
        start = (request.due if start is None else start) if request.astray else None
    return longest
