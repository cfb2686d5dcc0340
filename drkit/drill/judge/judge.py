"""The judge's entry point. The rules are listed in the package docstring. Pure."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

from drkit.drill.judge.collected import collect
from drkit.drill.judge.faults import faults
from drkit.drill.judge.finding import exceeded, invalid, length, note, weigh
from drkit.drill.judge.happened import backed_up, happened, missed, promotions, rescheduled, unwatched
from drkit.drill.judge.ledger import ledgers, without
from drkit.drill.judge.outages import Pace, outages
from drkit.drill.judge.parts import explained
from drkit.drill.judge.patches import kept, patches
from drkit.drill.judge.series import percentile, series, wanted
from drkit.drill.judge.sights import sights
from drkit.drill.judge.soundness import of_run, of_series, shown
from drkit.drill.judge.way import beside_it, reached
from drkit.drill.judge.windows import window
from drkit.drill.record import AFTER, BACKUP_ENDED
from drkit.drill.request_path import from_record
from drkit.drill.values import CONTROL, CONTROL_PROBE, from_json, series_name
from drkit.drill.verdict import INVALID, Verdict, of_stand_ins

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from drkit.drill.judge.collected import Collected
    from drkit.drill.judge.faults import Faults
    from drkit.drill.judge.finding import Finding
    from drkit.drill.judge.parts import Explained
    from drkit.drill.record import Entry
    from drkit.drill.values import Drill
    from drkit.drill.verdict import Series


_USUAL = 0.9
"""The percentile of latencies before the fault that counts as normal. It excludes outliers."""


def judge(entries: Iterable[Entry]) -> Verdict:
    """Return the verdict for a record's entries. Their order does not matter.

    Raises:
        ValueError: the entries are not a valid drill record.
    """
    grouped = collect(entries)
    begin, drill = grouped.begin, _drill(grouped)
    ended = grouped.last if grouped.end is None else grouped.end.at
    history, events = faults(drill, grouped.phases), sights(begin, grouped.events)
    promoted, moved = promotions(events, history), rescheduled(drill, events, history)
    recoveries = happened(promoted, moved, history)
    ledger_checks, patch_status = ledgers(drill, grouped), patches(grouped.events)
    results, findings = _series(drill, grouped, history, explained(drill, events, history), ended)
    findings = [
        *of_run(drill, grouped, history),
        *findings,
        *_whole(drill, grouped, history),
        *missed(drill, recoveries),
        *backed_up(drill, grouped.events),
        *unwatched(events),
        *kept(drill, patch_status),
        *without(drill),
        *(finding for check in ledger_checks for finding in check.findings),
        *_stand_ins(begin.stand_ins),
    ]
    outcome, reasons, notes = weigh(findings)
    return Verdict(
        run=begin.run,
        scenario=drill.scenario,
        title=drill.title,
        cluster=begin.cluster,
        started=begin.started,
        outcome=outcome,
        reasons=reasons,
        notes=notes,
        faults=history.seen,
        happened=tuple(recoveries),
        series=tuple(results),
        ledgers=tuple(check.ledger for check in ledger_checks),
        ended=ended,
        expect=drill.expect,
        hold=drill.hold,
        patches=patch_status,
        stand_ins=begin.stand_ins,
        unsound=any(finding.outcome == INVALID for finding in findings),
    )


def _drill(collected: Collected) -> Drill:
    """Return the recorded drill, including the control probe."""
    drill = from_json(collected.begin.drill)
    try:
        valid = drill.needed >= 1 and all(probe.every > 0 and probe.timeout > 0 for probe in drill.probes)
        valid = valid and all(probe.window is None or probe.window >= 0 for probe in drill.probes)
    except TypeError:
        valid = False
    if not valid:
        raise ValueError("invalid drill: the probe timings are out of range")
    if any(probe.kind == CONTROL for probe in drill.probes):
        return drill
    return replace(drill, probes=(*drill.probes, CONTROL_PROBE))


def _series(
    drill: Drill, collected: Collected, met: Faults, why: Explained, ended: float
) -> tuple[list[Series], list[Finding]]:
    """Judge the series one by one, so that only one is unpacked in memory at a time."""
    results: list[Series] = []
    findings: list[Finding] = []
    since = -math.inf if met.first is None else met.first
    times = shown(drill, collected, met, ended)
    expected = list(wanted(drill))
    baselines: dict[str, float] = {}
    for spec in expected:
        packed = collected.questions.get((spec.probe.name, spec.session))
        requests = packed.in_order() if packed else []
        skipped = sorted(packed.unasked) if packed else []
        findings += of_series(spec, requests, skipped, packed.why if packed else "", times)
        baseline = percentile(sorted(request.at - request.due for request in requests if request.ok and request.at <= since), _USUAL)
        # A lost session must reconnect, so allow it the latency of the probe's new connections, judged just before.
        baseline = baselines[spec.probe.name] = max(baseline, baselines.get(spec.probe.name, 0.0))
        # A response slower than the window is a failure, regardless of the probe's timeout.
        criteria = Pace(spec.probe.every, drill.needed, baseline, spec.probe.window or math.inf)
        detected = outages([request for request in reached(spec, requests) if request.at > since], criteria, skipped)
        findings += beside_it(spec, requests, detected)
        path = from_record(collected.begin.paths, spec.probe)
        failed = [request for request in reached(spec, requests) if not request.ok]
        detected = [replace(outage, parts=why.parts(outage, spec.probe, path, failed)) for outage in detected]
        predicted = None if spec.session else collected.begin.predicted.get(spec.probe.name)
        results.append(series(spec, requests, detected, skipped, predicted))
        findings += window(spec.name, results[-1])
    known = {(spec.probe.name, spec.session) for spec in expected}
    for name, session in sorted(collected.questions.keys() - known):
        findings.append(note(f"ignored requests of {series_name(name, session=session)}: not part of this drill"))
    return results, findings


def _whole(drill: Drill, collected: Collected, met: Faults) -> Iterator[Finding]:
    """Check that the cluster recovered in time. A failure to recover counts as exceeded, not as invalid."""
    if met.undone is None:
        if met.first is not None:
            yield invalid("the fault was never reverted, so recovery could not be checked")
        return
    healthy_since: float | None = None
    message, checked = "", False
    for health in collected.steady:
        if health.when == AFTER and health.at >= met.undone:
            checked, message = True, health.said
            healthy_since = (health.at if healthy_since is None else healthy_since) if health.holds else None
    if not checked:
        yield invalid("cluster health was not recorded after the fault")
    elif healthy_since is None:
        yield exceeded(f"the cluster did not become healthy again after the fault{f': {message}' if message else ''}")
    elif healthy_since - (start := _looked_since(collected, met.undone)) > drill.settle_seconds:
        yield exceeded(
            f"the cluster became healthy again {length(healthy_since - start)} after the fault was reverted,"
            f" {length(drill.settle_seconds)} were allowed"
        )


def _looked_since(collected: Collected, undone: float) -> float:
    """Return when the health checks began. They wait for a concurrent backup to finish."""
    return max([undone, *(event.at for event in collected.events if event.what == BACKUP_ENDED)])


def _stand_ins(stand_ins: Iterable[str]) -> Iterator[Finding]:
    if caveat := of_stand_ins(stand_ins):
        yield note(caveat)
