"""A verdict as text: the terminal reports of a drill, and the wording that all reports share.

The short and the full report come first. Then follow the headline, the list of requirements, and the formats of single
values, which the HTML templates use too.

A *series* is a probe's requests over new connections, or those over its long-lived session. Its *window* limits the
sum of its outages, its *downtime*. A *ledger* compares a probe's writes with the rows that were found afterwards.

A window comes from drkit.yaml, from the *baseline* (earlier runs that the user chose), or from the *goal* in the
scenario's file. ``series.beyond`` is the seconds by which the downtime exceeded the window: negative if there was
time to spare, and None if the series is not judged. *Pages* are the HTTP probes, and *writes* the SQL write probes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import KW_ONLY, dataclass

from drkit.availability.drill.record import ClusterEvent
from drkit.availability.drill.resolved_scenario import (
    HTTP,
    NO_FAILOVER,
    NOTHING_LOST,
    ONE_PRIMARY,
    PATCHES_KEPT,
    SQL_WRITE,
    series_name,
)
from drkit.availability.drill.verdict import (
    EXCEEDED,
    INVALID,
    LOST,
    PASSED,
    FaultTimes,
    Milestone,
    Outage,
    ProbeSeries,
    Verdict,
    WriteSummary,
    format_count,
)
from drkit.common.text_format import first_lines, format_table, printable

NO_VALUE = "–"

_INVALID_NEXT_STEP = "next: fix the cause and repeat the drill: drkit restore runbook drill-refused-or-invalid"
_BASELINE_NEXT_STEP = "next: record a baseline, so that a longer outage raises an alarm: drkit drill baseline"

_PROBE_HEADINGS = ("PROBE", "WINDOW", "DOWNTIME", "", "FAILED", "P50", "P99")
_FAULT_HEADINGS = ("FAULT", "TARGET", "SENT", "ACKNOWLEDGED", "OBSERVED", "REVERTED")
_BREAKDOWN_HEADINGS = ("PROBE", "PART", "START", "TOOK", "EVIDENCE")

_TWO_DIGIT_ERROR_LIMIT = 0.095
"""A measurement with a smaller error, in seconds, is shown with two decimals."""
_MAX_LISTED_RANGES = 5
_MAX_LISTED_OUTAGES = 5


def render_verdict_summary(verdict: Verdict) -> list[str]:
    """Return the short report, safe to print: the outcome, ``impact_lines``, and the next step if there is one."""
    title = f"{verdict.outcome}: {verdict.name}"
    if _title_needs_reason(verdict):
        reasons = first_lines(_reasons_by_urgency(verdict), 1)
        title += f": {'; '.join(reasons)}"

    lines = [title, *impact_lines(verdict)]
    if verdict.outcome == INVALID:
        lines.append(_INVALID_NEXT_STEP)
    elif verdict.outcome == PASSED and _needs_baseline(verdict):
        lines.append(_BASELINE_NEXT_STEP)

    return [printable(line) for line in lines]


def _title_needs_reason(verdict: Verdict) -> bool:
    """Return whether the drill failed in a way that the lines about pages and writes do not explain."""
    if verdict.outcome == PASSED:
        return False
    if verdict.harmed or verdict.outcome != EXCEEDED:  # harmed: two primaries, or damage was left behind
        return True

    pages_and_writes = [series for series in verdict.series if series.kind in {HTTP, SQL_WRITE}]
    return not any(exceeds_window(series) for series in pages_and_writes)


def _reasons_by_urgency(verdict: Verdict) -> list[str]:
    """Return the reasons with those about outages last, because ``impact_lines`` shows outages."""
    return sorted(verdict.reasons, key=lambda reason: reason in verdict.outage_reasons)


def _needs_baseline(verdict: Verdict) -> bool:
    return any(series.needs_baseline for series in verdict.series)


def impact_lines(verdict: Verdict) -> list[str]:
    """Return three lines about what users noticed, or none if no fault was sent.

    The cause is the largest part of each outage, with what shortens it. Control characters in names from the
    cluster are not replaced. For example::

        pages:  down for 14.2 s (allowed 15 s)
        writes: no outage (allowed 30 s); none of 1500 acknowledged writes lost
        cause:  detection, 12.0 s; set node-monitor-grace-period=5s: drkit drill harden --failover 15s
    """
    if all(fault.sent is None for fault in verdict.faults):
        return []

    pages = _describe_worst_of_kind(verdict, HTTP)
    writes = _describe_worst_of_kind(verdict, SQL_WRITE)
    return [
        f"pages:  {pages}",
        f"writes: {_with_lost_writes(writes, verdict.ledgers)}",
        f"cause:  {verdict.cause or 'no outage'}",
    ]


def _describe_worst_of_kind(verdict: Verdict, probe_kind: str) -> str:
    """Describe the series that exceeded its window most, or else the one with the most downtime."""
    candidates = [series for series in verdict.series if series.kind == probe_kind]
    if not candidates:
        return "not probed"

    worst = max(candidates, key=lambda series: (_excess_seconds(series), series.total))
    outage = worst.downtime
    if outage is None:
        text = "no outage"
    else:
        text = f"down for {outage.seconds:.1f} s{_list_outages(worst)}{_ongoing_suffix(outage)}"
        has_several_probes = any(series.probe != worst.probe for series in candidates)
        if has_several_probes:
            text = f"{worst.probe.removeprefix('page/')} {text}"

    limits = []
    if worst.window is not None:
        limits.append(f"allowed {format_window(worst.window)}")
    if worst.goal is not None and worst.goal != worst.window:
        limits.append(f"goal {format_window(worst.goal)}")

    return f"{text} ({', '.join(limits)})" if limits else text


def _list_outages(series: ProbeSeries) -> str:
    """Return `` in 2 outages of 24.8 + 16.4 s``, or an empty string for a single one."""
    if len(series.outages) <= 1:
        return ""

    durations = [f"{outage.seconds:.1f}" for outage in series.outages[:_MAX_LISTED_OUTAGES]]
    if len(series.outages) > _MAX_LISTED_OUTAGES:
        durations.append("…")

    return f" in {len(series.outages)} outages of {' + '.join(durations)} s"


def render_verdict(verdict: Verdict) -> list[str]:
    """Return the full report of a drill, as lines that are safe to print. The first is ``verdict_headline``."""
    lines = [verdict_headline(verdict)]
    if len(verdict.reasons) > 1:  # the headline covers a single reason
        lines += [f"  because {printable(reason)}" for reason in verdict.reasons]
    lines.append(printable(f"drill {verdict.run} on {verdict.cluster}: {verdict.title}"))

    sections = [
        format_table(_PROBE_HEADINGS, [probe_row(series) for series in verdict.series]),
        _fault_lines(verdict),
        _milestone_lines(verdict),
        _breakdown_lines(verdict),
        [printable(f"writes of {_ledger_line(ledger)}") for ledger in verdict.ledgers],
        [printable(f"note: {note}") for note in verdict.notes],
    ]
    for section in sections:
        if section:
            lines += ["", *section]

    return lines


def probe_row(series: ProbeSeries) -> list[str]:
    """Return the cells of a series in the table of windows."""
    return [
        printable(series_label(series)),
        format_window(series.window),
        format_outage(series.downtime),
        format_margin(series),
        format_failures(series),
        format_latency(series, series.latency_p50),
        format_latency(series, series.latency_p99),
    ]


def _fault_lines(verdict: Verdict) -> list[str]:
    if not verdict.faults:
        return []

    origin = time_origin(verdict.faults)
    rows = []
    for fault in verdict.faults:
        times = (fault.sent, fault.acknowledged, fault.observed, fault.reverted)
        offsets = [format_offset(at, origin) for at in times]
        rows.append([printable(fault.fault), printable(fault.target), *offsets])

    messages = [printable(f"{fault.fault}: {fault.message}") for fault in verdict.faults if fault.message]
    return [*format_table(_FAULT_HEADINGS, rows), *messages]


def _milestone_lines(verdict: Verdict) -> list[str]:
    lines = [describe_milestone(milestone) for milestone in verdict.milestones]

    for requirement in list_requirements(verdict):
        is_window = requirement.seconds is not None  # windows have their own table
        if not is_window and not requirement.met:
            lines.append(f"not met: {requirement.name}: {requirement.evidence}")

    return [printable(line) for line in lines]


def _breakdown_lines(verdict: Verdict) -> list[str]:
    origin = time_origin(verdict.faults)

    rows = []
    for series in verdict.series:
        for part in (part for outage in series.outages for part in outage.parts):
            started = format_offset(part.started, origin)
            cells = (series_label(series), part.name, started, f"{part.seconds:.1f} s", part.evidence)
            rows.append([printable(cell) for cell in cells])

    if not rows:
        return []
    return ["breakdown of the outages:", *format_table(_BREAKDOWN_HEADINGS, rows)]


def _ledger_line(ledger: WriteSummary) -> str:
    return f"{ledger.probe}: {'; '.join(describe_ledger(ledger))}"


def verdict_headline(verdict: Verdict) -> str:
    """Summarize a verdict in one line that is safe to print: ``passed: every window met, no outage``."""
    return f"{verdict.outcome}: {explain_outcome(verdict)}"


def explain_outcome(verdict: Verdict) -> str:
    """Return the headline without the outcome itself: ``every window met, no outage``."""
    summarize = _SUMMARIZERS[verdict.outcome]
    return printable(summarize(verdict))


def _summarize_passed(verdict: Verdict) -> str:
    judged = [series for series in verdict.series if series.beyond is not None]
    if not judged:
        return "no baseline yet" if _needs_baseline(verdict) else "no probe has a window"

    # A probe with a short window can be the closest to it without any outage.
    interrupted = [series for series in judged if series.downtime is not None]
    closest = max(interrupted or judged, key=lambda series: series.beyond or 0.0)
    outage = closest.downtime
    if outage is None:
        detail = "no outage"
    else:
        detail = f"closest {series_label(closest)}, down for {format_outage_with_window(closest, outage)}"
        detail += _list_outages(closest)

    return _with_lost_writes(f"every window met, {detail}", verdict.ledgers)


def _summarize_exceeded(verdict: Verdict) -> str:
    exceeding = [series for series in verdict.series if exceeds_window(series)]
    if not exceeding:
        return _summarize_reasons(verdict)

    worst = max(exceeding, key=_excess_seconds)
    summary = f"{series_label(worst)} was down for {format_outage(worst.downtime)}{_list_outages(worst)}"

    # An outage that never ended counts as exceeded even if it was shorter than the window.
    if worst.window is not None and worst.total > worst.window:
        summary += f", {worst.beyond:.1f} s more than its window of {format_window(worst.window)}"

    return _with_lost_writes(summary, verdict.ledgers)


def _summarize_lost(verdict: Verdict) -> str:
    clauses = []
    for ledger in verdict.ledgers:
        if ledger.lost:
            share = f"{len(ledger.lost)} of {ledger.acknowledged}"
            clauses.append(f"{share} acknowledged writes of {ledger.probe} (rows {format_rows(ledger.lost)})")

    return "; ".join(clauses) or _summarize_reasons(verdict)


def _summarize_reasons(verdict: Verdict) -> str:
    """Return the worst reason and the number of others."""
    if not verdict.reasons:
        return "no reason was given"

    worst, *others = verdict.reasons
    summary = worst.rstrip(".")
    if others:
        summary += f", and {format_count(len(others), 'more reason')}"

    return summary


_SUMMARIZERS = {
    PASSED: _summarize_passed,
    EXCEEDED: _summarize_exceeded,
    LOST: _summarize_lost,
    INVALID: _summarize_reasons,
}


def _with_lost_writes(text: str, ledgers: Sequence[WriteSummary]) -> str:
    """Append how many writes were lost, provided that there were write probes and every instance was checked."""
    if not ledgers or any(ledger.unchecked for ledger in ledgers):
        return text

    lost = sum(len(ledger.lost) for ledger in ledgers)
    acknowledged = sum(ledger.acknowledged for ledger in ledgers)
    return f"{text}; {lost or 'none'} of {acknowledged} acknowledged writes lost"


@dataclass(frozen=True)
class DrillRequirement:
    """A window, expected event or invariant of a drill, and whether it was met.

    Attributes:
        seconds: for a window, the probe's downtime. None for all other requirements.
    """

    name: str
    _: KW_ONLY
    met: bool
    evidence: str
    seconds: float | None = None


def list_requirements(verdict: Verdict) -> list[DrillRequirement]:
    """Return all requirements of a drill, starting with the windows in probe order."""
    windows = [_window_requirement(series) for series in verdict.series if series.window is not None]
    events = [_event_requirement(kind, verdict) for kind in verdict.expect]
    invariants = [_INVARIANTS[name](verdict) for name in verdict.invariants]
    return [*windows, *events, *invariants]


def _window_requirement(series: ProbeSeries) -> DrillRequirement:
    return DrillRequirement(
        name=f"{series_label(series)} within {format_window(series.window)}",
        met=not exceeds_window(series),
        evidence=f"{format_outage(series.downtime)}, {format_margin(series)}",
        seconds=series.total,
    )


def _event_requirement(kind: str, verdict: Verdict) -> DrillRequirement:
    observed = [describe_milestone(milestone) for milestone in verdict.milestones if milestone.kind == kind]
    if not observed:
        return DrillRequirement(kind, met=False, evidence="not observed")

    return DrillRequirement(kind, met=True, evidence="; ".join(observed))


def _no_loss_requirement(verdict: Verdict) -> DrillRequirement:
    if not verdict.ledgers:
        return DrillRequirement(NOTHING_LOST, met=False, evidence="nothing was written")

    is_intact = not any(ledger.lost or ledger.unchecked for ledger in verdict.ledgers)
    evidence = "; ".join(_ledger_line(ledger) for ledger in verdict.ledgers)
    return DrillRequirement(NOTHING_LOST, met=is_intact, evidence=evidence)


def _single_primary_requirement(verdict: Verdict) -> DrillRequirement:
    conflicts = [ledger.two_primaries for ledger in verdict.ledgers if ledger.two_primaries]
    if conflicts:
        return DrillRequirement(ONE_PRIMARY, met=False, evidence="; ".join(conflicts))

    was_checked = bool(verdict.ledgers) and all(ledger.servers_known for ledger in verdict.ledgers)
    if not was_checked:
        return DrillRequirement(ONE_PRIMARY, met=False, evidence="not checked: no write names its PostgreSQL server")

    return DrillRequirement(ONE_PRIMARY, met=True, evidence="no two PostgreSQL servers acknowledged writes at once")


def _patches_requirement(verdict: Verdict) -> DrillRequirement:
    status = verdict.patches
    if status is None:
        return DrillRequirement(PATCHES_KEPT, met=False, evidence="not recorded")

    problem = status.error or status.lost
    if problem:
        return DrillRequirement(PATCHES_KEPT, met=False, evidence=problem)

    evidence = f"{status.before} of {status.declared} present before and after"
    return DrillRequirement(PATCHES_KEPT, met=True, evidence=evidence)


def _no_failover_requirement(verdict: Verdict) -> DrillRequirement:
    if verdict.failover_reasons:
        return DrillRequirement(NO_FAILOVER, met=False, evidence="; ".join(verdict.failover_reasons))

    return DrillRequirement(NO_FAILOVER, met=True, evidence="none was observed")


_INVARIANTS = {
    NO_FAILOVER: _no_failover_requirement,
    NOTHING_LOST: _no_loss_requirement,
    ONE_PRIMARY: _single_primary_requirement,
    PATCHES_KEPT: _patches_requirement,
}


def series_label(series: ProbeSeries) -> str:
    """Return the probe's name, followed by ``(session)`` if the series used the long-lived session."""
    return series_name(series.probe, session=series.session)


