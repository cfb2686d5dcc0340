"""An example drill record with matching verdicts. The figures are invented, not measured."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Any

from drkit.drill import record
from drkit.drill.record import FAILED, OK, UNKNOWN, BeginEntry, ClusterEvent, FaultPhase, ProbeResult, RecordEntry
from drkit.drill.resolved_scenario import NOTHING_LOST, ONE_PRIMARY, PROMOTED, RESCHEDULED, Drill, Injection, Probe
from drkit.drill.verdict import (
    BALANCER,
    DETECTION,
    EXCEEDED,
    INVALID,
    LOST,
    OTHER,
    PASSED,
    PROMOTION,
    RECONNECTION,
    FaultTimes,
    Milestone,
    Outage,
    OutagePart,
    ProbeSeries,
    Verdict,
    WriteSummary,
)

RUN = "20261122T024500Z-worker-with-primary-down"
SCENARIO = "worker-with-primary-down"
TITLE = "EXAMPLE, made-up figures: the worker with the PostgreSQL primary loses power"
LENGTH = 150.0
FAULT, REVERTED = 30.0, 95.0

PAGE = Probe("page/docfast.example", "http", "https://docfast.example/health", 0.1, 2.0, 15.0)
WRITE = Probe("sql-write/main-db", "sql-write", "10.0.0.3:5432/drkit_drill", 0.2, 2.0, 40.0, session=True)
API = Probe("kube-api/k3s-mgr", "kube-api", "https://10.0.0.2:6443/readyz", 0.2, 2.0, 10.0)
CONTROL = Probe("control", "control", "127.0.0.1", 0.2, 1.0, None)
DRILL = Drill(
    SCENARIO,
    TITLE,
    20.0,
    (PAGE, WRITE, API),
    (Injection("power-off", "k3s-w2", 0.0, 65.0),),
    10,
    120.0,
    (PROMOTED, RESCHEDULED),
    (NOTHING_LOST, ONE_PRIMARY),
)
PREDICTED: dict[str, dict[str, Any]] = {
    PAGE.name: {"seconds": 17.0, "error": 5.0, "parts": [[BALANCER, 16.0], [RECONNECTION, 1.0]]},
    WRITE.name: {"seconds": 27.0, "error": 9.0, "parts": [[DETECTION, 17.5], [PROMOTION, 3.5], [RECONNECTION, 6.0]]},
}
_OUTAGES = {PAGE.name: (30.6, 44.8), WRITE.name: (30.4, 54.2)}


def _outcome(probe: Probe, number: int, due: float) -> str:
    """During an outage, fail about half of the page requests and all writes, the first as unknown."""
    first, end = _OUTAGES.get(probe.name, (0.0, 0.0))
    if not first - 1e-6 <= due < end - 1e-6:
        return OK
    if probe is PAGE and (number * 7919) % 13 < 6 and first < due < end - 0.15:
        return OK
    return UNKNOWN if probe is WRITE and due < first + 1 else FAILED


def probe_requests(probe: Probe, *, session: bool = False) -> Iterator[ProbeResult]:
    for number in range(round(LENGTH / probe.every)):
        due = round(number * probe.every, 6)
        outcome = _outcome(probe, number, due)
        latency = (0.004 if session else 0.011) + 0.0007 * ((number * 7919) % 17) + (0.2 if number % 211 == 70 else 0)
        latency = 2.0 if outcome != OK else latency
        error = "" if outcome == OK else "timeout" if number % 5 else "refused"
        yield ProbeResult(
            round(due + latency, 6), probe.name, number, due, due + 0.0004, outcome, session=session, message=error
        )


def events() -> list[ClusterEvent]:
    """Return the cluster events that a watcher would record."""
    timeline = [
        (40.8, record.NODE_NOT_READY, "k3s-w2", {}),
        (41.0, record.ENDPOINT_REMOVED, "docfast/web", {"address": "10.42.2.14"}),
        (41.1, record.ENDPOINT_REMOVED, "kube-system/traefik", {"address": "10.42.2.3"}),
        (41.1, record.POD_NOT_READY, "docfast/web-6c5d9-x8v2p", {"node": "k3s-w2"}),
        (41.2, record.POD_NOT_READY, "postgres/main-db-1", {"node": "k3s-w2"}),
        (41.2, record.POD_NOT_READY, "postgres/main-db-pooler-7f9c-2m4bx", {"node": "k3s-w2"}),
        (44.6, record.TARGET_UNHEALTHY, "k3s-w2:443", {}),
        (46.1, record.FAILING_OVER, "postgres/main-db", {"from": "main-db-1", "to": "main-db-2"}),
        (47.9, record.NEW_PRIMARY, "postgres/main-db", {"from": "main-db-1", "to": "main-db-2"}),
        (51.2, record.POD_DELETED, "docfast/web-6c5d9-x8v2p", {"node": "k3s-w2"}),
        (51.9, record.POD_CREATED, "docfast/web-6c5d9-tt7kd", {"node": "k3s-w1"}),
        (56.0, record.POD_READY, "docfast/web-6c5d9-tt7kd", {"node": "k3s-w1"}),
        (103.2, record.NODE_READY, "k3s-w2", {}),
        (107.0, record.TARGET_HEALTHY, "k3s-w2:443", {}),
        (112.4, record.POD_READY, "postgres/main-db-1", {"node": "k3s-w2"}),
    ]
    return [ClusterEvent(at, event_kind, subject, details) for at, event_kind, subject, details in timeline]


def entries() -> list[RecordEntry]:
    """Return the complete record in chronological order."""
    body: list[RecordEntry] = [
        *probe_requests(PAGE),
        *probe_requests(WRITE),
        *probe_requests(WRITE, session=True),
        *probe_requests(API),
        *probe_requests(CONTROL),
    ]
    phases = ((29.2, record.ARMED), (FAULT, record.SENT), (30.4, record.ACKNOWLEDGED), (31.2, record.CONFIRMED))
    body += [FaultPhase(at, 0, phase) for at, phase in phases]
    body += [FaultPhase(94.1, 0, record.REVERTING), FaultPhase(REVERTED, 0, record.REVERTED)]
    begin = BeginEntry(
        0.0, RUN, "2026-11-22T02:45:00.000Z", DRILL.as_json(), "0", "docfast", lab=True, predicted=PREDICTED
    )
    return [begin, *sorted([*body, *events()], key=lambda entry: entry.at)]


def _series(probe: Probe, *, session: bool = False) -> ProbeSeries:
    requests = list(probe_requests(probe, session=session))
    outages = _outages(probe, requests)
    longest = outages[0].seconds if outages else 0.0
    expected = PREDICTED.get(probe.name, {})
    return ProbeSeries(
        probe.name,
        probe.kind,
        probe.where,
        session=session,
        every=probe.every,
        window=probe.window,
        sent=len(requests),
        failed=sum(request.outcome == FAILED for request in requests),
        unknown=sum(request.outcome == UNKNOWN for request in requests),
        outages=outages,
        longest=longest,
        beyond=None if probe.window is None else round(longest - probe.window, 3),
        lateness_p99=0.0009,
        latency_p50=0.009 if session else 0.017,
        latency_p99=0.023,
        predicted=expected.get("seconds"),
        predicted_error=expected.get("error"),
    )


def _outages(probe: Probe, requests: list[ProbeResult]) -> tuple[Outage, ...]:
    if probe.name not in _OUTAGES:
        return ()
    first, end = _OUTAGES[probe.name]
    within = [request for request in requests if first - 1e-6 <= request.due < end - 1e-6]
    failed = [request for request in within if request.outcome != OK]
    counts = (len(failed), len(within), len(within) - len(failed))
    return (Outage(first, failed[-1].due, end, round(end - first, 3), probe.every, *counts, _PARTS[probe.name]),)


_PARTS = {
    PAGE.name: (
        OutagePart(BALANCER, 30.6, 44.6, "the load balancer took k3s-w2:443 for unhealthy after 3 checks"),
        OutagePart(RECONNECTION, 44.6, 44.8, "first of 10 successes in a row"),
    ),
    WRITE.name: (
        OutagePart(DETECTION, 30.4, 46.1, "node k3s-w2 not ready after 10.8 s; failing over after 16.1 s"),
        OutagePart(PROMOTION, 46.1, 47.9, "main-db-2 promoted"),
        OutagePart(RECONNECTION, 47.9, 52.6, "the pooler answered from 10.42.1.5"),
        OutagePart(OTHER, 52.6, 54.2, "nothing was seen"),
    ),
}


@cache
def passed() -> Verdict:
    """Return a verdict with all windows met and no lost writes."""
    series = (_series(PAGE), _series(WRITE), _series(WRITE, session=True), _series(API), _series(CONTROL))
    writes = [request for session in (False, True) for request in probe_requests(WRITE, session=session)]
    return Verdict(
        RUN,
        SCENARIO,
        TITLE,
        "docfast",
        "2026-11-22T02:45:00.000Z",
        PASSED,
        (),
        ("CloudNativePG is a stand-in here: its windows prove nothing of the real one",),
        (FaultTimes("power-off", "k3s-w2", FAULT, 30.4, 31.2, REVERTED, "the provider reports the server as off"),),
        (
            Milestone(PROMOTED, "main-db-2", 47.9, 17.9),
            Milestone(RESCHEDULED, "docfast/web-6c5d9-tt7kd", 51.9, 21.9),
        ),
        series,
        (
            WriteSummary(
                WRITE.name,
                sum(write.outcome == OK for write in writes),
                sum(write.outcome == FAILED for write in writes),
                sum(write.outcome == UNKNOWN for write in writes),
                unknown_committed=2,
                missing=(("main-db-1", 0), ("main-db-2", 0)),
            ),
        ),
        LENGTH,
        DRILL.expect,
        DRILL.hold,
    )


def exceeded() -> Verdict:
    """Return a verdict in which the page exceeded a window of 10 s."""
    verdict = passed()
    page = replace(verdict.series[0], window=10.0, beyond=4.2)
    reasons = (f"{PAGE.name} was down for 14.2 s, more than 10 s",)
    return replace(verdict, outcome=EXCEEDED, reasons=reasons, series=(page, *verdict.series[1:]))


def lost() -> Verdict:
    """Return a verdict with three lost writes."""
    verdict = passed()
    ledger = replace(verdict.ledgers[0], lost=(120, 121, 122), missing=(("main-db-1", 3), ("main-db-2", 3)))
    return replace(verdict, outcome=LOST, reasons=("3 acknowledged writes were lost",), ledgers=(ledger,))


def invalid() -> Verdict:
    """Return a verdict with an unconfirmed fault."""
    verdict = passed()
    faults = (replace(verdict.faults[0], observed=None, message="not seen within 20 s"),)
    reasons = ("power-off of k3s-w2 could not be confirmed", "the prober was late: 41 ms at the 99th percentile")
    return replace(verdict, outcome=INVALID, reasons=reasons, faults=faults)


def nightly_verdicts() -> list[Verdict]:
    """Return 13 verdicts that include a tightened window, an invalid run and exceeded windows."""
    lengths = (12.1, 13.4, 11.8, 14.2, 12.9, 31.0, 12.2, 13.8, 12.4, 14.9, 12.0, 13.1, 12.7)
    verdicts = []
    for night, seconds in enumerate(lengths):
        verdict = invalid() if night == 8 else passed()
        series = list(verdict.series)
        for index, factor in ((0, 1.0), (1, 1.7)):
            window = 14.0 if index == 0 and night >= 9 else series[index].window or 0.0
            outage = replace(series[index].outages[0], seconds=round(seconds * factor, 1))
            excess = round(outage.seconds - window, 3)
            series[index] = replace(
                series[index], outages=(outage,), longest=outage.seconds, window=window, beyond=excess
            )
        worst = max(measured.beyond or 0.0 for measured in series[:2])
        outcome = EXCEEDED if worst > 0 and verdict.outcome == PASSED else verdict.outcome
        day = f"202611{night + 10:02}T024500Z"
        run, started = f"{day}-{SCENARIO}", f"2026-11-{night + 10:02}T02:45:00.000Z"
        verdicts.append(replace(verdict, run=run, started=started, outcome=outcome, series=tuple(series)))
    return verdicts
