"""Checks that a run can be judged: its record, steady state, faults, prober and tunnels.

These checks are about the measurement, not about the cluster's answer to the fault. A flaw that could change the
outcome makes the run invalid. A smaller one only adds a note.

The *steady state* is the period before the first fault in which no request may fail. A *window* limits the sum of a
probe's outages. Points in time are seconds since the start of the record.

The *prober* is the process that sends each request when it is *due*, through an SSH *tunnel* if only nodes can reach
the target. A *series* is a probe's requests over new connections, or those over its *session*, one long-lived
connection. A request is *skipped* if the session still waits for an earlier response.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from drkit.availability.drill.judge.entries import GroupedEntries, SentRequest, UnsentRequest
from drkit.availability.drill.judge.event_times import FaultHistory, with_reason
from drkit.availability.drill.judge.outages import LATE_SECONDS, ExpectedSeries, percentile
from drkit.availability.drill.record import BEFORE, DONE, ProberUsage, SteadyStateCheck
from drkit.availability.drill.resolved_scenario import CONTROL, VIA_AFFECTED, Drill, series_name
from drkit.availability.drill.verdict import Outage, ProbeSeries, format_count, format_seconds, invalid, note
from drkit.common.findings import Finding
from drkit.common.text_format import first_lines

_MAX_LISTED_PROBLEMS = 3
_CPU_BUDGET_CORES = 0.5
_SUSPEND_THRESHOLD_SECONDS = 0.1
"""Smaller differences come from reading two clocks one after the other."""
_STOPPING_SECONDS = 1.0
"""How long a prober may take to stop all its probes."""


def validate_run(drill: Drill, grouped: GroupedEntries, faults: FaultHistory) -> Iterator[Finding]:
    """Yield findings about the validity of the run as a whole."""
    end = grouped.end
    if end is None:
        yield invalid("the record was truncated: it has no end entry")
    elif end.outcome != DONE:
        yield invalid(with_reason(f"the drill was {end.outcome}", end.message))

    steady = _last_check_before_fault(grouped.steady, faults)
    yield from _validate_injection(steady, faults)
    if not drill.injections:
        yield invalid("the drill has no fault")

    if grouped.usage:
        total_usage = grouped.usage[-1]  # the entries are cumulative
        yield from _check_prober_usage(total_usage)


def _last_check_before_fault(checks: Sequence[SteadyStateCheck], faults: FaultHistory) -> SteadyStateCheck | None:
    fault_sent = faults.first_sent
    for check in reversed(checks):
        precedes_fault = fault_sent is None or check.at <= fault_sent
        if check.when == BEFORE and precedes_fault:
            return check

    return None


def _validate_injection(steady: SteadyStateCheck | None, faults: FaultHistory) -> Iterator[Finding]:
    """Check that the faults hit a healthy cluster, took effect, and lasted until their revert."""
    # A failed steady state comes first, because it is the cause of what follows.
    if steady is not None and not steady.healthy:
        reason = "; ".join(first_lines(steady.problems, _MAX_LISTED_PROBLEMS))
        if faults.first_sent is None:
            yield invalid(with_reason("the cluster was unhealthy before the drill, so no fault was injected", reason))
            return
        yield invalid(with_reason("the steady state did not hold before the fault", reason))

    for message in faults.unconfirmed:
        yield invalid(message)

    for name in faults.ended_early:
        yield invalid(
            f"{name} ended at an unknown time before its revert: the machine restarted, the kernel"
            " ended it, the revert timer fired, or it was reverted manually"
        )


def _check_prober_usage(usage: ProberUsage) -> Iterator[Finding]:
    cores = usage.cpu_seconds / usage.wall_seconds if usage.wall_seconds > 0 else 0.0
    if cores > _CPU_BUDGET_CORES:
        yield note(f"the prober used {cores:.2f} of a core, above its budget of half a core")

    if usage.suspended_seconds > _SUSPEND_THRESHOLD_SECONDS:
        suspended = format_seconds(usage.suspended_seconds)
        yield invalid(f"this machine was suspended for {suspended}: nothing was measured in that time")


@dataclass(frozen=True)
class RunTimes:
    """The reference times against which all series are validated.

    Attributes:
        steady_since: the start of the steady state, in which no request may fail. It is minus infinity if the record
            has no health check before the fault.
        fault_sent: when the first fault was sent; None if none was.
        reverted: when the last fault was reverted; None if none was.
        stopped: when the last request of any series was due.
        ended: the end of the record.
    """

    steady_since: float
    fault_sent: float | None
    reverted: float | None
    stopped: float
    ended: float


def find_run_times(drill: Drill, grouped: GroupedEntries, faults: FaultHistory, ended: float) -> RunTimes:
    """Return the run's reference times. Failures before the steady state count as warm-up."""
    steady = _last_check_before_fault(grouped.steady, faults)
    steady_since = -math.inf if steady is None else steady.at - drill.steady_seconds

    return RunTimes(
        steady_since=steady_since,
        fault_sent=faults.first_sent,
        reverted=faults.last_reverted,
        stopped=_last_due(grouped),
        ended=ended,
    )