def exceeds_window(series: ProbeSeries) -> bool:
    """Return whether the downtime was too long, or an outage never ended. False for a series that is not judged."""
    return _excess_seconds(series) > 0


def _excess_seconds(series: ProbeSeries) -> float:
    return max(series.beyond or 0.0, 0.0)


def format_measurement(seconds: float, error: float) -> str:
    """Format a duration with its measurement error: ``14.2 ± 0.2 s``, ``1.25 ± 0.05 s``."""
    if error and error < _TWO_DIGIT_ERROR_LIMIT:
        return f"{seconds:.2f} ± {error:.2f} s"
    return f"{seconds:.1f} ± {error:.1f} s"


def format_outage(outage: Outage | None) -> str:
    """Format the duration of an outage, or return ``no outage``."""
    if outage is None:
        return "no outage"
    return format_measurement(outage.seconds, outage.error) + _ongoing_suffix(outage)


def format_outage_with_window(series: ProbeSeries, outage: Outage) -> str:
    """Format an outage with its window: ``14.2 ± 0.2 s of 15 s``."""
    text = format_measurement(outage.seconds, outage.error)
    if series.window is not None:
        text += f" of {format_window(series.window)}"

    return text + _ongoing_suffix(outage)


def _ongoing_suffix(outage: Outage) -> str:
    return ", ongoing" if outage.first_success is None else ""


