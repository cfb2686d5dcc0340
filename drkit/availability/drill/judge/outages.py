"""Outage detection, statistics and the window check for a series of probe requests.

An outage starts with a failed request (x), and ends with the first of several consecutive successes (.). If three
successes are required::

    . . x x . x x . . . . .
        |<------->|

A probe only samples its target. The true start lies between the previous success and the first failure, and the same
applies to the end. So every duration has a measurement error of at least one probe interval.

A *series* is a probe's requests over new connections, or those over its *session*, one long-lived connection. A request
is *due* at its scheduled time, and is *skipped* if the session still waits for an earlier response. A *window*
limits the sum of a probe's outages. The *control probe* tests only this machine and has none. Times are in seconds.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from itertools import accumulate
from operator import attrgetter

from drkit.availability.drill.judge.entries import SentRequest, SeriesKey, UnsentRequest
from drkit.availability.drill.record import FAILED, UNKNOWN
from drkit.availability.drill.resolved_scenario import CONTROL, Drill, Probe, series_name
from drkit.availability.drill.verdict import Outage, ProbeSeries, exceeded, format_seconds, note
from drkit.common.findings import Finding

LATE_SECONDS = 0.010
"""How late a request may be sent and still count as on schedule."""

_OUTLIER_NEIGHBORS = 20
"""How many requests on either side of a slow request decide whether it is an outlier."""
_OUTLIER_SHARE = 0.1
"""The highest share of slow or failed requests around an outlier."""

_MAX_REPORTED_ERRORS = 2
"""How many of the most frequent errors are reported for an outage."""
_MAX_ERROR_LENGTH = 100


@dataclass(frozen=True)
class OutageCriteria:
    """The parameters of outage detection for one series.

    Attributes:
        interval: seconds between requests.
        required_successes: consecutive successes that end an outage, at least 1.
        baseline_latency: seconds that most responses take before the fault.
        tolerance: additional seconds that a user waits for a response.
    """

    interval: float
    required_successes: int
    baseline_latency: float = 0.0
    tolerance: float = math.inf


@dataclass
class _FailureRun:
    """The requests that make up one outage, as indexes into the series.

    Attributes:
        first_index: the first failed request.
        last_index: the last failed request so far.
        failed: the number of failed requests. Others between the two indexes may have succeeded.
        success_index: the first of the successes that ended the outage; None while it lasts.
    """

    first_index: int
    last_index: int
    failed: int = 0
    success_index: int | None = None


def find_outages(
    requests: Sequence[SentRequest], criteria: OutageCriteria, skipped: Sequence[UnsentRequest] = ()
) -> list[Outage]:
    """Return the outages of one series. ``requests`` and ``skipped`` must be sorted by due time.

    An unknown outcome counts as a failure. So does a late response, unless it is an outlier.

    Skipped requests are not failures. However, a hanging session is retried only after a timeout, which increases the
    measurement error.
    """
    runs: list[_FailureRun] = []
    current: _FailureRun | None = None

    for index, served in enumerate(_mark_served(requests, criteria)):
        if not served:
            if current is None:
                current = _FailureRun(first_index=index, last_index=index)
                runs.append(current)
            current.last_index = index
            current.failed += 1
        elif current is not None:
            consecutive_successes = index - current.last_index
            if consecutive_successes == criteria.required_successes:
                current.success_index = current.last_index + 1
                current = None

    return [_measure_outage(run, requests, criteria, skipped) for run in runs]


def _mark_served(requests: Sequence[SentRequest], criteria: OutageCriteria) -> list[bool]:
    """Return for each request whether a user would have been served, in time or by retrying.

    A slow success counts as served if a later request, which stands for the retry, succeeded before the slow one's
    deadline. It must also be an outlier: if a page is slow every other time, the retry may be slow too.
    """
    deadlines = [request.due + criteria.baseline_latency + criteria.tolerance for request in requests]
    in_time = [request.ok and request.at <= deadline for request, deadline in zip(requests, deadlines, strict=True)]
    in_time_before = [0, *accumulate(in_time)]  # by index, how many earlier requests were in time

    def is_outlier(index: int) -> bool:
        start = max(0, index - _OUTLIER_NEIGHBORS)
        stop = min(len(requests), index + _OUTLIER_NEIGHBORS + 1)
        neighbors = stop - start
        slow_or_failed = neighbors - (in_time_before[stop] - in_time_before[start])
        return slow_or_failed <= max(1, _OUTLIER_SHARE * neighbors)

    # Going backwards, the earliest response to any later request is known at each step.
    served = list(in_time)
    earliest_retry = math.inf
    for index in reversed(range(len(requests))):
        request = requests[index]
        if not request.ok:
            continue

        if not in_time[index]:
            served[index] = earliest_retry <= deadlines[index] and is_outlier(index)
        earliest_retry = min(earliest_retry, request.at)

    return served


def _measure_outage(
    run: _FailureRun, requests: Sequence[SentRequest], criteria: OutageCriteria, skipped: Sequence[UnsentRequest]
) -> Outage:
    """Return an outage with its duration and the measurement error. An ongoing one lasts until the last request."""
    first_failure = requests[run.first_index]
    last_failure = requests[run.last_index]

    if run.success_index is None:
        closing_request = requests[-1]
        ended = closing_request.due
        sent = len(requests) - run.first_index
    else:
        successes = requests[run.success_index : run.success_index + criteria.required_successes]
        closing_request = successes[0]
        ended = min(_available_at(success, criteria) for success in successes)
        sent = run.success_index - run.first_index

    # The target was not observed while requests were skipped, so each of them adds an interval to the error. The end is
    # exact all the same if a request hung until the target recovered, and was answered then. That is either a slow
    # closing request, or a last failure that is "ok" because it failed only by being too slow.
    has_exact_end = last_failure.ok or closing_request.latency > criteria.baseline_latency + criteria.interval
    skipped_at_start = _count_skipped_before(first_failure, skipped)
    skipped_at_end = 0 if has_exact_end else _count_skipped_before(closing_request, skipped)
    error = criteria.interval * (1 + max(skipped_at_start, skipped_at_end))

    # A request that was sent late, on either side of the start or the end, moves that edge.
    edge_requests = [first_failure, last_failure, closing_request]
    if run.first_index > 0:
        edge_requests.append(requests[run.first_index - 1])
    lateness = round(max(request.lateness for request in edge_requests), 6)
    if lateness >= LATE_SECONDS:
        error += lateness

    return Outage(
        first_failure=first_failure.due,
        last_failure=last_failure.due,
        first_success=None if run.success_index is None else ended,
        seconds=round(ended - first_failure.due, 6),
        error=round(error, 6),
        failed=run.failed,
        sent=sent,
        flapped=sent - run.failed,
        top_errors=_summarize_errors(requests[run.first_index : run.last_index + 1]),
        unobserved=round(skipped_at_end * criteria.interval, 6),
    )


def _available_at(success: SentRequest, criteria: OutageCriteria) -> float:
    """Return the time at which a successful request shows that the target worked.

    That is normally when the request was due. But if the target hangs, requests sent late in the outage succeed when it
    ends. The time is then that of the response, minus the baseline latency.
    """
    return max(success.due, success.at - criteria.baseline_latency)


def _summarize_errors(requests: Sequence[SentRequest]) -> str:
    """Return the most frequent errors: ``timeout (48), refused (3)``."""
    counts = Counter(request.error[:_MAX_ERROR_LENGTH] for request in requests if request.error)
    by_frequency = sorted(counts, key=lambda error: (-counts[error], error))
    return ", ".join(f"{error} ({counts[error]})" for error in by_frequency[:_MAX_REPORTED_ERRORS])


def _count_skipped_before(request: SentRequest, skipped: Sequence[UnsentRequest]) -> int:
    """Count the consecutive skipped requests immediately before ``request``."""
    position = bisect_left(skipped, request.due, key=attrgetter("due"))

    count = 0
    for previous in reversed(skipped[:position]):
        adjacent_number = request.number - count - 1
        if previous.number != adjacent_number:
            break
        count += 1

    return count


@dataclass(frozen=True)
class ExpectedSeries:
    """A series that the record must contain: one probe, over new connections or a long-lived session."""

    probe: Probe
    _: KW_ONLY
    session: bool

    @property
    def name(self) -> str:
        return series_name(self.probe.name, session=self.session)

    @property
    def key(self) -> SeriesKey:
        return self.probe.name, self.session

    @property
    def is_judged(self) -> bool:
        """Whether the series must keep a window. A probe's window also applies to its session."""
        return self.probe.window is not None and self.probe.kind != CONTROL


