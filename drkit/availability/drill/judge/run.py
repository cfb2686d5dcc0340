"""The entry point of the judge: from the record of a drill to its verdict.

The *record* is the file with all observations of a drill. The judge reads nothing else, so a record can be judged again
later. Each check yields findings, and the worst decides the outcome: ``exceeded`` if the cluster missed a requirement,
``invalid`` if the measurement cannot be trusted, and ``lost`` if acknowledged writes are missing.

A *series* is a probe's requests over new connections, or those over its *session*, one long-lived connection. Its
*window* limits the sum of its outages. A *ledger* compares a probe's writes with the rows found afterwards.

The docstring of the package lists the rules. Times are seconds since the start of the record.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator, Sequence

from drkit.availability.drill.judge.entries import GroupedEntries, SentRequest, group_entries
from drkit.availability.drill.judge.event_times import (
    FaultHistory,
    build_fault_history,
    check_concurrent_backup,
    check_expected_events,
    check_no_failover,
    check_patches,
    check_watch_errors,
    find_promotions,
    find_rescheduled_pods,
    list_milestones,
    time_events,
    with_reason,
)
from drkit.availability.drill.judge.outage_breakdown import OutageCauses, collect_causes
from drkit.availability.drill.judge.outages import (
    ExpectedSeries,
    OutageCriteria,
    check_window,
    expected_series,
    find_outages,
    percentile,
    summarize_series,
)
from drkit.availability.drill.judge.validity import (
    check_adjacent_tunnel_failures,
    check_lateness,
    find_run_times,
    validate_run,
    validate_series,
    without_tunnel_failures,
)
from drkit.availability.drill.judge.write_safety import check_has_write_probe, check_ledgers
from drkit.availability.drill.record import AFTER, BACKUP_ENDED, LEFT_BEHIND, RecordEntry, SteadyStateCheck
from drkit.availability.drill.resolved_scenario import CONTROL, CONTROL_PROBE, Drill, direct_path
from drkit.availability.drill.verdict import (
    EXCEEDED,
    INVALID,
    ProbeSeries,
    Verdict,
    combine_findings,
    exceeded,
    format_seconds,
    invalid,
    note,
)
from drkit.common.findings import Finding, Severity

_BASELINE_PERCENTILE = 0.9
"""The percentile of latencies before the fault that counts as normal. It excludes outliers."""

_log = logging.getLogger(__name__)


def judge_record(entries: Iterable[RecordEntry]) -> Verdict:
    """Return the verdict for a record's entries. Their order does not matter.

    The record of an interrupted drill raises no error. Its verdict says why the run is invalid.

    Raises:
        ValueError: the entries are not a valid drill record.
    """
    grouped = group_entries(list(entries))
    begin = grouped.begin
    drill = _with_control_probe(begin.drill)
    ended = grouped.last_at if grouped.end is None else grouped.end.at

    faults = build_fault_history(drill, grouped.phases)
    if faults.first_sent is None:
        _log.info("checking no windows or expected events of drill %s: no fault was sent", begin.run)

    events = time_events(begin, grouped.events)
    promoted = find_promotions(events, faults)
    rescheduled = find_rescheduled_pods(drill, events, faults)
    milestones = list_milestones(promoted, rescheduled, faults)
    failovers = list(check_no_failover(drill, events, faults))

    ledger_checks = check_ledgers(drill, grouped)
    had_two_primaries = any(check.ledger.two_primaries for check in ledger_checks)

    causes = collect_causes(drill, events, faults)
    all_series, series_findings = _judge_all_series(drill, grouped, faults, causes, ended)

    aftermath = [*_check_healing(drill, grouped, faults), *_check_leftovers(grouped)]
    left_damage = any(finding.is_failure for finding in aftermath)

    # Findings with the same outcome are reported in this order.
    findings = [
        *validate_run(drill, grouped, faults),
        *series_findings,
        *check_lateness(all_series, grouped),
        *aftermath,
        *failovers,
        *check_expected_events(drill, milestones, faults),
        *check_concurrent_backup(drill, grouped.events),
        *check_watch_errors(events),
        *check_patches(drill, grouped.patches),
        *check_has_write_probe(drill),
    ]
    for check in ledger_checks:
        findings += check.findings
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
        outage_reasons=tuple(finding.message for finding in series_findings if finding.code == EXCEEDED),
        failover_reasons=tuple(finding.message for finding in failovers),
        notes=notes,
        faults=faults.observed,
        milestones=tuple(milestones),
        series=tuple(all_series),
        ledgers=tuple(check.ledger for check in ledger_checks),
        ended=ended,
        expect=drill.expect,
        invariants=drill.invariants,
        patches=grouped.patches,
        caveats=begin.caveats,
        inconclusive=any(finding.code == INVALID for finding in findings),
        harmed=left_damage or had_two_primaries,
        database=drill.database,
    )


def _with_control_probe(drill: Drill) -> Drill:
    """Add the control probe if it is missing, so that a record without its requests is judged invalid.

    That probe tests a socket on this machine. Without it, a failure of this machine would look like an outage.
    """
    if any(probe.kind == CONTROL for probe in drill.probes):
        return drill
    return drill.replace(probes=(*drill.probes, CONTROL_PROBE))


def _judge_all_series(
    drill: Drill, grouped: GroupedEntries, faults: FaultHistory, causes: OutageCauses, ended: float
) -> tuple[list[ProbeSeries], list[Finding]]:
    """Return the results of every series, and the findings about their validity and their windows."""
    times = find_run_times(drill, grouped, faults, ended)
    fault_sent = -math.inf if faults.first_sent is None else faults.first_sent

    all_series: list[ProbeSeries] = []
    findings: list[Finding] = []
    baselines: dict[str, float] = {}
    for spec in expected_series(drill):
        probe = spec.probe
        requests = grouped.requests.get(spec.key, ())
        skipped = grouped.skipped.get(spec.key, ())
        findings += validate_series(spec, requests, skipped, times)

        # A lost session must reconnect, so it is allowed the normal latency of the probe's new connections.
        # That is known by then, because expected_series yields a probe's new connections before its session.
        baselines[probe.name] = max(_normal_latency(requests, fault_sent), baselines.get(probe.name, 0.0))
        criteria = OutageCriteria(
            interval=probe.every,
            required_successes=drill.needed,
            baseline_latency=baselines[probe.name],
            # The goal is the window in the scenario's file, which drkit.yaml or earlier runs may have overridden.
            # A response that is delayed by more is a failure, regardless of the probe's timeout.
            tolerance=probe.goal or probe.window or math.inf,
        )

        series = _measure_series(spec, grouped, criteria, causes, fault_sent)
        if faults.first_sent is None:  # windows limit only the outage that a fault causes
            series = series.replace(window=None, goal=None, beyond=None)
        all_series.append(series)

        findings += check_adjacent_tunnel_failures(spec, requests, series.outages)
        findings += check_window(spec.name, series)

    return all_series, findings


def _normal_latency(requests: Sequence[SentRequest], fault_sent: float) -> float:
    latencies = sorted(request.latency for request in requests if request.ok and request.at <= fault_sent)
    return percentile(latencies, _BASELINE_PERCENTILE)


def _measure_series(
    spec: ExpectedSeries, grouped: GroupedEntries, criteria: OutageCriteria, causes: OutageCauses, fault_sent: float
) -> ProbeSeries:
    """Find the outages of one series, explain each of them, and add the statistics."""
    requests = grouped.requests.get(spec.key, ())
    skipped = grouped.skipped.get(spec.key, ())

    delivered = without_tunnel_failures(spec, requests)
    since_fault = [request for request in delivered if request.at > fault_sent]
    outages = find_outages(since_fault, criteria, skipped)

    path = grouped.begin.paths.get(spec.probe.name) or direct_path(spec.probe)
    failed = [request for request in delivered if not request.ok]
    explained = [outage.replace(parts=causes.break_down(outage, spec.probe, path, failed)) for outage in outages]

    series = summarize_series(spec, requests, explained, skipped)
    return series.replace(redundancy=path.redundancy)


def _check_healing(drill: Drill, grouped: GroupedEntries, faults: FaultHistory) -> Iterator[Finding]:
    """Check that the cluster recovered in time. A failure to recover counts as exceeded, not as invalid."""
    reverted = faults.last_reverted
    if reverted is None:
        if faults.first_sent is not None:
            yield invalid("the fault was never reverted, so healing could not be checked")
        return

    checks = [check for check in grouped.steady if check.when == AFTER and check.at >= reverted]
    if not checks:
        yield invalid("cluster health was not recorded after the fault")
        return

    healthy_since = _healthy_since(checks)
    if healthy_since is None:
        problems = "; ".join(checks[-1].problems)
        yield exceeded(with_reason("the cluster did not become healthy again after the fault", problems))
        return

    healing_seconds = healthy_since - _health_checks_start(grouped, reverted)
    if healing_seconds > drill.settle_seconds:
        yield exceeded(
            f"the cluster became healthy again {format_seconds(healing_seconds)} after the fault was reverted,"
            f" {format_seconds(drill.settle_seconds)} were allowed"
        )


def _healthy_since(checks: Sequence[SteadyStateCheck]) -> float | None:
    """Return the time from which all checks were healthy, or None if the last one was not."""
    since: float | None = None
    for check in reversed(checks):
        if not check.healthy:
            break
        since = check.at

    return since


def _health_checks_start(grouped: GroupedEntries, reverted: float) -> float:
    """Return when the health checks started. They wait for a concurrent backup to finish."""
    backup_ends = [event.at for event in grouped.events if event.type == BACKUP_ENDED]
    return max([reverted, *backup_ends])


def _check_leftovers(grouped: GroupedEntries) -> Iterator[Finding]:
    """Yield a finding for everything that the drill changed and could not restore."""
    for event in grouped.events:
        if event.type != LEFT_BEHIND:
            continue

        if event.details.severity == Severity.ERROR:
            yield exceeded(event.details.message)
        else:
            yield note(event.details.message)
