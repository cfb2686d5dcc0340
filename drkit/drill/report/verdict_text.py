"""A verdict as text: the terminal reports of a drill, and the wording that all reports share."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass

from drkit.common.text_format import first_lines, format_table, printable
from drkit.drill.record import ClusterEvent
from drkit.drill.resolved_scenario import (
    HTTP,
    NO_FAILOVER,
    NOTHING_LOST,
    ONE_PRIMARY,
    PATCHES_KEPT,
    SQL_WRITE,
    series_name,
)
from drkit.drill.verdict import (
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
)

_INVALID_NEXT_STEP = "next: fix the cause and repeat the drill: drkit runbook drill-refused-or-invalid"
_PROBE_HEADINGS = ("PROBE", "WINDOW", "LONGEST OUTAGE", "", "FAILED", "P50", "P99")
_FAULT_HEADINGS = ("FAULT", "TARGET", "SENT", "ACKNOWLEDGED", "OBSERVED", "REVERTED")


NO_VALUE = "–"
_TWO_DIGIT_ERROR_LIMIT = 0.095
_MAX_LISTED_RANGES = 5


def render_verdict_summary(verdict: Verdict) -> list[str]:
    """Return a title with the outcome, the three lines of ``impact_lines``, and the next step if there is one."""
    is_explained = verdict.outcome == EXCEEDED and any(
        series.kind in {HTTP, SQL_WRITE} and (series.beyond or 0.0) > 0 for series in verdict.series
    )
    title = f"{verdict.outcome}: {verdict.name}"
    if verdict.outcome != PASSED and (verdict.harmed or not is_explained):
        title += f": {'; '.join(first_lines(_reasons_by_urgency(verdict), 1))}"
    lines = [title, *impact_lines(verdict)]
    if verdict.outcome == INVALID:
        lines.append(_INVALID_NEXT_STEP)
    elif verdict.outcome == PASSED and any(series.needs_baseline for series in verdict.series):
        lines.append("next: record a baseline, so that a longer outage raises an alarm: drkit drill baseline")
    return [printable(line) for line in lines]


def _reasons_by_urgency(verdict: Verdict) -> list[str]:
    """Put outages last, because the three lines show them."""
    outages = tuple(f"{series_label(series)} was down" for series in verdict.series)
    return sorted(verdict.reasons, key=lambda reason: reason.startswith(outages))


def impact_lines(verdict: Verdict) -> list[str]:
    """Return what users noticed: pages, writes, and the largest part of the outage with its setting."""
    if all(fault.sent is None for fault in verdict.faults):
        return []
    return [
        f"pages:  {_describe_kind(verdict, HTTP)}",
        f"writes: {'; '.join([_describe_kind(verdict, SQL_WRITE), *_summarize_writes(verdict.ledgers)])}",
        f"cause:  {verdict.cause or 'no outage'}",
    ]


def _describe_kind(verdict: Verdict, kind: str) -> str:
    candidates = [series for series in verdict.series if series.kind == kind]
    if not candidates:
        return "not probed"
    worst = max(candidates, key=lambda series: (max(series.beyond or 0.0, 0.0), series.longest))
    text = "no outage"
    if outage := longest_outage(worst):
        text = f"down for {outage.seconds:.1f} s{_ongoing_suffix(outage)}"
        if len({series.probe for series in candidates}) > 1:
            text = f"{worst.probe.removeprefix('page/')} {text}"
    limits = [] if worst.window is None else [f"allowed {format_window(worst.window)}"]
    if worst.goal not in {None, worst.window}:
        limits.append(f"goal {format_window(worst.goal)}")
    return f"{text} ({', '.join(limits)})" if limits else text


def render_verdict(verdict: Verdict) -> list[str]:
    """Return the lines that summarize a drill, starting with the verdict."""
    lines = [
        verdict_headline(verdict),
        *(f"  because {printable(reason)}" for reason in _more_reasons(verdict)),
    ]
    lines += [printable(f"drill {verdict.run} on {verdict.cluster}: {verdict.title}"), ""]
    lines += format_table(_PROBE_HEADINGS, [probe_row(series) for series in verdict.series])
    for section in (
        _fault_lines(verdict),
        _recovery_lines(verdict),
        _breakdown_lines(verdict),
        _ledger_lines(verdict.ledgers),
        _note_lines(verdict.notes),
    ):
        section_lines = list(section)
        lines += ["", *section_lines] if section_lines else []
    return lines


def _more_reasons(verdict: Verdict) -> Sequence[str]:
    """Return the reasons, unless the headline already covers them."""
    return verdict.reasons if len(verdict.reasons) > 1 else ()


def probe_row(series: ProbeSeries) -> list[str]:
    """Return the cells of a series in the table of windows."""
    return [
        printable(series_label(series)),
        format_window(series.window),
        format_outage(longest_outage(series)),
        format_margin(series),
        format_failures(series),
        format_latency(series, series.latency_p50),
        format_latency(series, series.latency_p99),
    ]


def _fault_lines(verdict: Verdict) -> Iterator[str]:
    if not verdict.faults:
        return
    origin = time_origin(verdict.faults)
    rows = [
        [printable(fault.fault), printable(fault.target)]
        + [format_offset(at, origin) for at in (fault.sent, fault.acknowledged, fault.observed, fault.reverted)]
        for fault in verdict.faults
    ]
    yield from format_table(_FAULT_HEADINGS, rows)
    yield from (f"{printable(fault.fault)}: {printable(fault.message)}" for fault in verdict.faults if fault.message)


def _recovery_lines(verdict: Verdict) -> Iterator[str]:
    yield from (printable(describe_recovery(recovery)) for recovery in verdict.recoveries)
    for requirement in list_requirements(verdict):
        if requirement.seconds is None and not requirement.met:
            yield printable(f"not met: {requirement.name}: {requirement.evidence}")


def _breakdown_lines(verdict: Verdict) -> Iterator[str]:
    origin = time_origin(verdict.faults)
    rows = []
    for series in verdict.series:
        if outage := longest_outage(series):
            for part in outage.parts:
                started = format_offset(part.started, origin)
                cells = (series_label(series), part.name, started, f"{part.seconds:.1f} s", part.evidence)
                rows.append([printable(cell) for cell in cells])
    if rows:
        yield "breakdown of the longest outages:"
        yield from format_table(("PROBE", "PART", "START", "TOOK", "EVIDENCE"), rows)


def _ledger_lines(ledgers: Sequence[WriteSummary]) -> Iterator[str]:
    for ledger in ledgers:
        yield f"writes of {printable(ledger.probe)}: {printable('; '.join(describe_ledger(ledger)))}"


def _note_lines(notes: Sequence[str]) -> Iterator[str]:
    yield from (f"note: {printable(note)}" for note in notes)


def format_measurement(seconds: float, error: float) -> str:
    """Format a duration with its measurement error: ``14.2 ± 0.2 s``."""
    digits = 1 if error >= _TWO_DIGIT_ERROR_LIMIT or not error else 2
    return f"{seconds:.{digits}f} ± {error:.{digits}f} s"


def format_outage(outage: Outage | None) -> str:
    """Format the duration of an outage, or return ``no outage``."""
    if outage is None:
        return "no outage"
    return f"{format_measurement(outage.seconds, outage.error)}{_ongoing_suffix(outage)}"


def format_outage_with_window(series: ProbeSeries, outage: Outage) -> str:
    """Format an outage with its window: ``14.2 ± 0.2 s of 15 s``."""
    allowed = "" if series.window is None else f" of {format_window(series.window)}"
    return f"{format_measurement(outage.seconds, outage.error)}{allowed}{_ongoing_suffix(outage)}"


def _ongoing_suffix(outage: Outage) -> str:
    return "" if outage.first_success is not None else ", ongoing"


def longest_outage(series: ProbeSeries) -> Outage | None:
    """Return the longest outage of a series. The earliest wins a tie."""
    return max(series.outages, key=lambda outage: outage.seconds, default=None)


def format_window(seconds: float | None) -> str:
    """Format a window: ``15 s``, ``2.5 s``."""
    return NO_VALUE if seconds is None else f"{seconds:g} s"


def format_margin(series: ProbeSeries) -> str:
    """Describe by how much a series met or exceeded its window."""
    if series.beyond is None:
        return "not judged"
    if series.beyond > 0 and series.window is not None and series.longest <= series.window:
        return "ongoing at the end"
    return f"exceeded by {series.beyond:.1f} s" if series.beyond > 0 else f"{abs(series.beyond):.1f} s to spare"


def format_latency(series: ProbeSeries, seconds: float) -> str:
    """Format a latency of the series' successful requests: ``31 ms``, ``1.2 s``."""
    if series.sent <= series.failed + series.unknown or math.isnan(seconds):
        return NO_VALUE
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1000 * seconds:.0f} ms"


