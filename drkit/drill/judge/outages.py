"""Outage detection, statistics and the window check for a series of probe requests."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import KW_ONLY, dataclass
from itertools import accumulate
from operator import attrgetter

from drkit.common.findings import Finding
from drkit.drill.judge.entries import SentRequest, UnsentRequest
from drkit.drill.record import FAILED, UNKNOWN
from drkit.drill.resolved_scenario import CONTROL, Drill, Probe, series_name
from drkit.drill.verdict import Outage, ProbeSeries, exceeded, format_seconds, note

LATE_SECONDS = 0.010
"""How late a request may be sent and still count as on schedule."""
_OUTLIER_NEIGHBORS = 20
_OUTLIER_SHARE = 0.1
"""A slow request is an outlier if, among this many requests on either side, at most this share is slow."""
_MAX_REPORTED_ERRORS = 2
"""How many of the most frequent errors are reported for an outage."""
_MAX_ERROR_LENGTH = 100


@dataclass
class _OpenOutage:
    """An outage that has not ended yet.

    Attributes:
        first_index: the index of the first failed request.
        last_index: the index of the last failed request so far.
        successes: consecutive successes since the last failure.
    """

    first_index: int
    last_index: int
    failed: int = 1
    successes: int = 0


@dataclass(frozen=True)
class OutageCriteria:
    """The parameters of outage detection for one series.

    Attributes:
        interval: seconds between requests.
        required_successes: consecutive successes that end an outage, at least 1.
        baseline_latency: seconds that most responses take in the steady state.
        tolerance: additional seconds that a user waits for a response.
    """

    interval: float
    required_successes: int
    baseline_latency: float = 0.0
    tolerance: float = math.inf


def find_outages(
    requests: Sequence[SentRequest], criteria: OutageCriteria, skipped: Sequence[UnsentRequest] = ()
) -> list[Outage]:
    """Return the outages of one series. ``requests`` and ``skipped`` must be sorted by due time.

    An outage starts with a failed request and ends with the first of ``required_successes`` consecutive successes. An
    unknown outcome counts as a failure. So does a late response, unless it is an outlier.

    If the target hangs, requests sent late in the outage succeed when it ends. The outage then ends when such a
    response arrives, minus the baseline latency, and not when the request was due.

    Skipped requests are not failures. However, a hanging session is retried only after a timeout, which increases the
    measurement error.
    """
    detected: list[Outage] = []
    current: _OpenOutage | None = None
    for index, served in enumerate(_mark_served(requests, criteria)):
        if not served:
            if current is None:
                current = _OpenOutage(index, index)
            else:
                current.last_index = index
                current.failed = current.failed + 1
                current.successes = 0
        elif current is not None:
            current.successes += 1
            if current.successes == criteria.required_successes:
                detected.append(
                    _close_outage(requests, current, index - criteria.required_successes + 1, criteria, skipped)
                )
                current = None
    if current is not None:
        detected.append(_close_outage(requests, current, None, criteria, skipped))
    return detected


def _mark_served(requests: Sequence[SentRequest], criteria: OutageCriteria) -> list[bool]:
    """Return for each request whether a user would have been served, in time or by retrying.

    A retry counts if a later request succeeded within the tolerance and few neighbors were late. If a page is slow
    every other time, the retry may be slow too.
    """
    deadlines = [request.due + criteria.baseline_latency + criteria.tolerance for request in requests]
    late = [not request.ok or request.at > end for request, end in zip(requests, deadlines, strict=True)]
    late_counts = [0, *accumulate(late)]
    served = []
    soonest = math.inf
    for index in reversed(range(len(requests))):
        first = max(0, index - _OUTLIER_NEIGHBORS)
        last = min(len(requests), index + _OUTLIER_NEIGHBORS + 1)
        rare = late_counts[last] - late_counts[first] <= max(1, _OUTLIER_SHARE * (last - first))
        served.append(not late[index] or (requests[index].ok and rare and soonest <= deadlines[index]))
        if requests[index].ok:
            soonest = min(soonest, requests[index].at)
    return served[::-1]


def _close_outage(
    requests: Sequence[SentRequest],
    outage: _OpenOutage,
    success: int | None,
    criteria: OutageCriteria,
    skipped: Sequence[UnsentRequest],
) -> Outage:
    first = requests[outage.first_index]
    last = requests[outage.last_index]
    until = requests[-1] if success is None else requests[success]
    successes = requests[success : success + criteria.required_successes] if success is not None else ()
    ended = min((max(request.due, request.at - criteria.baseline_latency) for request in successes), default=until.due)
    gap_at_start = _count_skipped_before(first, skipped)
    gap_at_end = _count_skipped_before(until, skipped)
    if last.ok or until.at - until.due > criteria.baseline_latency + criteria.interval:
        gap_at_end = 0  # a delayed response marks the exact end
    sent = (len(requests) if success is None else success) - outage.first_index
    # The true start lies between the previous success and the first failure. The same applies to the end.
    edges = (*requests[max(0, outage.first_index - 1) : outage.first_index + 1], last, until)
    late = round(max(request.lateness for request in edges), 6)
    return Outage(
        first_failure=first.due,
        last_failure=last.due,
        first_success=None if success is None else ended,
        seconds=round(ended - first.due, 6),
        error=round(
            criteria.interval * (1 + max(gap_at_start, gap_at_end)) + (late if late >= LATE_SECONDS else 0.0), 6
        ),
        failed=outage.failed,
        sent=sent,
        flapped=sent - outage.failed,
        top_errors=_summarize_errors(requests[outage.first_index : outage.last_index + 1]),
        unobserved=round(gap_at_end * criteria.interval, 6),
    )


def _summarize_errors(requests: Sequence[SentRequest]) -> str:
    """Return the most frequent errors: ``timeout (48), refused (3)``."""
    counts = Counter(request.error[:_MAX_ERROR_LENGTH] for request in requests if request.error)
    ordered = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    return ", ".join(f"{error} ({times})" for error, times in ordered[:_MAX_REPORTED_ERRORS])


def _count_skipped_before(request: SentRequest, skipped: Sequence[UnsentRequest]) -> int:
    """Count the consecutive skipped requests immediately before ``request``."""
    count = 0
    for previous in reversed(skipped[: bisect_left(skipped, request.due, key=attrgetter("due"))]):
        if previous.number != request.number - count - 1:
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
    def is_judged(self) -> bool:
        """Whether the series must keep a window. A probe's window also applies to its session."""
        return self.probe.window is not None and self.probe.kind != CONTROL


