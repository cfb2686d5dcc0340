"""Checks that a run can be judged: its record, steady state, faults, prober and tunnels."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter

from drkit.common.findings import Finding
from drkit.common.text_format import first_lines
from drkit.drill.judge.entries import GroupedEntries, SentRequest, UnsentRequest
from drkit.drill.judge.event_times import FaultHistory
from drkit.drill.judge.outages import LATE_SECONDS, ExpectedSeries, percentile
from drkit.drill.record import BEFORE, DONE, SteadyStateCheck
from drkit.drill.resolved_scenario import CONTROL, VIA_AFFECTED, Drill, series_name
from drkit.drill.verdict import Outage, ProbeSeries, format_count, format_seconds, invalid, note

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
        yield invalid(f"the drill was {end.outcome}{f': {end.message}' if end.message else ''}")
    yield from _validate_injection(_last_steady_check(grouped.steady, faults), faults)
    if not drill.injections:
        yield invalid("the drill has no fault")
    if grouped.usage:
        usage = grouped.usage[-1]
        share = usage.cpu_seconds / usage.wall_seconds if usage.wall_seconds > 0 else 0.0
        if share > _CPU_BUDGET_CORES:
            yield note(f"the prober used {share:.2f} of a core, above its budget of half a core")
        if usage.suspended_seconds > _SUSPEND_THRESHOLD_SECONDS:
            yield invalid(
                f"this machine was suspended for {format_seconds(usage.suspended_seconds)}:"
                " nothing was measured in that time"
            )


def _validate_injection(steady: SteadyStateCheck | None, faults: FaultHistory) -> Iterator[Finding]:
    """Yield a failed steady state first, because it is the cause of what follows."""
    if steady is not None and not steady.healthy:
        problems = "; ".join(first_lines(steady.message.split("; "), _MAX_LISTED_PROBLEMS))
        detail = f": {problems}" if problems else ""
        if faults.first_sent is None:
            yield invalid(f"the cluster was unhealthy before the drill, so no fault was injected{detail}")
            return
        yield invalid(f"the steady state did not hold before the fault{detail}")
    yield from _validate_faults(faults)


def _validate_faults(faults: FaultHistory) -> Iterator[Finding]:
    yield from (invalid(message) for message in faults.unconfirmed)
    for name in faults.ended_early:
        yield invalid(
            f"{name} ended at an unknown time before its revert: the machine restarted, the kernel"
            " ended it, the revert timer fired, or it was reverted manually"
        )


@dataclass(frozen=True)
class RunTimes:
    """The reference times against which all series are validated.

    Attributes:
        steady_since: the start of the steady state, in which no request may fail.
        fault_sent: when the first fault was sent.
        reverted: when the last fault was reverted.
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
    steady = _last_steady_check(grouped.steady, faults)
    since = float("-inf") if steady is None else steady.at - drill.steady_seconds
    return RunTimes(since, faults.first_sent, faults.last_reverted, _last_due(grouped), ended)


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
    yield from _check_gaps(spec, requests, skipped, times)
    if spec.probe.kind == CONTROL:
        if errors := [request.error for request in requests if not request.ok]:
            detail = f"{len(errors)} of {len(requests)} times{f' ({errors[0]})' if errors[0] else ''}"
            yield invalid(f"the control probe failed {detail}: the problem is on this machine")
        latency = percentile(sorted(request.at - request.due for request in requests if request.ok), 0.99)
        if latency >= spec.probe.every:
            yield note(
                f"this machine was busy: the control probe took {format_seconds(latency)} (99th percentile),"
                " longer than its interval; if the cluster runs on this machine too,"
                " the load may have caused the outages"
            )
    elif spec.is_judged:
        yield from _check_steady_state(spec, requests, times)
        yield from _check_resolution(spec)
    yield from _note_skipped(spec, requests, skipped)
    yield from check_tunnel_failures(spec, requests, times.steady_since)


def _last_steady_check(steady: Sequence[SteadyStateCheck], faults: FaultHistory) -> SteadyStateCheck | None:
    sent = faults.first_sent
    return next(
        (check for check in reversed(steady) if check.when == BEFORE and (sent is None or check.at <= sent)),
        None,
    )