def format_failures(series: ProbeSeries) -> str:
    """Format the failure count, such as ``71 of 1500``, with any unknown and skipped requests."""
    extras = [f"{series.unknown} unknown"] if series.unknown else []
    extras += [f"{series.skipped} skipped"] if series.skipped else []
    return ", ".join([f"{series.failed} of {series.sent}", *extras])


def series_label(series: ProbeSeries) -> str:
    """Return the probe's name, marked if the series used the long-lived session."""
    return series_name(series.probe, session=series.session)


def time_origin(faults: Iterable[FaultTimes]) -> float:
    """Return the record time that reports show as 0: when the first fault was sent."""
    return min((fault.sent for fault in faults if fault.sent is not None), default=0.0)


def format_offset(at: float | None, origin: float) -> str:
    """Format a time relative to ``origin``: ``+14.2 s``, ``−30.0 s``."""
    if at is None:
        return NO_VALUE
    seconds = round(at - origin, 1)
    return f"{'−' if seconds < 0 else '+'}{abs(seconds):.1f} s"


def describe_recovery(recovery: Milestone) -> str:
    """Describe a recovery event: ``main-db-2 promoted 17.9 s after the fault``."""
    return f"{recovery.subject} {recovery.kind} {recovery.after:.1f} s after the fault"