def expected_series(drill: Drill) -> Iterator[ExpectedSeries]:
    """Yield the series of a drill: each probe's new connections before its session, and the control probe last."""
    for probe in sorted(drill.probes, key=lambda probe: probe.kind == CONTROL):
        yield ExpectedSeries(probe, session=False)
        if probe.session:
            yield ExpectedSeries(probe, session=True)


def summarize_series(
    spec: ExpectedSeries,
    requests: Sequence[SentRequest],
    outages: Sequence[Outage],
    skipped: Sequence[UnsentRequest] = (),
) -> ProbeSeries:
    """Return the statistics of one series. ``requests`` and ``skipped`` are sorted by due time."""
    latencies = [request.latency for request in requests if request.ok]
    latencies += _skipped_latencies(requests, skipped)
    latencies.sort()

    send_delays = [request.lateness for request in requests]
    send_delays += [request.lateness for request in skipped]
    send_delays.sort()

    probe = spec.probe
    return ProbeSeries(
        probe=probe.name,
        kind=probe.kind,
        where=probe.where,
        session=spec.session,
        every=probe.every,
        window=probe.window,
        goal=probe.goal,
        sent=len(requests),
        failed=sum(request.outcome == FAILED for request in requests),
        unknown=sum(request.outcome == UNKNOWN for request in requests),
        outages=tuple(outages),
        longest=max((outage.seconds for outage in outages), default=0.0),
        beyond=_seconds_beyond_window(probe, outages) if spec.is_judged else None,
        lateness_p99=percentile(send_delays, 0.99),
        latency_p50=percentile(latencies, 0.5),
        latency_p99=percentile(latencies, 0.99),
        skipped=len(skipped),
    )


