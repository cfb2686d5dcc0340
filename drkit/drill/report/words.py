"""Wording shared by all drill reports: durations, times, requirements and the headline. Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from drkit.drill.values import series_name
from drkit.drill.verdict import EXCEEDED, INVALID, KEPT, LOST
from drkit.observe.text import printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.drill.verdict import FaultSeen, Happened, Ledger, Outage, Series, Verdict

NOTHING = "–"
_FINE = 0.095
_NAMED = 5


def about(seconds: float, error: float) -> str:
    """Format a duration with its measurement error: ``14.2 ± 0.2 s``."""
    digits = 1 if error >= _FINE or not error else 2
    return f"{seconds:.{digits}f} ± {error:.{digits}f} s"


def length(outage: Outage | None) -> str:
    """Format the duration of an outage, or return ``no outage``."""
    if outage is None:
        return "no outage"
    return f"{about(outage.seconds, outage.error)}{_not_over(outage)}"


def of_window(series: Series, outage: Outage) -> str:
    """Format an outage with its window: ``14.2 ± 0.2 s of 15 s``."""
    allowed = "" if series.window is None else f" of {window(series.window)}"
    return f"{about(outage.seconds, outage.error)}{allowed}{_not_over(outage)}"


def _not_over(outage: Outage) -> str:
    return "" if outage.first_success is not None else ", ongoing"


def longest(series: Series) -> Outage | None:
    """Return the longest outage of a series. The earliest wins a tie."""
    return max(series.outages, key=lambda outage: outage.seconds, default=None)


def window(seconds: float | None) -> str:
    """Format a window: ``15 s``, ``2.5 s``."""
    return NOTHING if seconds is None else f"{seconds:g} s"


def by_how_much(series: Series) -> str:
    """Describe by how much a series kept or exceeded its window."""
    if series.beyond is None:
        return "not judged"
    if series.beyond > 0 and series.window is not None and series.longest <= series.window:
        return "ongoing at the end"
    return f"exceeded by {series.beyond:.1f} s" if series.beyond > 0 else f"kept by {-series.beyond:.1f} s"


def latency(series: Series, seconds: float) -> str:
    """Format a latency of the series' successful requests: ``31 ms``, ``1.2 s``."""
    if series.sent <= series.failed + series.unknown or math.isnan(seconds):
        return NOTHING
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1000 * seconds:.0f} ms"


def failures(series: Series) -> str:
    """Format the failure count, such as ``71 of 1500``, with any unknown and skipped requests."""
    extras = [f"{series.unknown} unknown"] if series.unknown else []
    extras += [f"{series.not_asked} skipped"] if series.not_asked else []
    return ", ".join([f"{series.failed} of {series.sent}", *extras])


def predicted(series: Series) -> str:
    """Format the outage predicted from the cluster's settings."""
    return NOTHING if series.predicted is None else about(series.predicted, series.predicted_error or 0.0)


def name(series: Series) -> str:
    """Return the probe's name, marked if the series used the long-lived session."""
    return series_name(series.probe, session=series.session)


def zero(faults: Iterable[FaultSeen]) -> float:
    """Return the record time that reports show as 0: when the first fault was sent."""
    return min((fault.sent for fault in faults if fault.sent is not None), default=0.0)


def moment(at: float | None, origin: float) -> str:
    """Format a time relative to ``origin``: ``+14.2 s``, ``−30.0 s``."""
    if at is None:
        return NOTHING
    seconds = round(at - origin, 1)
    return f"{'−' if seconds < 0 else '+'}{abs(seconds):.1f} s"


def happened(each: Happened) -> str:
    """Describe a recovery event: ``main-db-2 promoted 17.9 s after the fault``."""
    return f"{each.who} {each.what} {each.after:.1f} s after the fault"


def rows(numbers: Sequence[int]) -> str:
    """Format the first few ranges of row numbers: ``12, 40–44 and 3 more``."""
    ranges: list[list[int]] = []
    for number in sorted(numbers):
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    labels = [str(first) if first == last else f"{first}–{last}" for first, last in ranges[:_NAMED]]
    remaining = sum(last - first + 1 for first, last in ranges[_NAMED:])
    return ", ".join(labels) + (f" and {remaining} more" if remaining else "")


def ledger(seen: Ledger) -> list[str]:
    """Describe the results of a probe's writes as a list of clauses."""
    committed = f" ({seen.unknown_done} of them committed)" if seen.unknown else ""
    clauses = [f"{seen.acknowledged} acknowledged, {seen.failed} failed, {seen.unknown} unknown{committed}"]
    lost = "none known to be lost" if seen.unchecked else "none lost"
    clauses.append(f"{len(seen.lost)} lost: rows {rows(seen.lost)}" if seen.lost else lost)
    clauses += [f"{instance} is missing {count}" for instance, count in seen.missing if count]
    clauses += [f"{len(seen.duplicated)} duplicated: rows {rows(seen.duplicated)}"] if seen.duplicated else []
    clauses += [f"{seen.strangers} unexpected"] if seen.strangers else []
    clauses += [seen.two_primaries] if seen.two_primaries else []
    return [*clauses, *(f"{instance} could not be queried" for instance in seen.unchecked)]


def verdict(made: Verdict) -> str:
    """Summarize a verdict in one line. Text from the cluster is made safe to print."""
    return printable(f"{made.outcome}: {_OF[made.outcome](made)}")


def _kept(made: Verdict) -> str:
    judged = [series for series in made.series if series.beyond is not None]
    if not judged:
        return "no probe has a window"
    closest = max(judged, key=lambda series: series.beyond or 0.0)
    outage = longest(closest)
    summary = "no outage" if outage is None else f"closest {name(closest)}, down for {of_window(closest, outage)}"
    return "; ".join((f"every window, {summary}", *_writes(made.ledgers)))


def _writes(ledgers: Sequence[Ledger]) -> list[str]:
    if not ledgers or any(ledger.unchecked for ledger in ledgers):
        return []
    lost = sum(len(ledger.lost) for ledger in ledgers)
    return [f"{lost or 'none'} of {sum(ledger.acknowledged for ledger in ledgers)} acknowledged writes lost"]


def _exceeded(made: Verdict) -> str:
    worst = sorted((series for series in made.series if (series.beyond or 0.0) > 0), key=lambda series: -(series.beyond or 0.0))
    if not worst:
        return _reasons(made)
    first = worst[0]
    summary = f"{name(first)} was down for {length(longest(first))}"
    if first.window is not None and first.longest > first.window:
        summary += f", {first.beyond:.1f} s more than its window of {window(first.window)}"
    others = ", ".join(f"{name(series)} {by_how_much(series).removeprefix('exceeded ')}" for series in worst[1:])
    return "; ".join((summary, *([f"also {others}"] if others else []), *_writes(made.ledgers)))


def _lost(made: Verdict) -> str:
    clauses = [
        f"{len(ledger.lost)} of {ledger.acknowledged} acknowledged writes of {ledger.probe}"
        f" (rows {rows(ledger.lost)})"
        for ledger in made.ledgers
        if ledger.lost
    ]
    return "; ".join(clauses) or _reasons(made)


def _reasons(made: Verdict) -> str:
    """Return the worst reason and the number of others."""
    if not made.reasons:
        return "no reason was given"
    more = len(made.reasons) - 1
    others = f", and {more} more reason{'s' * (more > 1)}" if more else ""
    return f"{made.reasons[0].rstrip('.')}{others}"


_OF = {KEPT: _kept, EXCEEDED: _exceeded, LOST: _lost, INVALID: _reasons}