def _check_steady_state(spec: ExpectedSeries, requests: Sequence[SentRequest], times: RunTimes) -> Iterator[Finding]:
    if times.fault_sent is None:
        return
    before = [request for request in requests if request.at <= times.fault_sent]
    if not before:
        yield invalid(f"{spec.name} finished no request before the fault: its steady state is unknown")
    failed = [request for request in before if not request.ok]
    violations = [request for request in failed if request.due >= times.steady_since]
    if violations:
        yield invalid(
            f"the steady state did not hold: {spec.name} failed {format_count(len(violations), 'time')}"
            f" before the fault, last {format_seconds(times.fault_sent - violations[-1].due)} before it"
        )
    elif failed:
        yield note(f"{spec.name} failed {format_count(len(failed), 'time')} before its steady state had started")


def _check_resolution(spec: ExpectedSeries) -> Iterator[Finding]:
    window = spec.probe.window
    interval = spec.probe.every
    if window and window < interval:
        yield invalid(
            f"{spec.name}: a window of {format_seconds(window)} cannot be measured"
            f" with a probe interval of {format_seconds(interval)}"
        )


def check_lateness(results: Sequence[ProbeSeries], grouped: GroupedEntries) -> Iterator[Finding]:
    """Yield a finding for each series with late requests. It voids the run only if it could change the outcome."""
    delays = [_SendDelays.of(series, grouped) for series in results]
    is_decided = any(delay.certainly_exceeded for delay in delays)
    for delay in delays:
        series = delay.series
        name = series_name(series.probe, session=series.session)
        message = f"the prober was late: requests of {name} were sent up to {format_seconds(delay.worst)} late"
        if delay.possibly_exceeded and not is_decided:
            yield invalid(f"{message}, enough to change the verdict")
        elif delay.worst > series.every:
            yield note(f"{message}: a shorter outage could have been missed")


@dataclass(frozen=True)
class _SendDelays:
    """The requests of a series that were not sent on schedule."""

    series: ProbeSeries
    late: Sequence[SentRequest | UnsentRequest]

    @classmethod
    def of(cls, series: ProbeSeries, grouped: GroupedEntries) -> _SendDelays:
        key = series.probe, series.session
        requests: list[SentRequest | UnsentRequest] = [*grouped.requests.get(key, ()), *grouped.skipped.get(key, ())]
        return cls(series, [request for request in requests if request.lateness >= LATE_SECONDS])

    @property
    def worst(self) -> float:
        return max((request.lateness for request in self.late), default=0.0)

    @property
    def certainly_exceeded(self) -> bool:
        return any(excess > error for excess, error in self._excesses())

    @property
    def possibly_exceeded(self) -> bool:
        window = self.series.window
        hides_outage = window is not None and self.worst > max(window, self.series.every)
        return hides_outage or any(excess > -error for excess, error in self._excesses())

    def _excesses(self) -> Iterator[tuple[float, float]]:
        """Yield by how much each outage exceeded the window, and how far late requests may have moved its edges."""
        if self.series.window is not None:
            for outage in self.series.outages:
                error = self._delay_at(outage.first_failure) + self._delay_at(outage.first_failure + outage.seconds)
                yield outage.observed_seconds - self.series.window, error

    def _delay_at(self, edge: float) -> float:
        margin = 2 * self.series.every
        near = (request for request in self.late if -margin <= edge - request.due <= request.lateness + margin)
        return max((request.lateness for request in near), default=0.0)


def _note_skipped(
    spec: ExpectedSeries, requests: Sequence[SentRequest], skipped: Sequence[UnsentRequest]
) -> Iterator[Finding]:
    """Note skipped requests, because little is known about the target during that time."""
    if not skipped:
        return
    message = f"{spec.name}: {format_count(len(skipped), 'request')} skipped: session busy"
    gaps = [
        later.due - earlier.due
        for earlier, later in pairwise(requests)
        if earlier.ok and later.number - earlier.number > 1
    ]
    if gaps:
        message += f"; requests were up to {format_seconds(max(gaps))} apart: a shorter outage could have been missed"
    yield note(message)


