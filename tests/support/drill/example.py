"""An example drill record with matching verdicts. The figures are invented, not measured."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache

from drkit.availability.drill import record
from drkit.availability.drill.record import (
    FAILED,
    OK,
    UNKNOWN,
    BeginEntry,
    ClusterEvent,
    EventDetails,
    FaultPhase,
    ProbeResult,
    RecordEntry,
)
from drkit.availability.drill.resolved_scenario import (
    NOTHING_LOST,
    ONE_PRIMARY,
    PROMOTED,
    RESCHEDULED,
    Drill,
    Injection,
    Probe,
)
from drkit.availability.drill.verdict import (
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
from drkit.common.clock import parse_timestamp

RUN = "20261122T024500Z-worker-with-primary-down"
SCENARIO = "worker-with-primary-down"
TITLE = "EXAMPLE, made-up figures: the worker with the PostgreSQL primary loses power"
LENGTH = 150.0
FAULT = 30.0
REVERTED = 95.0

PAGE = Probe(
    name="page/docfast.example",
    kind="http",
    where="https://docfast.example/health",
    every=0.1,
    timeout=2.0,
    window=15.0,
)
WRITE = Probe(
    name="sql-write/main-db",
    kind="sql-write",
    where="10.0.0.3:5432/drkit_drill",
    every=0.2,
    timeout=2.0,
    window=40.0,
    session=True,
)
API = Probe(
    name="kube-api/k3s-mgr", kind="kube-api", where="https://10.0.0.2:6443/readyz", every=0.2, timeout=2.0, window=10.0
)
CONTROL = Probe(name="control", kind="control", where="127.0.0.1", every=0.2, timeout=1.0, window=None)
DRILL = Drill(
    scenario=SCENARIO,
    title=TITLE,
    steady_seconds=20.0,
    probes=(PAGE, WRITE, API),
    injections=(Injection(fault="power-off", target="k3s-w2", after=0.0, duration=65.0),),
    needed=10,
    settle_seconds=120.0,
    expect=(PROMOTED, RESCHEDULED),
    invariants=(NOTHING_LOST, ONE_PRIMARY),
)
_OUTAGES = {PAGE.name: (30.6, 44.8), WRITE.name: (30.4, 54.2)}


def _outcome(probe: Probe, number: int, due: float) -> str:
    """During an outage, fail about half of the page requests and all writes, the first as unknown."""
    first, end = _OUTAGES.get(probe.name, (0.0, 0.0))
    if not first - 1e-6 <= due < end - 1e-6:
        return OK
    if probe is PAGE and (number * 7919) % 13 < 6 and first < due < end - 0.15:
        return OK
    return UNKNOWN if probe is WRITE and due < first + 1 else FAILED


def _latency_seconds(number: int, *, session: bool) -> float:
    """Return a latency that looks random, but is the same in every run."""
    base = 0.004 if session else 0.011
    jitter = 0.0007 * ((number * 7919) % 17)
    spike = 0.2 if number % 211 == 70 else 0
    return base + jitter + spike


def probe_requests(probe: Probe, *, session: bool = False) -> Iterator[ProbeResult]:
    for number in range(round(LENGTH / probe.every)):
        due = round(number * probe.every, 6)
        outcome = _outcome(probe, number, due)
        if outcome == OK:
            latency = _latency_seconds(number, session=session)
            error = ""
        else:
            latency = 2.0
            error = "timeout" if number % 5 else "refused"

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

    return [
        ClusterEvent(at, event_kind, subject, EventDetails.model_validate(details))
        for at, event_kind, subject, details in timeline
    ]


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
    begin = BeginEntry(0.0, RUN, parse_timestamp("2026-11-22T02:45:00.000Z"), DRILL, "0", "docfast", disposable=True)
    return [begin, *sorted([*body, *events()], key=lambda entry: entry.at)]


def _series(probe: Probe, *, session: bool = False) -> ProbeSeries:
    requests = list(probe_requests(probe, session=session))
    outages = _outages(probe, requests)
    longest = outages[0].seconds if outages else 0.0

    return ProbeSeries(
        probe=probe.name,
        kind=probe.kind,
        where=probe.where,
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
    )


def _outages(probe: Probe, requests: list[ProbeResult]) -> tuple[Outage, ...]:
    if probe.name not in _OUTAGES:
        return ()

    first, end = _OUTAGES[probe.name]
    within = [request for request in requests if first - 1e-6 <= request.due < end - 1e-6]
    failed = [request for request in within if request.outcome != OK]
    failures = len(failed)
    sent = len(within)
    flapped = len(within) - len(failed)

    return (
        Outage(
            first_failure=first,
            last_failure=failed[-1].due,
            first_success=end,
            seconds=round(end - first, 3),
            error=probe.every,
            failed=failures,
            sent=sent,
            flapped=flapped,
            parts=_PARTS[probe.name],
        ),
    )


_PARTS = {
    PAGE.name: (
        OutagePart(
            name=BALANCER,
            started=30.6,
            ended=44.6,
            evidence="the load balancer took k3s-w2:443 for unhealthy after 3 checks",
        ),
        OutagePart(name=RECONNECTION, started=44.6, ended=44.8, evidence="first of 10 successes in a row"),
    ),
    WRITE.name: (
        OutagePart(
            name=DETECTION,
            started=30.4,
            ended=46.1,
            evidence="node k3s-w2 not ready after 10.8 s; failing over after 16.1 s",
        ),
        OutagePart(name=PROMOTION, started=46.1, ended=47.9, evidence="main-db-2 promoted"),
        OutagePart(name=RECONNECTION, started=47.9, ended=52.6, evidence="the pooler answered from 10.42.1.5"),
        OutagePart(name=OTHER, started=52.6, ended=54.2, evidence="nothing was seen"),
    ),
}


@cache
def passed() -> Verdict:
    """Return a verdict with all windows met and no lost writes."""
    series = (_series(PAGE), _series(WRITE), _series(WRITE, session=True), _series(API), _series(CONTROL))
    writes = [request for session in (False, True) for request in probe_requests(WRITE, session=session)]

    return Verdict(
        run=RUN,
        scenario=SCENARIO,
        title=TITLE,
        cluster="docfast",
        started=parse_timestamp("2026-11-22T02:45:00.000Z"),
        outcome=PASSED,
        reasons=(),
        notes=("CloudNativePG is a stand-in here: its windows prove nothing of the real one",),
        faults=(
            FaultTimes(
                fault="power-off",
                target="k3s-w2",
                sent=FAULT,
                acknowledged=30.4,
                observed=31.2,
                reverted=REVERTED,
                message="the provider reports the server as off",
            ),
        ),
        milestones=(
            Milestone(kind=PROMOTED, subject="main-db-2", at=47.9, after=17.9),
            Milestone(kind=RESCHEDULED, subject="docfast/web-6c5d9-tt7kd", at=51.9, after=21.9),
        ),
        series=series,
        ledgers=(
            WriteSummary(
                probe=WRITE.name,
                acknowledged=sum(write.outcome == OK for write in writes),
                failed=sum(write.outcome == FAILED for write in writes),
                unknown=sum(write.outcome == UNKNOWN for write in writes),
                unknown_committed=2,
                missing=(("main-db-1", 0), ("main-db-2", 0)),
            ),
        ),
        ended=LENGTH,
        expect=DRILL.expect,
        invariants=DRILL.invariants,
    )


def exceeded() -> Verdict:
    """Return a verdict in which the page exceeded a window of 10 s."""
    verdict = passed()
    page = verdict.series[0].replace(window=10.0, beyond=4.2)
    reasons = (f"{PAGE.name} was down for 14.2 s, more than 10 s",)
    return verdict.replace(outcome=EXCEEDED, reasons=reasons, series=(page, *verdict.series[1:]))


def lost() -> Verdict:
    """Return a verdict with three lost writes."""
    verdict = passed()
    ledger = verdict.ledgers[0].replace(lost=(120, 121, 122), missing=(("main-db-1", 3), ("main-db-2", 3)))
    return verdict.replace(outcome=LOST, reasons=("3 acknowledged writes were lost",), ledgers=(ledger,))


def invalid() -> Verdict:
    """Return a verdict with an unconfirmed fault."""
    verdict = passed()
    faults = (verdict.faults[0].replace(observed=None, message="not seen within 20 s"),)
    reasons = ("power-off of k3s-w2 could not be confirmed", "the prober was late: 41 ms at the 99th percentile")
    return verdict.replace(outcome=INVALID, reasons=reasons, faults=faults)


def nightly_verdicts() -> list[Verdict]:
    """Return 13 verdicts that include a tightened window, an invalid run and exceeded windows."""
    lengths = (12.1, 13.4, 11.8, 14.2, 12.9, 31.0, 12.2, 13.8, 12.4, 14.9, 12.0, 13.1, 12.7)
    verdicts = []

    for night, seconds in enumerate(lengths):
        verdict = invalid() if night == 8 else passed()
        series = list(verdict.series)
        for index, factor in ((0, 1.0), (1, 1.7)):
            window = 14.0 if index == 0 and night >= 9 else series[index].window or 0.0
            outage = series[index].outages[0].replace(seconds=round(seconds * factor, 1))
            excess = round(outage.seconds - window, 3)
            series[index] = series[index].replace(
                outages=(outage,), longest=outage.seconds, window=window, beyond=excess
            )

        worst = max(measured.beyond or 0.0 for measured in series[:2])
        outcome = EXCEEDED if worst > 0 and verdict.outcome == PASSED else verdict.outcome

        day = f"202611{night + 10:02}T024500Z"
        run = f"{day}-{SCENARIO}"
        started = parse_timestamp(f"2026-11-{night + 10:02}T02:45:00.000Z")
        verdicts.append(verdict.replace(run=run, started=started, outcome=outcome, series=tuple(series)))

    return verdicts