def format_window(seconds: float | None) -> str:
    """Format a window: ``15 s``, ``2.5 s``."""
    return NO_VALUE if seconds is None else f"{seconds:g} s"


def format_margin(series: ProbeSeries) -> str:
    """Describe by how much a series met or exceeded its window."""
    if series.beyond is None:
        return "not judged"
    if series.beyond <= 0:
        unobserved = sum(outage.unobserved for outage in series.outages)
        return f"{abs(series.beyond):.1f} s to spare" + (f", {unobserved:.1f} s not observed" if unobserved else "")

    # An outage that is shorter than the window can only have exceeded it by never ending.
    if series.window is not None and series.total <= series.window:
        return "ongoing at the end"
    return f"exceeded by {series.beyond:.1f} s"


def format_latency(series: ProbeSeries, seconds: float) -> str:
    """Format a latency of the series' successful requests: ``31 ms``, ``1.2 s``."""
    has_successes = series.sent > series.failed + series.unknown
    if not has_successes or math.isnan(seconds):
        return NO_VALUE

    if seconds >= 1:
        return f"{seconds:.1f} s"
    return f"{1000 * seconds:.0f} ms"


def format_failures(series: ProbeSeries) -> str:
    """Format the failure count, such as ``71 of 1500``, with any unknown and skipped requests."""
    counts = [f"{series.failed} of {series.sent}"]
    if series.unknown:
        counts.append(f"{series.unknown} unknown")
    if series.skipped:
        counts.append(f"{series.skipped} skipped")

    return ", ".join(counts)