def _last_due(grouped: GroupedEntries) -> float:
    series: list[Sequence[SentRequest | UnsentRequest]] = [*grouped.requests.values(), *grouped.skipped.values()]
    return max((requests[-1].due for requests in series), default=0.0)


def validate_series(
    spec: ExpectedSeries,
    requests: Sequence[SentRequest],
    skipped: Sequence[UnsentRequest],
    times: RunTimes,
) -> Iterator[Finding]:
    """Yield findings about the validity of a series. ``requests`` and ``skipped`` are sorted by due time."""
    if not requests:
        yield invalid(f"{spec.name} sent no requests")
        return

    recorded: list[SentRequest | UnsentRequest] = [*requests, *skipped]
    yield from _check_gaps(spec, recorded, times)
    yield from _check_early_stop(spec, recorded, times)

    if spec.probe.kind == CONTROL:
        yield from _check_control_probe(spec, requests)
    elif spec.is_judged:
        yield from _check_steady_state(spec, requests, times)
        yield from _check_resolution(spec)

    yield from _note_skipped(spec, requests, skipped)
    yield from _check_tunnel_failures(spec, requests, times.steady_since)


def _check_gaps(
    spec: ExpectedSeries, recorded: Sequence[SentRequest | UnsentRequest], times: RunTimes
) -> Iterator[Finding]:
    """Detect requests that are missing from the record, by the gaps in their numbers."""
    missing = 0
    first_missing: int | None = None

    by_number = sorted(recorded, key=lambda request: request.number)
    for earlier, later in pairwise(by_number):
        gap = later.number - earlier.number - 1
        if gap <= 0:
            continue

        # Requests still in flight at the end of the record are not missing.
        must_have_finished = int((times.ended - spec.probe.timeout - earlier.due) / spec.probe.every)
        if must_have_finished > 0:
            missing += min(gap, must_have_finished)
            if first_missing is None:
                first_missing = earlier.number + 1

    if missing:
        yield invalid(
            f"the prober starved: {format_count(missing, 'request')} of {spec.name} never sent,"
            f" starting at number {first_missing}"
        )


def _check_early_stop(
    spec: ExpectedSeries, recorded: Sequence[SentRequest | UnsentRequest], times: RunTimes
) -> Iterator[Finding]:
    last_due = max(request.due for request in recorded)
    slack = spec.probe.every + spec.probe.timeout

    if times.reverted is not None and last_due < times.reverted - slack:
        yield invalid(
            f"{spec.name} stopped {format_seconds(times.reverted - last_due)} before the fault was reverted:"
            " later outages would have been missed"
        )
    elif last_due < times.stopped - slack - _STOPPING_SECONDS:
        yield invalid(f"{spec.name} stopped {format_seconds(times.stopped - last_due)} before the other probes")


def _check_control_probe(spec: ExpectedSeries, requests: Sequence[SentRequest]) -> Iterator[Finding]:
    """Check this machine. The control probe's requests never leave it, so the cluster cannot make them fail."""
    errors = [request.error for request in requests if not request.ok]
    if errors:
        detail = f"{len(errors)} of {len(requests)} times"
        if first_error := errors[0]:
            detail += f" ({first_error})"
        yield invalid(f"the control probe failed {detail}: the problem is on this machine")

    latencies = sorted(request.latency for request in requests if request.ok)
    latency_p99 = percentile(latencies, 0.99)
    if latency_p99 >= spec.probe.every:
        yield note(
            f"this machine was busy: the control probe took {format_seconds(latency_p99)} (99th percentile),"
            " longer than its interval; if the cluster runs on this machine too,"
            " the load may have caused the outages"
        )