def _check_gaps(
    spec: ExpectedSeries, requests: Sequence[SentRequest], skipped: Sequence[UnsentRequest], times: RunTimes
) -> Iterator[Finding]:
    """Detect requests that are missing from the record."""
    missing = 0
    first_missing = 0
    interval = spec.probe.every
    timeout = spec.probe.timeout
    scheduled: list[SentRequest | UnsentRequest] = [*requests, *skipped]
    ordered = sorted(scheduled, key=lambda request: request.number)
    for earlier, later in pairwise(ordered):
        absent = later.number - earlier.number - 1
        if absent > 0:
            # Requests still in flight at the end of the record are not missing.
            finished = int((times.ended - timeout - earlier.due) / interval)
            dropped = max(0, min(absent, finished))
            if dropped and not missing:
                first_missing = earlier.number + 1
            missing += dropped
    if missing:
        yield invalid(
            f"the prober starved: {format_count(missing, 'request')} of {spec.name} never sent,"
            f" starting at number {first_missing}"
        )
    newest = max(request.due for request in scheduled)
    slack = interval + timeout
    if times.reverted is not None and newest < times.reverted - slack:
        yield invalid(
            f"{spec.name} stopped {format_seconds(times.reverted - newest)} before the fault was reverted:"
            " later outages would have been missed"
        )
    elif newest < times.stopped - slack - _STOPPING_SECONDS:
        yield invalid(f"{spec.name} stopped {format_seconds(times.stopped - newest)} before the other probes")


def without_tunnel_failures(spec: ExpectedSeries, requests: Sequence[SentRequest]) -> Sequence[SentRequest]:
    """Return the requests that did not fail in drkit's own tunnel.

    If the probe deliberately passes through the faulted node, the tunnel is part of the measurement and all requests
    count.
    """
    via_faulted_node = spec.probe.options.get("via") == VIA_AFFECTED
    return requests if via_faulted_node else [request for request in requests if not request.tunnel_failed]


def check_tunnel_failures(spec: ExpectedSeries, requests: Sequence[SentRequest], since: float) -> Iterator[Finding]:
    """Yield a finding if tunnel failures left the target unobserved."""
    delivered = without_tunnel_failures(spec, requests)
    if len(delivered) == len(requests):
        return
    downtime = _longest_tunnel_downtime([request for request in requests if request.due >= since])
    message = f"{format_count(len(requests) - len(delivered), 'request')} of {spec.name} failed in the tunnel"
    if spec.is_judged and downtime > max(spec.probe.window or 0.0, spec.probe.every):
        yield invalid(f"{message}: the target was unobserved for {format_seconds(downtime)}, longer than its window")
    else:
        yield note(f"{message} because its node was unreachable: this does not count as an outage")


def check_adjacent_tunnel_failures(
    spec: ExpectedSeries, requests: Sequence[SentRequest], outages: Sequence[Outage]
) -> Iterator[Finding]:
    """Yield a finding for each outage that an adjacent tunnel failure makes impossible to judge.

    ``requests`` must include the tunnel failures and be sorted by due time.
    """
    window = spec.probe.window
    if not window or not spec.is_judged or len(without_tunnel_failures(spec, requests)) == len(requests):
        return
    for outage in outages:
        end = requests[-1].due if outage.first_success is None else outage.first_success
        before = _tunnel_downtime_before(requests, outage.first_failure)
        after = (
            max(0.0, end - outage.last_failure - spec.probe.every) if _tunnel_downtime_before(requests, end) else 0.0
        )
        shortest = outage.observed_seconds - after
        longest = outage.seconds + before
        if shortest <= window < longest:
            yield invalid(
                f"{spec.name} was down for {format_seconds(max(0.0, shortest))} to {format_seconds(longest)},"
                f" and its window is {format_seconds(window)}: the tunnel failed just before or after the outage"
            )


def _tunnel_downtime_before(requests: Sequence[SentRequest], due: float) -> float:
    """Return for how many seconds the tunnel had been failing at time ``due``."""
    since = due
    for request in reversed(requests[: bisect_left(requests, due, key=attrgetter("due"))]):
        if not request.tunnel_failed:
            break
        since = request.due
    return due - since


def _longest_tunnel_downtime(requests: Sequence[SentRequest]) -> float:
    longest = 0.0
    start = None
    for request in requests:
        if start is not None:
            longest = max(longest, request.due - start)
        start = (request.due if start is None else start) if request.tunnel_failed else None
    return longest
