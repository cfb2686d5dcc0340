"""The judge's entry points. The rules are listed in the package docstring.

A record file is untrusted. The judge and the reports rely on the type and range checks in this module.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from drkit.common.errors import UsageError
from drkit.drill import record
from drkit.drill.judge.entries import GroupedEntries, group_entries
from drkit.drill.judge.event_times import (
    FaultHistory,
    build_fault_history,
    check_concurrent_backup,
    check_expected_events,
    check_patches,
    check_watch_errors,
    find_promotions,
    find_rescheduled_pods,
    list_recoveries,
    read_patch_status,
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
    find_run_times,
    validate_run,
    validate_series,
    without_tunnel_failures,
)
from drkit.drill.judge.write_safety import check_has_write_probe, check_ledgers
from drkit.drill.record import AFTER, BACKUP_ENDED, FORMAT, MAX_LINE_BYTES, BeginEntry, RecordEntry, from_line
from drkit.drill.resolved_scenario import (
    CONTROL,
    CONTROL_PROBE,
    EXPECTATIONS,
    INVARIANTS,
    Drill,
    drill_from_json,
    recorded_path,
    series_name,
)
from drkit.drill.verdict import (
    INVALID,
    ProbeSeries,
    Verdict,
    VerdictFinding,
    combine_findings,
    exceeded,
    format_seconds,
    invalid,
    note,
    stand_in_caveat,
)

_BASELINE_PERCENTILE = 0.9
"""The percentile of latencies before the fault that counts as normal. It excludes outliers."""


_HINT = "pass the JSON Lines file whose path `drkit drill run` printed"

_MAX_NUMBER = 1e12
"""Far above any real time or row number."""
_MAX_DEPTH = 32


_ADAPTERS: dict[type[Any], TypeAdapter[Any]] = {
    model: TypeAdapter(model) for model in (*record.ENTRY_TYPES.values(), Drill)
}


def judge_record(entries: Iterable[RecordEntry]) -> Verdict:
    """Return the verdict for a record's entries. Their order does not matter.

    Raises:
        ValueError: the entries are not a valid drill record.
    """
    grouped = group_entries(entries)
    begin, drill = grouped.begin, _parse_drill(grouped)
    ended = grouped.last_at if grouped.end is None else grouped.end.at
    history, events = build_fault_history(drill, grouped.phases), time_events(begin, grouped.events)
    promoted, rescheduled = find_promotions(events, history), find_rescheduled_pods(drill, events, history)
    recoveries = list_recoveries(promoted, rescheduled, history)
    ledger_checks, patch_status = check_ledgers(drill, grouped), read_patch_status(grouped.events)
    results, findings = _judge_series(drill, grouped, history, collect_causes(drill, events, history), ended)
    findings = [
        *validate_run(drill, grouped, history),
        *findings,
        *_check_recovery(drill, grouped, history),
        *(() if history.first_sent is None else check_expected_events(drill, recoveries)),
        *check_concurrent_backup(drill, grouped.events),
        *check_watch_errors(events),
        *check_patches(drill, patch_status),
        *check_has_write_probe(drill),
        *(finding for check in ledger_checks for finding in check.findings),
    ]
    if caveat := stand_in_caveat(begin.stand_ins):
        findings.append(note(caveat))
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
        hold=drill.hold,
        patches=patch_status,
        stand_ins=begin.stand_ins,
        inconclusive=any(finding.outcome == INVALID for finding in findings),
    )


def _parse_drill(grouped: GroupedEntries) -> Drill:
    """Return the recorded drill, including the control probe."""
    drill = drill_from_json(grouped.begin.drill)
    valid = (probe.every > 0 and probe.timeout > 0 and (probe.window or 0) >= 0 for probe in drill.probes)
    if drill.needed < 1 or not all(valid):
        raise ValueError("invalid drill: the probe timings are out of range")
    if any(probe.kind == CONTROL for probe in drill.probes):
        return drill
    return replace(drill, probes=(*drill.probes, CONTROL_PROBE))


def _judge_series(
    drill: Drill, grouped: GroupedEntries, history: FaultHistory, causes: OutageCauses, ended: float
) -> tuple[list[ProbeSeries], list[VerdictFinding]]:
    """Judge the series one by one, so that only one is unpacked in memory at a time."""
    results: list[ProbeSeries] = []
    findings: list[VerdictFinding] = []
    since = -math.inf if history.first_sent is None else history.first_sent
    times = find_run_times(drill, grouped, history, ended)
    expected = list(expected_series(drill))
    baselines: dict[str, float] = {}
    for spec in expected:
        packed = grouped.requests.get((spec.probe.name, spec.session))
        requests = packed.unpack() if packed else []
        skipped = sorted(packed.skipped) if packed else []
        findings += validate_series(spec, requests, skipped, packed.first_error if packed else "", times)
        latencies = sorted(request.at - request.due for request in requests if request.ok and request.at <= since)
        baseline = percentile(latencies, _BASELINE_PERCENTILE)
        # A lost session must reconnect, so allow it the latency of the probe's new connections, judged just before.
        baseline = baselines[spec.probe.name] = max(baseline, baselines.get(spec.probe.name, 0.0))
        # A response slower than the window is a failure, regardless of the probe's timeout.
        criteria = OutageCriteria(spec.probe.every, drill.needed, baseline, spec.probe.window or math.inf)
        delivered = without_tunnel_failures(spec, requests)
        detected = find_outages([request for request in delivered if request.at > since], criteria, skipped)
        findings += check_adjacent_tunnel_failures(spec, requests, detected)
        path = recorded_path(grouped.begin.paths, spec.probe)
        failed = [request for request in delivered if not request.ok]
        detected = [replace(outage, parts=causes.break_down(outage, spec.probe, path, failed)) for outage in detected]
        predicted = None if spec.session else grouped.begin.predicted.get(spec.probe.name)
        series = summarize_series(spec, requests, detected, skipped, predicted)
        if history.first_sent is None:  # windows limit the outage that a fault causes
            series = replace(series, window=None, beyond=None)
        results.append(series)
        findings += check_window(spec.name, series)
    known = {(spec.probe.name, spec.session) for spec in expected}
    for name, session in sorted(grouped.requests.keys() - known):
        findings.append(note(f"ignored requests of {series_name(name, session=session)}: not part of this drill"))
    return results, findings


def _check_recovery(drill: Drill, grouped: GroupedEntries, history: FaultHistory) -> Iterator[VerdictFinding]:
    """Check that the cluster recovered in time. A failure to recover counts as exceeded, not as invalid."""
    if history.last_reverted is None:
        if history.first_sent is not None:
            yield invalid("the fault was never reverted, so recovery could not be checked")
        return
    healthy_since: float | None = None
    message, checked = "", False
    for health in grouped.steady:
        if health.when == AFTER and health.at >= history.last_reverted:
            checked, message = True, health.message
            healthy_since = (health.at if healthy_since is None else healthy_since) if health.holds else None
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
    """Return when the health checks began. They wait for a concurrent backup to finish."""
    return max([reverted, *(event.at for event in grouped.events if event.type == BACKUP_ENDED)])


def judge_file(path: Path) -> Verdict:
    """Return the verdict for a record file, skipping lines that a crash truncated.

    Raises:
        UsageError: the file is unreadable, is not a drill record, or has another format.
    """
    try:
        return judge_record(_read_entries(path))
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}", _HINT) from error
    except (ValueError, TypeError, AttributeError, ArithmeticError) as error:  # the file is untrusted
        raise UsageError(f"{path} is not a drill record: {error}", _HINT) from error


def _read_entries(path: Path) -> Iterator[RecordEntry]:
    with path.open("rb") as file:
        while line := file.readline(MAX_LINE_BYTES):
            entry = from_line(line)
            if isinstance(entry, BeginEntry) or (entry is None and b'"begin"' in line):
                _check_format(path, line)
            if entry is not None:
                yield validate_entry(entry, line)


def _check_format(path: Path, line: bytes) -> None:
    """Check the version on the raw line, because a newer first entry may not parse."""
    try:
        data = json.loads(line)
    except (ValueError, RecursionError):
        return
    version = data.get("format", FORMAT) if isinstance(data, dict) and data.get("entry") == BeginEntry.kind else FORMAT
    if version != FORMAT:
        raise UsageError(
            f"{path} is a record of format {version!r}, and this drkit reads {FORMAT}",
            f"judge it with the drkit that wrote it, {data.get('version', 'of unknown version')!s}",
        )


def validate_entry(entry: RecordEntry, line: bytes) -> RecordEntry:
    """Return the entry after checking the types and ranges of its fields.

    Raises:
        ValueError: a field is invalid.
    """
    _check_bounds(vars(entry), _MAX_DEPTH)
    _check_types(type(entry), line, entry.kind)
    if isinstance(entry, BeginEntry):
        _check_types(Drill, json.dumps(entry.drill).encode(), "invalid drill")
        _check_supported("expect", entry.drill["expect"], EXPECTATIONS)
        _check_supported("hold", entry.drill["hold"], INVARIANTS)
    return entry


def _check_types(model: type[Any], data: bytes, label: str) -> None:
    """Validate in JSON mode, in which strict validation accepts lists for tuples."""
    try:
        _ADAPTERS[model].validate_json(data, strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"]))
        raise ValueError(f"{label}: {location}: {first['msg']}") from error


def _check_supported(label: str, requirements: list[str], supported: tuple[str, ...]) -> None:
    """Reject unknown requirements, which would otherwise pass unchecked."""
    for requirement in requirements:
        if requirement not in supported:
            raise ValueError(f"{label}: {requirement!r} is not supported by this version of drkit")


def _check_bounds(value: Any, depth: int) -> None:
    """Reject NaN, huge numbers and excessive nesting."""
    if isinstance(value, dict | list | tuple):
        if not depth:
            raise ValueError("it is nested too deep")
        for item in value.values() if isinstance(value, dict) else value:
            _check_bounds(item, depth - 1)
    elif isinstance(value, int | float) and not abs(value) <= _MAX_NUMBER:
        raise ValueError(f"{value:.6g} is out of range")
