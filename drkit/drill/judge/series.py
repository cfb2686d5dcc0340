"""What became of one probe's questions. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.record import FAILED, UNKNOWN
from drkit.drill.values import CONTROL, series_name
from drkit.drill.verdict import Series

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.drill.judge.collected import Question, Unasked
    from drkit.drill.values import Drill, Probe
    from drkit.drill.verdict import Outage


@dataclass(frozen=True)
class Wanted:
    """A series that the record must contain: one probe, over new connections or a long-lived session."""

    probe: Probe
    session: bool

    @property
    def name(self) -> str:
        return series_name(self.probe.name, session=self.session)

    @property
    def judged(self) -> bool:
        """Whether the series must keep a window. A probe's window also applies to its session."""
        return self.probe.window is not None and self.probe.kind != CONTROL


def wanted(drill: Drill) -> Iterator[Wanted]:
    """Yield the series of a drill in verdict order, with the control probe last."""
    for probe in sorted(drill.probes, key=lambda probe: probe.kind == CONTROL):
        yield Wanted(probe, session=False)
        if probe.session:
            yield Wanted(probe, session=True)


def series(
    which: Wanted,
    questions: Sequence[Question],
    found: Sequence[Outage],
    unasked: Sequence[Unasked] = (),
    predicted: object = None,
) -> Series:
    """Return the statistics of one series.

    Args:
        requests: sorted by due time, like ``skipped``.
        predicted: the probe's prediction from the record's begin entry.
    """
    probe = which.probe
    latencies = sorted([*(request.at - request.due for request in questions if request.ok), *_waits(questions, unasked)])
    late = [*(request.late for request in questions), *(request.late for request in unasked)]
    longest = max((outage.seconds for outage in found), default=0.0)
    seconds, error = _predicted(predicted)
    return Series(
        probe=probe.name,
        kind=probe.kind,
        where=probe.where,
        session=which.session,
        every=probe.every,
        window=probe.window,
        sent=len(questions),
        failed=sum(request.outcome == FAILED for request in questions),
        unknown=sum(request.outcome == UNKNOWN for request in questions),
        outages=tuple(found),
        longest=longest,
        beyond=_beyond(probe, found) if which.judged else None,
        lateness_p99=percentile(sorted(late), 0.99),
        latency_p50=percentile(latencies, 0.5),
        latency_p99=percentile(latencies, 0.99),
        predicted=seconds,
        predicted_error=error,
        not_asked=len(unasked),
    )


def _waits(questions: Sequence[Question], unasked: Sequence[Unasked]) -> Iterator[float]:
    """Yield an upper bound for each skipped request's latency: the time until the next response.

    Without these, a session would look faster the longer it is stuck (coordinated omission).
    """
    index = 0
    for request in unasked:
        while index < len(questions) and questions[index].due <= request.due:
            index += 1
        if index < len(questions) and questions[index].ok:
            yield questions[index].at - request.due


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of sorted values, or 0 if there are none."""
    return round(ordered[max(0, math.ceil(share * len(ordered)) - 1)], 6) if ordered else 0.0


def _beyond(probe: Probe, found: Sequence[Outage]) -> float:
    beyond = round(max((outage.shown for outage in found), default=0.0) - (probe.window or 0.0), 6)
    ongoing = any(outage.first_success is None for outage in found)
    return max(beyond, probe.every) if ongoing else beyond


def _predicted(data: object) -> tuple[float | None, float | None]:
    if not isinstance(data, dict):
        return None, None
    seconds, error = data.get("seconds"), data.get("error")
    if not isinstance(seconds, int | float):
        return None, None
    return float(seconds), float(error) if isinstance(error, int | float) else None
