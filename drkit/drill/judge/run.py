"""The judge's entry point. The rules are listed in the package docstring."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

from drkit.common.findings import Finding, Severity
from drkit.drill.judge.entries import GroupedEntries, group_entries
from drkit.drill.judge.event_times import (
    FaultHistory,
    build_fault_history,
    check_concurrent_backup,
    check_expected_events,
    check_no_failover,
    check_patches,
    check_watch_errors,
    find_promotions,
    find_rescheduled_pods,
    list_recoveries,
    time_events,
)
from drkit.drill.judge.outage_breakdown import OutageCauses, collect_causes
from drkit.drill.judge.outages import (
    OutageCriteria,
    check_window,
    expected_series,
    find_outages,
    percentile,
    summarize_series,
)
from drkit.drill.judge.validity import (
    check_adjacent_tunnel_failures,
    check_lateness,
    find_run_times,
    validate_run,
    validate_series,
    without_tunnel_failures,
)
from drkit.drill.judge.write_safety import check_has_write_probe, check_ledgers
from drkit.drill.record import AFTER, BACKUP_ENDED, LEFT_BEHIND, RecordEntry
from drkit.drill.resolved_scenario import CONTROL, CONTROL_PROBE, Drill, direct_path
from drkit.drill.verdict import INVALID, ProbeSeries, Verdict, combine_findings, exceeded, format_seconds, invalid, note

_BASELINE_PERCENTILE = 0.9
"""The percentile of latencies before the fault that counts as normal. It excludes outliers."""


def judge_record(entries: Iterable[RecordEntry]) -> Verdict:
    """Return the verdict for a record's entries. Their order does not matter.

    Raises:
        ValueError: the entries are not a valid drill record.
    """
    grouped = group_entries(list(entries))
    begin = grouped.begin
    drill = _with_control_probe(grouped.begin.drill)
    ended = grouped.last_at if grouped.end is None else grouped.end.at
    history = build_fault_history(drill, grouped.phases)
    events = time_events(begin, grouped.events)
    promoted = find_promotions(events, history)
    rescheduled = find_rescheduled_pods(drill, events, history)
    recoveries = list_recoveries(promoted, rescheduled, history)
    ledger_checks = check_ledgers(drill, grouped)
    results, findings = _judge_series(drill, grouped, history, collect_causes(drill, events, history), ended)
    aftermath = [*_check_recovery(drill, grouped, history), *_check_leftovers(grouped)]
    findings = [
        *validate_run(drill, grouped, history),
        *findings,
        *check_lateness(results, grouped),
        *aftermath,
        *check_no_failover(drill, events, history),
        *(() if history.first_sent is None else check_expected_events(drill, recoveries)),
        *check_concurrent_backup(drill, grouped.events),
        *check_watch_errors(events),
        *check_patches(drill, grouped.patches),
        *check_has_write_probe(drill),
        *(finding for check in ledger_checks for finding in check.findings),
    ]
    findings += [note(caveat) for caveat in begin.caveats]
    outcome, reasons, notes = combine_findings(findings)
    return Verdict(
        run=begin.run,
        scenario=drill.scenario,
        title=drill.title,
        cluster=begin.cluster,
        started=begin.started,
        outcome=outcome,
        reasons=reasons,
        notes=notes,
        faults=history.observed,
        recoveries=tuple(recoveries),
        series=tuple(results),
        ledgers=tuple(check.ledger for check in ledger_checks),
        ended=ended,
        expect=drill.expect,
        invariants=drill.invariants,
        patches=grouped.patches,
        caveats=begin.caveats,
        inconclusive=any(finding.code == INVALID for finding in findings),
        harmed=any(finding.is_failure for finding in aftermath)
        or any(check.ledger.two_primaries for check in ledger_checks),
        database=drill.database,
    )


def _with_control_probe(drill: Drill) -> Drill:
    """Require the control probe: without it, a failure of this machine would look like an outage."""
    if any(probe.kind == CONTROL for probe in drill.probes):
        return drill
    return drill.replace(probes=(*drill.probes, CONTROL_PROBE))


def _judge_series(
    drill: Drill, grouped: GroupedEntries, history: FaultHistory, causes: OutageCauses, ended: float
) -> tuple[list[ProbeSeries], list[Finding]]:
    results: list[ProbeSeries] = []
    findings: list[Finding] = []
    since = -math.inf if history.first_sent is None else history.first_sent
    times = find_run_times(drill, grouped, history, ended)
    baselines: dict[str, float] = {}
    for spec in expected_series(drill):
        requests = grouped.requests.get((spec.probe.name, spec.session), ())
        skipped = grouped.skipped.get((spec.probe.name, spec.session), ())
        findings += validate_series(spec, requests, skipped, times)
        latencies = sorted(request.at - request.due for request in requests if request.ok and request.at <= since)
        baseline = percentile(latencies, _BASELINE_PERCENTILE)
        # A lost session must reconnect, so allow it the latency of the probe's new connections, judged just before.
        baseline = baselines[spec.probe.name] = max(baseline, baselines.get(spec.probe.name, 0.0))
        # A response slower than the goal is a failure, regardless of the probe's timeout.
        criteria = OutageCriteria(
            spec.probe.every, drill.needed, baseline, spec.probe.goal or spec.probe.window or math.inf
        )
        delivered = without_tunnel_failures(spec, requests)
        detected = find_outages([request for request in delivered if request.at > since], criteria, skipped)
        findings += check_adjacent_tunnel_failures(spec, requests, detected)
        path = grouped.begin.paths.get(spec.probe.name) or direct_path(spec.probe)
        failed = [request for request in delivered if not request.ok]
        detected = [outage.replace(parts=causes.break_down(outage, spec.probe, path, failed)) for outage in detected]
        series = summarize_series(spec, requests, detected, skipped).replace(redundancy=path.redundancy)
        if history.first_sent is None:  # windows limit the outage that a fault causes
            series = series.replace(window=None, goal=None, beyond=None)
        results.append(series)
        findings += check_window(spec.name, series)
    return results, findings


def _check_recovery(drill: Drill, grouped: GroupedEntries, history: FaultHistory) -> Iterator[Finding]:
    """Check that the cluster recovered in time. A failure to recover counts as exceeded, not as invalid."""
    if history.last_reverted is None:
        if history.first_sent is not None:
            yield invalid("the fault was never reverted, so recovery could not be checked")
        return
    healthy_since: float | None = None
    message = ""
    checked = False
    for health in grouped.steady:
        if health.when == AFTER and health.at >= history.last_reverted:
            checked = True
            message = health.message
            healthy_since = (health.at if healthy_since is None else healthy_since) if health.healthy else None
    if not checked:
        yield invalid("cluster health was not recorded after the fault")
    elif healthy_since is None:
        yield exceeded(f"the cluster did not become healthy again after the fault{f': {message}' if message else ''}")
    elif healthy_since - (start := _health_checks_start(grouped, history.last_reverted)) > drill.settle_seconds:
        yield exceeded(
            f"the cluster became healthy again {format_seconds(healthy_since - start)} after the fault was reverted,"
            f" {format_seconds(drill.settle_seconds)} were allowed"
        )


def _health_checks_start(grouped: GroupedEntries, reverted: float) -> float:
    """Return when the health checks started. They wait for a concurrent backup to finish."""
    return max([reverted, *(event.at for event in grouped.events if event.type == BACKUP_ENDED)])


def _check_leftovers(grouped: GroupedEntries) -> Iterator[Finding]:
    for event in grouped.events:
        if event.type == LEFT_BEHIND:
            yield (exceeded if event.details["severity"] == Severity.ERROR else note)(event.details["message"])