def describe_details(event: ClusterEvent) -> str:
    """Describe an event's details: ``from main-db-1, to main-db-2``."""
    return ", ".join(f"{key} {value}" for key, value in event.details.items())


def format_rows(numbers: Sequence[int]) -> str:
    """Format the first few ranges of row numbers: ``12, 40–44 and 3 more``."""
    ranges: list[list[int]] = []
    for number in sorted(numbers):
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    labels = [str(first) if first == last else f"{first}–{last}" for first, last in ranges[:_MAX_LISTED_RANGES]]
    remaining = sum(last - first + 1 for first, last in ranges[_MAX_LISTED_RANGES:])
    return ", ".join(labels) + (f" and {remaining} more" if remaining else "")


def describe_ledger(ledger: WriteSummary) -> list[str]:
    """Describe the results of a probe's writes as a list of clauses."""
    committed = f" ({ledger.unknown_committed} of them committed)" if ledger.unknown else ""
    clauses = [f"{ledger.acknowledged} acknowledged, {ledger.failed} failed, {ledger.unknown} unknown{committed}"]
    lost = "none known to be lost" if ledger.unchecked else "none lost"
    clauses.append(f"{len(ledger.lost)} lost: rows {format_rows(ledger.lost)}" if ledger.lost else lost)
    clauses += [f"{instance} is missing {count}" for instance, count in ledger.missing if count]
    if ledger.duplicated:
        clauses.append(f"{len(ledger.duplicated)} duplicated: rows {format_rows(ledger.duplicated)}")
    if ledger.unexpected:
        clauses.append(f"{ledger.unexpected} unexpected")
    if ledger.two_primaries:
        clauses.append(ledger.two_primaries)
    return [*clauses, *(f"{instance} could not be queried" for instance in ledger.unchecked)]


def verdict_headline(verdict: Verdict) -> str:
    """Summarize a verdict in one line. Text from the cluster is made safe to print."""
    return printable(f"{verdict.outcome}: {_SUMMARIZERS[verdict.outcome](verdict)}")


def _summarize_passed(verdict: Verdict) -> str:
    judged = [series for series in verdict.series if series.beyond is not None]
    if not judged:
        return "no baseline yet" if any(series.needs_baseline for series in verdict.series) else "no probe has a window"
    closest = max(judged, key=lambda series: series.beyond or 0.0)
    summary = "no outage"
    if outage := longest_outage(closest):
        summary = f"closest {series_label(closest)}, down for {format_outage_with_window(closest, outage)}"
    return "; ".join((f"every window met, {summary}", *_summarize_writes(verdict.ledgers)))


def _summarize_writes(ledgers: Sequence[WriteSummary]) -> list[str]:
    if not ledgers or any(ledger.unchecked for ledger in ledgers):
        return []
    lost = sum(len(ledger.lost) for ledger in ledgers)
    return [f"{lost or 'none'} of {sum(ledger.acknowledged for ledger in ledgers)} acknowledged writes lost"]


def _summarize_exceeded(verdict: Verdict) -> str:
    worst = sorted(
        (series for series in verdict.series if (series.beyond or 0.0) > 0), key=lambda series: -(series.beyond or 0.0)
    )
    if not worst:
        return _summarize_reasons(verdict)
    first = worst[0]
    summary = f"{series_label(first)} was down for {format_outage(longest_outage(first))}"
    if first.window is not None and first.longest > first.window:
        summary += f", {first.beyond:.1f} s more than its window of {format_window(first.window)}"
    return "; ".join((summary, *_summarize_writes(verdict.ledgers)))