def _check_steady_state(spec: ExpectedSeries, requests: Sequence[SentRequest], times: RunTimes) -> Iterator[Finding]:
    if times.fault_sent is None:
        return

    before_fault = [request for request in requests if request.at <= times.fault_sent]
    if not before_fault:
        yield invalid(f"{spec.name} finished no request before the fault: its steady state is unknown")
        return

    failed = [request for request in before_fault if not request.ok]
    violations = [request for request in failed if request.due >= times.steady_since]
    if violations:
        seconds_before_fault = times.fault_sent - violations[-1].due
        yield invalid(
            f"the steady state did not hold: {spec.name} failed {format_count(len(violations), 'time')}"
            f" before the fault, last {format_seconds(seconds_before_fault)} before it"
        )
    elif failed:
        yield note(f"{spec.name} failed {format_count(len(failed), 'time')} before its steady state had started")


def _check_resolution(spec: ExpectedSeries) -> Iterator[Finding]:
    window = spec.probe.window
    interval = spec.probe.every

    # A window of 0 means that no request may fail, which any interval can show.
    if window and window < interval:
        yield invalid(
            f"{spec.name}: a window of {format_seconds(window)} cannot be measured"
            f" with a probe interval of {format_seconds(interval)}"
        )


def _note_skipped(
    spec: ExpectedSeries, requests: Sequence[SentRequest], skipped: Sequence[UnsentRequest]
) -> Iterator[Finding]:
    """Note skipped requests, because little is known about the target during that time."""
    if not skipped:
        return

    gaps = []
    for earlier, later in pairwise(requests):
        skipped_in_between = later.number - earlier.number > 1
        if earlier.ok and skipped_in_between:
            gaps.append(later.due - earlier.due)

    message = f"{spec.name}: {format_count(len(skipped), 'request')} skipped: session busy"
    if gaps:
        message += f"; requests were up to {format_seconds(max(gaps))} apart: a shorter outage could have been missed"
    yield note(message)


def check_lateness(all_series: Sequence[ProbeSeries], grouped: GroupedEntries) -> Iterator[Finding]:
    """Yield findings about requests that were sent late. They make the run invalid only if the outcome is in doubt."""
    all_delays = [_SendDelays.of(series, grouped) for series in all_series]

    # One window that is exceeded beyond doubt decides the outcome, however late the other series were.
    is_decided = any(delays.certainly_exceeded for delays in all_delays)

    for delays in all_delays:
        series = delays.series
        name = series_name(series.probe, session=series.session)
        message = f"the prober was late: requests of {name} were sent up to {format_seconds(delays.worst)} late"

        if delays.possibly_exceeded and not is_decided:
            yield invalid(f"{message}, enough to change the verdict")
        elif delays.worst > series.every:
            yield note(f"{message}: a shorter outage could have been missed")


class _Excess(NamedTuple):
    """By how much an outage exceeded its window: ``seconds`` ± ``error``.

    Attributes:
        seconds: negative if the outage was shorter than the window.
        error: how far late requests may have moved the outage's start and end.
    """

    seconds: float
    error: float


@dataclass(frozen=True)
class _SendDelays:
    """The requests of a series that were not sent on schedule, and what they mean for its window."""

    series: ProbeSeries
    late_requests: Sequence[SentRequest | UnsentRequest]

    @classmethod
    def of(cls, series: ProbeSeries, grouped: GroupedEntries) -> _SendDelays:
        key = (series.probe, series.session)
        requests: list[SentRequest | UnsentRequest] = [*grouped.requests.get(key, ()), *grouped.skipped.get(key, ())]
        return cls(series, [request for request in requests if request.lateness >= LATE_SECONDS])

    @property
    def worst(self) -> float:
        """The longest delay in seconds."""
        return max((request.lateness for request in self.late_requests), default=0.0)

    @property
    def certainly_exceeded(self) -> bool:
        return any(excess.seconds > excess.error for excess in self._excesses())

    @property
    def possibly_exceeded(self) -> bool:
        window = self.series.window
        could_hide_outage = window is not None and self.worst > max(window, self.series.every)
        return could_hide_outage or any(excess.seconds > -excess.error for excess in self._excesses())

    def _excesses(self) -> Iterator[_Excess]:
        window = self.series.window
        if window is None:
            return

        outages = self.series.outages
        edges = [edge for outage in outages for edge in (outage.first_failure, outage.first_failure + outage.seconds)]
        if downtime := self.series.downtime:
            yield _Excess(seconds=downtime.observed_seconds - window, error=sum(map(self._delay_at, edges)))

    def _delay_at(self, edge: float) -> float:
        """Return the longest delay of a request that was waiting to be sent within two intervals of time ``edge``."""
        margin = 2 * self.series.every

        longest = 0.0
        for request in self.late_requests:
            if -margin <= edge - request.due <= request.lateness + margin:
                longest = max(longest, request.lateness)

        return longest