def expected_series(drill: Drill) -> Iterator[ExpectedSeries]:
    """Yield the series of a drill in verdict order, with the control probe last."""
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
    probe = spec.probe
    latencies = sorted(
        [*(request.at - request.due for request in requests if request.ok), *_skipped_latencies(requests, skipped)]
    )
    late = [*(request.lateness for request in requests), *(request.lateness for request in skipped)]
    longest = max((outage.seconds for outage in outages), default=0.0)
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
        longest=longest,
        beyond=_seconds_beyond_window(probe, outages) if spec.is_judged else None,
        lateness_p99=percentile(sorted(late), 0.99),
        latency_p50=percentile(latencies, 0.5),
        latency_p99=percentile(latencies, 0.99),
        skipped=len(skipped),
    )


def _skipped_latencies(requests: Sequence[SentRequest], skipped: Sequence[UnsentRequest]) -> Iterator[float]:
    """Yield an upper bound for each skipped request's latency: the time until the next response.

    Without these, a session would look faster the longer it is stuck (coordinated omission).
    """
    index = 0
    for request in skipped:
        while index < len(requests) and requests[index].due <= request.due:
            index += 1
        if index < len(requests) and requests[index].ok:
            yield requests[index].at - request.due


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of sorted values, or 0 if there are none."""
    return round(ordered[max(0, math.ceil(share * len(ordered)) - 1)], 6) if ordered else 0.0


def _seconds_beyond_window(probe: Probe, outages: Sequence[Outage]) -> float:
    beyond = round(max((outage.observed_seconds for outage in outages), default=0.0) - (probe.window or 0.0), 6)
    ongoing = any(outage.first_success is None for outage in outages)
    return max(beyond, probe.every) if ongoing else beyond


def check_window(name: str, series: ProbeSeries) -> Iterator[Finding]:
    """Yield findings if a series exceeded its window or came within the measurement error of it."""
    if series.beyond is None or series.window is None:
        return
    allowed = format_seconds(series.window)
    ended = [outage for outage in series.outages if outage.first_success is not None]
    ongoing = next((outage for outage in series.outages if outage.first_success is None), None)
    if ongoing is not None:
        yield exceeded(
            f"{name} was still down when the probes stopped, after {format_seconds(ongoing.seconds)}"
            f" ± {format_seconds(ongoing.error)}; its window is {allowed}"
        )
    too_long = [outage for outage in ended if outage.observed_seconds > series.window]
    if too_long:
        worst = max(too_long, key=lambda outage: outage.observed_seconds)
        qualifier = "at least " if worst.unobserved else ""
        others = f"; {len(too_long) - 1} more of its outages were too long" if len(too_long) > 1 else ""
        yield exceeded(
            f"{name} was down for {format_seconds(worst.seconds)} ± {format_seconds(worst.error)},"
            f" {qualifier}{format_seconds(worst.observed_seconds - series.window)} "
            f"more than its window of {allowed}{others}"
        )
    borderline = [outage for outage in ended if series.window and abs(outage.seconds - series.window) < outage.error]
    if borderline:
        yield note(
            f"{name}: {format_seconds(borderline[0].seconds)} is closer to the window of {allowed} than"
            f" ± {format_seconds(borderline[0].error)}: the result is inconclusive, use a shorter probe interval"
        )
    total = sum(outage.seconds for outage in series.outages)
    if not too_long and ongoing is None and total > series.window:
        yield note(
            f"{name} met its window each time, but was down {len(series.outages)} times for {format_seconds(total)}"
        )