def _summarize_lost(verdict: Verdict) -> str:
    clauses = [
        f"{len(ledger.lost)} of {ledger.acknowledged} acknowledged writes of {ledger.probe}"
        f" (rows {format_rows(ledger.lost)})"
        for ledger in verdict.ledgers
        if ledger.lost
    ]
    return "; ".join(clauses) or _summarize_reasons(verdict)


def _summarize_reasons(verdict: Verdict) -> str:
    """Return the worst reason and the number of others."""
    if not verdict.reasons:
        return "no reason was given"
    more = len(verdict.reasons) - 1
    others = f", and {more} more reason{'s' * (more > 1)}" if more else ""
    return f"{verdict.reasons[0].rstrip('.')}{others}"


_SUMMARIZERS = {
    PASSED: _summarize_passed,
    EXCEEDED: _summarize_exceeded,
    LOST: _summarize_lost,
    INVALID: _summarize_reasons,
}


@dataclass(frozen=True)
class DrillRequirement:
    """A window, expected event or invariant of a drill, and whether it was met.

    Attributes:
        seconds: for a window, the probe's longest outage.
    """

    name: str
    _: KW_ONLY
    met: bool
    evidence: str
    seconds: float | None = None


def list_requirements(verdict: Verdict) -> list[DrillRequirement]:
    """Return all requirements of a drill, starting with the windows in probe order."""
    windows = [_window_requirement(series) for series in verdict.series if series.window is not None]
    return [
        *windows,
        *(_event_requirement(name, verdict) for name in verdict.expect),
        *(_INVARIANTS[name](verdict) for name in verdict.invariants),
    ]


def _window_requirement(series: ProbeSeries) -> DrillRequirement:
    name = f"{series_label(series)} within {format_window(series.window)}"
    evidence = f"{format_outage(longest_outage(series))}, {format_margin(series)}"
    return DrillRequirement(name, met=(series.beyond or 0.0) <= 0, evidence=evidence, seconds=series.longest)


def _event_requirement(kind: str, verdict: Verdict) -> DrillRequirement:
    observed = [describe_recovery(recovery) for recovery in verdict.recoveries if recovery.kind == kind]
    return DrillRequirement(kind, met=bool(observed), evidence="; ".join(observed) or "not observed")


def _no_loss_requirement(verdict: Verdict) -> DrillRequirement:
    evidence = "; ".join(f"{ledger.probe}: {'; '.join(describe_ledger(ledger))}" for ledger in verdict.ledgers)
    intact = not any(ledger.lost or ledger.unchecked for ledger in verdict.ledgers)
    return DrillRequirement(
        NOTHING_LOST, met=intact and bool(verdict.ledgers), evidence=evidence or "nothing was written"
    )


def _single_primary_requirement(verdict: Verdict) -> DrillRequirement:
    conflicts = [ledger.two_primaries for ledger in verdict.ledgers if ledger.two_primaries]
    checked = verdict.ledgers and all(ledger.servers_known for ledger in verdict.ledgers)
    if not conflicts and not checked:
        return DrillRequirement(ONE_PRIMARY, met=False, evidence="not checked: no write names its server")
    return DrillRequirement(
        ONE_PRIMARY, met=not conflicts, evidence="; ".join(conflicts) or "no two servers acknowledged writes at once"
    )


def _patches_requirement(verdict: Verdict) -> DrillRequirement:
    status = verdict.patches
    if status is None or status.error:
        return DrillRequirement(PATCHES_KEPT, met=False, evidence=(status.error if status else "") or "not recorded")
    return DrillRequirement(
        PATCHES_KEPT,
        met=not status.lost,
        evidence=status.lost or f"{status.before} of {status.declared} present before and after",
    )


def _no_failover_requirement(verdict: Verdict) -> DrillRequirement:
    reactions = [reason for reason in verdict.reasons if reason.startswith(NO_FAILOVER)]
    return DrillRequirement(NO_FAILOVER, met=not reactions, evidence="; ".join(reactions) or "none was observed")


_INVARIANTS = {
    NO_FAILOVER: _no_failover_requirement,
    NOTHING_LOST: _no_loss_requirement,
    ONE_PRIMARY: _single_primary_requirement,
    PATCHES_KEPT: _patches_requirement,
}
