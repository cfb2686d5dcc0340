"""Checks that a run can be judged: its record, steady state, faults, prober and tunnels. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from drkit.drill.judge.collected import Question
from drkit.drill.judge.finding import count, invalid, length, note
from drkit.drill.judge.outages import LATE_SECONDS
from drkit.drill.judge.series import percentile
from drkit.drill.judge.way import lost_on_the_way
from drkit.drill.record import BEFORE, DONE
from drkit.drill.values import CONTROL

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.drill.judge.collected import Collected, Unasked
    from drkit.drill.judge.faults import Faults
    from drkit.drill.judge.finding import Finding
    from drkit.drill.judge.series import Wanted
    from drkit.drill.record import Steady
    from drkit.drill.values import Drill

_HALF_A_CORE = 0.5
_EARLY_SECONDS = 0.001
"""How early a request may appear to be sent, due to clock resolution."""
_ASLEEP_SECONDS = 0.1
"""Smaller differences come from reading two clocks one after the other."""
_STOPPING_SECONDS = 1.0
"""How long a prober may take to stop all its probes."""


def of_run(drill: Drill, collected: Collected, faults: Faults) -> Iterator[Finding]:
    """Yield findings about the validity of the run as a whole."""
    end = collected.end
    if end is None:
        yield invalid("the record was truncated: it has no end entry")
    elif end.how != DONE:
        yield invalid(f"the drill was {end.how}{f': {end.said}' if end.said else ''}")
    elif _newest(collected) > end.at:
        yield invalid(f"requests continue {length(_newest(collected) - end.at)} after the end: the record is damaged")
    yield from _of_faults(faults)
    if not drill.injections:
        yield invalid("the drill has no fault")
    steady = _before(collected.steady, faults)
    if steady is not None and not steady.holds:
        yield invalid(f"the steady state did not hold before the fault{f': {steady.said}' if steady.said else ''}")
    if collected.used:
        usage = collected.used[-1]
        share = usage.cpu_seconds / usage.wall_seconds if usage.wall_seconds > 0 else 0.0
        if share > _HALF_A_CORE:
            yield note(f"the prober used {share:.2f} of a core, above its budget of half a core")
        if usage.asleep > _ASLEEP_SECONDS:
            yield invalid(f"this machine was suspended for {length(usage.asleep)}: nothing was measured in that time")


def _of_faults(faults: Faults) -> Iterator[Finding]:
    yield from (invalid(message) for message in faults.unconfirmed)
    for name in faults.vanished:
        yield invalid(
            f"{name} ended at an unknown time before its revert: the machine restarted, the kernel"
            " ended it, the revert timer fired, or it was reverted manually"
        )
    for fault in faults.seen:
        if fault.sent is not None and fault.undone is not None and fault.undone < fault.sent:
            yield invalid(f"{fault.fault} of {fault.target} was reverted before it was sent: the record is damaged")


@dataclass(frozen=True)
class Shown:
    """The reference times against which all series are validated.

    Attributes:
        steady_since: the start of the steady state, in which no request may fail.
        fault_sent: when the first fault was sent.
        reverted: when the last fault was reverted.
        stopped: when the last request of any series was due.
        ended: the end of the record.
    """

    steady_since: float
    sent: float | None
    undone: float | None
    stopped: float
    ended: float


def shown(drill: Drill, collected: Collected, faults: Faults, ended: float) -> Shown:
    """Return the run's reference times. Failures before the steady state count as warm-up."""
    steady = _before(collected.steady, faults)
    since = float("-inf") if steady is None else steady.at - drill.steady_seconds
    return Shown(since, faults.first, faults.undone, _newest(collected), ended)


def _newest(collected: Collected) -> float:
    return max((packed.newest for packed in collected.questions.values()), default=0.0)


def of_series(
    which: Wanted, questions: Sequence[Question], unasked: Sequence[Unasked], why: str, against: Shown
) -> Iterator[Finding]:
    """Yield findings about the validity of a series. ``requests`` and ``skipped`` are sorted by due time."""
    if not questions:
        yield invalid(f"{which.name} sent no requests")
        return
    yield from _gaps(which, questions, unasked, against)
    yield from _clock(which, questions, unasked)
    if which.probe.kind == CONTROL:
        failed = sum(not request.ok for request in questions)
        if failed:
            detail = f"{failed} of {len(questions)} times{f' ({why})' if why else ''}"
            yield invalid(f"the control probe failed {detail}: the problem is on this machine")
        latency = percentile(sorted(request.at - request.due for request in questions if request.ok), 0.99)
        if latency >= which.probe.every:
            yield note(
                f"this machine was busy: the control probe took {length(latency)} (99th percentile),"
                " longer than its interval; if the cluster runs on this machine too,"
                " the load may have caused the outages"
            )
    elif which.judged:
        yield from _before_the_fault(which, questions, against)
        yield from _resolution(which)
    if which.judged or which.probe.kind == CONTROL:
        yield from _lateness(which, [*questions, *unasked])
    yield from _busy(which, questions, unasked)
    yield from lost_on_the_way(which, questions, against.steady_since)