def without_tunnel_failures(spec: ExpectedSeries, requests: Sequence[SentRequest]) -> Sequence[SentRequest]:
    """Return the requests that did not fail in drkit's own SSH tunnel to the target.

    If the probe deliberately passes through the faulted node, the tunnel is part of the measurement and all requests
    count.
    """
    if spec.probe.options.via == VIA_AFFECTED:
        return requests
    return [request for request in requests if not request.tunnel_failed]


def _count_tunnel_failures(spec: ExpectedSeries, requests: Sequence[SentRequest]) -> int:
    return len(requests) - len(without_tunnel_failures(spec, requests))


def _check_tunnel_failures(spec: ExpectedSeries, requests: Sequence[SentRequest], since: float) -> Iterator[Finding]:
    """Yield a finding if tunnel failures left the target unobserved. Those before ``since`` give only a note."""
    failures = _count_tunnel_failures(spec, requests)
    if not failures:
        return

    downtime = _longest_tunnel_downtime([request for request in requests if request.due >= since])
    could_hide_outage = downtime > max(spec.probe.window or 0.0, spec.probe.every)

    message = f"{format_count(failures, 'request')} of {spec.name} failed in the tunnel"
    if spec.is_judged and could_hide_outage:
        yield invalid(f"{message}: the target was unobserved for {format_seconds(downtime)}, longer than its window")
    else:
        yield note(f"{message} because its node was unreachable: this does not count as an outage")


def check_adjacent_tunnel_failures(
    spec: ExpectedSeries, requests: Sequence[SentRequest], outages: Sequence[Outage]
) -> Iterator[Finding]:
    """Yield a finding if tunnel failures beside the outages make their sum impossible to judge.

    ``requests`` must include the tunnel failures and be sorted by due time.
    """
    window = spec.probe.window
    if not window or not spec.is_judged or not _count_tunnel_failures(spec, requests):
        return

    shortest = 0.0
    longest = 0.0
    for outage in outages:
        # If the tunnel was down before the first failure, the outage may have started earlier.
        longest += outage.seconds + _tunnel_downtime_before(requests, outage.first_failure)

        # If it was down before the end, the outage may have ended one interval after its last failure.
        shortest += outage.observed_seconds
        end = requests[-1].due if outage.first_success is None else outage.first_success
        if _tunnel_downtime_before(requests, end):
            shortest -= max(0.0, end - outage.last_failure - spec.probe.every)

    if shortest <= window < longest:
        yield invalid(
            f"{spec.name} was down for {format_seconds(max(0.0, shortest))} to {format_seconds(longest)},"
            f" and its window is {format_seconds(window)}: the tunnel failed just before or after the outage"
        )


def _tunnel_downtime_before(requests: Sequence[SentRequest], due: float) -> float:
    """Return for how many seconds the tunnel had been failing at time ``due``."""
    position = bisect_left(requests, due, key=attrgetter("due"))

    down_since = due
    for request in reversed(requests[:position]):
        if not request.tunnel_failed:
            break
        down_since = request.due

    return due - down_since


def _longest_tunnel_downtime(requests: Sequence[SentRequest]) -> float:
    longest = 0.0
    down_since: float | None = None

    for request in requests:
        if down_since is not None:
            longest = max(longest, request.due - down_since)

        if not request.tunnel_failed:
            down_since = None
        elif down_since is None:
            down_since = request.due

    return longest