def time_origin(faults: Iterable[FaultTimes]) -> float:
    """Return the time that reports show as 0: when the first fault was sent, in seconds since the record's start."""
    return min((fault.sent for fault in faults if fault.sent is not None), default=0.0)


def format_offset(at: float | None, origin: float) -> str:
    """Format a time relative to ``origin``: ``+14.2 s``, ``−30.0 s``."""
    if at is None:
        return NO_VALUE

    seconds = round(at - origin, 1)
    sign = "−" if seconds < 0 else "+"
    return f"{sign}{abs(seconds):.1f} s"


def describe_milestone(milestone: Milestone) -> str:
    """Describe a healing event: ``main-db-2 promoted 17.9 s after the fault``."""
    return f"{milestone.subject} {milestone.kind} {milestone.after:.1f} s after the fault"


def describe_details(event: ClusterEvent) -> str:
    """Describe an event's details: ``from main-db-1, to main-db-2``."""
    return ", ".join(f"{key} {value}" for key, value in event.details.model_dump().items())


def describe_ledger(ledger: WriteSummary) -> list[str]:
    """Describe the results of a probe's writes: ``["1500 acknowledged, 3 failed, 0 unknown", "none lost"]``."""
    totals = f"{ledger.acknowledged} acknowledged, {ledger.failed} failed, {ledger.unknown} unknown"
    if ledger.unknown:
        totals += f" ({ledger.unknown_committed} of them committed)"
    clauses = [totals]

    if ledger.lost:
        clauses.append(f"{len(ledger.lost)} lost: rows {format_rows(ledger.lost)}")
    elif ledger.unchecked:
        clauses.append("none known to be lost")
    else:
        clauses.append("none lost")
    clauses += [f"{instance} is missing {count}" for instance, count in ledger.missing if count]

    if ledger.duplicated:
        clauses.append(f"{len(ledger.duplicated)} duplicated: rows {format_rows(ledger.duplicated)}")
    if ledger.unexpected:
        clauses.append(f"{ledger.unexpected} unexpected")
    if ledger.two_primaries:
        clauses.append(ledger.two_primaries)

    clauses += [f"{instance} could not be queried" for instance in ledger.unchecked]
    return clauses


@dataclass
class _RowRange:
    first: int
    last: int

    def __str__(self) -> str:
        return str(self.first) if self.first == self.last else f"{self.first}–{self.last}"


def format_rows(numbers: Sequence[int]) -> str:
    """Format the first few ranges of row numbers, and count the other rows: ``12, 40–44 and 3 more``."""
    ranges: list[_RowRange] = []
    for number in sorted(numbers):
        if ranges and number == ranges[-1].last + 1:
            ranges[-1].last = number
        else:
            ranges.append(_RowRange(first=number, last=number))

    text = ", ".join(str(rows) for rows in ranges[:_MAX_LISTED_RANGES])
    unlisted = sum(rows.last - rows.first + 1 for rows in ranges[_MAX_LISTED_RANGES:])
    if unlisted:
        text += f" and {unlisted} more"

    return text