def _before(steady: Sequence[Steady], faults: Faults) -> Steady | None:
    sent = faults.first
    return next(
        (check for check in reversed(steady) if check.when == BEFORE and (sent is None or check.at <= sent)),
        None,
    )


def _before_the_fault(which: Wanted, questions: Sequence[Question], against: Shown) -> Iterator[Finding]:
    if against.sent is None:
        return
    before = [request for request in questions if request.at <= against.sent]
    if not before:
        yield invalid(f"{which.name} finished no request before the fault: its steady state is unknown")
    failed = [request for request in before if not request.ok]
    violations = [request for request in failed if request.due >= against.steady_since]
    if violations:
        yield invalid(
            f"the steady state did not hold: {which.name} failed {count(len(violations), 'time')}"
            f" before the fault, last {length(against.sent - violations[-1].due)} before it"
        )
    elif failed:
        yield note(f"{which.name} failed {count(len(failed), 'time')} before its steady state had begun")


def _resolution(which: Wanted) -> Iterator[Finding]:
    window, interval = which.probe.window, which.probe.every
    if window and window < interval:
        yield invalid(
            f"{which.name}: a window of {length(window)} cannot be measured"
            f" with a probe interval of {length(interval)}"
        )


def _lateness(which: Wanted, questions: Sequence[Question | Unasked]) -> Iterator[Finding]:
    late = sorted(request.late for request in questions)
    p99, worst = percentile(late, 0.99), late[-1]
    if p99 >= LATE_SECONDS:
        yield invalid(
            f"the prober was late: 1 % of the requests of {which.name} were sent {1000 * p99:.1f} ms late or more,"
            f" the limit is {1000 * LATE_SECONDS:.0f} ms"
        )
    elif worst > max(which.probe.window or 0.0, which.probe.every) and which.judged:
        # An outage of the same length would have gone unnoticed.
        yield invalid(f"the prober starved: a request of {which.name} was {length(worst)} late, more than its window")
    elif worst > which.probe.every:
        yield note(f"a request of {which.name} was {length(worst)} late: a shorter outage could have been missed")


def _clock(which: Wanted, questions: Sequence[Question], unasked: Sequence[Unasked]) -> Iterator[Finding]:
    """Detect impossible times: a response before its request, or a due time that is off schedule."""
    first, interval = questions[0], which.probe.every
    scheduled: list[Question | Unasked] = [*questions, *unasked]
    impossible = [
        request.number
        for request in scheduled
        if request.late < -_EARLY_SECONDS
        or abs(request.due - first.due - (request.number - first.number) * interval) > _EARLY_SECONDS
        or (isinstance(request, Question) and request.at < request.sent)
    ]
    if impossible:
        yield invalid(
            f"{count(len(impossible), 'request')} of {which.name} have impossible times,"
            f" starting at number {impossible[0]}: the record is damaged"
        )


def _busy(which: Wanted, questions: Sequence[Question], unasked: Sequence[Unasked]) -> Iterator[Finding]:
    """Note skipped requests, because little is known about the target during that time."""
    if not unasked:
        return
    message = f"{which.name}: {count(len(unasked), 'request')} skipped: session busy"
    gaps = [later.due - earlier.due for earlier, later in pairwise(questions) if earlier.ok and later.number - earlier.number > 1]
    if gaps:
        message += f"; requests were up to {length(max(gaps))} apart: a shorter outage could have been missed"
    yield note(message)


def _gaps(
    which: Wanted, questions: Sequence[Question], unasked: Sequence[Unasked], against: Shown
) -> Iterator[Finding]:
    """Detect requests that are missing from the record or recorded twice."""
    missing, first_missing, duplicates = 0, 0, 0
    interval, timeout = which.probe.every, which.probe.timeout
    scheduled: list[Question | Unasked] = [*questions, *unasked]
    ordered = sorted(scheduled, key=lambda request: request.number)
    for earlier, later in pairwise(ordered):
        absent = later.number - earlier.number - 1
        if absent < 0:
            duplicates += 1
        elif absent:
            # Requests still in flight at the end of the record are not missing.
            finished = int((against.ended - timeout - earlier.due) / interval)
            dropped = max(0, min(absent, finished))
            if dropped and not missing:
                first_missing = earlier.number + 1
            missing += dropped
    if missing:
        yield invalid(
            f"the prober starved: {count(missing, 'request')} of {which.name} never sent,"
            f" starting at number {first_missing}"
        )
    if duplicates:
        yield invalid(f"{count(duplicates, 'request')} of {which.name} recorded twice: the record is damaged")
    newest = max(request.due for request in scheduled)
    slack = interval + timeout
    if against.undone is not None and newest < against.undone - slack:
        yield invalid(
            f"{which.name} stopped {length(against.undone - newest)} before the fault was reverted:"
            " later outages would have been missed"
        )
    elif newest < against.stopped - slack - _STOPPING_SECONDS:
        yield invalid(f"{which.name} stopped {length(against.stopped - newest)} before the other probes")