def _skipped_latencies(requests: Sequence[SentRequest], skipped: Sequence[UnsentRequest]) -> Iterator[float]:
    """Yield an upper bound for each skipped request's latency: the time until the next sent request succeeded.

    Without these, a session would look faster the longer it is stuck (coordinated omission).
    """
    next_index = 0
    for unsent in skipped:
        while next_index < len(requests) and requests[next_index].due <= unsent.due:
            next_index += 1

        if next_index < len(requests) and requests[next_index].ok:
            yield requests[next_index].at - unsent.due


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of sorted values, or 0 if there are none. A share of 0.5 is the median."""
    if not ordered:
        return 0.0

    rank = max(1, math.ceil(share * len(ordered)))
    return round(ordered[rank - 1], 6)


def _seconds_beyond_window(probe: Probe, outages: Sequence[Outage]) -> float:
    """Return by how much the sum of the outages exceeded the window. A negative result is time to spare."""
    beyond = round(sum(outage.observed_seconds for outage in outages) - (probe.window or 0.0), 6)

    # An outage that never ended exceeds any window.
    if any(outage.first_success is None for outage in outages):
        return max(beyond, probe.every)
    return beyond


def check_window(name: str, series: ProbeSeries) -> Iterator[Finding]:
    """Yield findings if a series exceeded its window or came within the measurement error of it.

    Only ``observed_seconds`` can exceed a window. They exclude the end of an outage if requests were skipped there.
    """
    window = series.window
    downtime = series.downtime
    if series.beyond is None or window is None or downtime is None:
        return

    duration = f"{format_seconds(downtime.seconds)} ± {format_seconds(downtime.error)}"
    if len(series.outages) > 1:
        duration += f" in {len(series.outages)} outages"

    if downtime.first_success is None:
        yield exceeded(
            f"{name} was still down when the probes stopped, after {duration}; its window is {format_seconds(window)}"
        )
        return

    if series.beyond > 0:
        excess = f"{'at least ' if downtime.unobserved else ''}{format_seconds(series.beyond)}"
        yield exceeded(f"{name} was down for {duration}, {excess} more than its window of {format_seconds(window)}")

    # A window of 0 allows no failed request at all, so the measurement error does not matter.
    if window and abs(downtime.seconds - window) < downtime.error:
        yield note(
            f"{name}: {format_seconds(downtime.seconds)} is closer to the window of {format_seconds(window)} than"
            f" ± {format_seconds(downtime.error)}: the result is inconclusive, use a shorter probe interval"
        )
