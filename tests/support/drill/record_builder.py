"""Synthetic drill records for tests of the judge and the reports.

A record starts out with a control probe, one fault on one node, and an end. Tests add the rest::

    entries = (
        RecordBuilder()
        .probe("page/docfast.example", HTTP, every=0.1, window=15, outages=[(0.2, 14.2)])
        .probe("write/main-db", SQL_WRITE, every=0.2, window=30, outages=[(0.3, 18.1)])
        .event(12.0, NODE_NOT_READY, "k3s-w1")
        .promotion(started=12.5, finished=17.9)
        .expecting(PROMOTED)
        .requiring(NOTHING_LOST, ONE_PRIMARY)
        .entries()
    )

Times of outages and events are seconds after the fault was sent.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from drkit.availability.drill import record
from drkit.availability.drill.record import (
    BeginEntry,
    ClusterEvent,
    EndEntry,
    EventDetails,
    FaultPhase,
    InstanceRows,
    ProbeResult,
    ProberUsage,
    RecordEntry,
    SteadyStateCheck,
    record_journal,
)
from drkit.availability.drill.resolved_scenario import (
    API_SERVICE,
    CONTROL_PROBE,
    DNS,
    HTTP,
    KUBE_API,
    SQL_READ,
    SQL_WRITE,
    TCP,
    Drill,
    Injection,
    Probe,
    RequestPath,
)
from drkit.common.clock import parse_timestamp
from drkit.common.values import Ref

OLD_PRIMARY = "postgres/main-db-1"
NEW_PRIMARY = "postgres/main-db-2"
OLD_SERVER = "10.42.1.5"
NEW_SERVER = "10.42.2.7"
WORKER = "k3s-w1"
LATENCY = 0.02
"""The response time of a successful request, in seconds."""
_APP = (Ref("docfast", "docfast"),)
_DNS = (Ref("kube-system", "coredns"),)
_DATABASE = (Ref("postgres", "main-db"),)
_SQL = RequestPath(
    services=(Ref("postgres", "main-db-pooler"), Ref("postgres", "main-db-rw")),
    workloads=(Ref("postgres", "main-db-pooler"), *_DATABASE),
    databases=_DATABASE,
    pooled=True,
)
PATHS = {
    HTTP: RequestPath(ports=("443",), services=_APP, workloads=_APP, lost=_APP, databases=_DATABASE),
    TCP: RequestPath(ports=("443",)),
    DNS: RequestPath(services=(Ref("kube-system", "kube-dns"),), workloads=_DNS, lost=_DNS),
    KUBE_API: RequestPath(services=(API_SERVICE,)),
    SQL_READ: _SQL,
    SQL_WRITE: _SQL,
}
"""The path of each kind of probe. The application and CoreDNS have one pod each."""


@dataclass
class RecordBuilder:
    """A builder for the record of a drill that passes unless failures are added.

    Attributes:
        fault_at: seconds from the start of the record to the fault.
        duration: seconds from the fault to its revert.
        after: seconds from the revert until the probes stop.
    """

    scenario: str = "worker-down"
    title: str = "A worker loses its power"
    steady: float = 10.0
    fault_at: float = 12.0
    duration: float = 40.0
    after: float = 20.0
    settle: float = 60.0
    needed: int = 3
    target: str = WORKER
    caveats: tuple[str, ...] = ()
    probes: list[Probe] = field(default_factory=list)
    requests: list[ProbeResult] = field(default_factory=list)
    rows: list[InstanceRows] = field(default_factory=list)
    events: list[ClusterEvent] = field(default_factory=list)
    expect: tuple[str, ...] = ()
    invariants: tuple[str, ...] = ()
    during: str = ""
    promoted_at: float = math.inf

    @property
    def reverted_at(self) -> float:
        return self.fault_at + self.duration

    @property
    def stopped_at(self) -> float:
        return self.reverted_at + self.after

    def probe(
        self,
        name: str,
        kind: str,
        *,
        every: float = 0.5,
        window: float | None = 15.0,
        outages: Sequence[tuple[float, float]] = (),
        session: bool = False,
        timeout: float = 1.0,
    ) -> Self:
        """Add a probe that fails during ``outages``, given as (seconds after the fault, duration).

        Writes use rows 0, 1, 2 and so on. Writes in the last tenth of an outage have an unknown outcome.
        """
        self.probes.append(
            Probe(
                name=name,
                kind=kind,
                where=f"{kind}://{name}",
                every=every,
                timeout=timeout,
                window=window,
                session=session,
            )
        )

        numbers = range(int(self.stopped_at / every))
        self.requests += [self._request(self.probes[-1], number, outages, session=False) for number in numbers]
        if session:
            self.requests += [self._request(self.probes[-1], number, outages, session=True) for number in numbers]
        return self

    def _request(
        self, probe: Probe, number: int, outages: Sequence[tuple[float, float]], *, session: bool
    ) -> ProbeResult:
        due = round(number * probe.every, 6)
        sent = round(due + 0.0004, 6)
        since = round(due - self.fault_at, 6)
        outage = next(((start, seconds) for start, seconds in outages if start <= since < start + seconds), None)

        if outage is not None:
            start, seconds = outage
            unknown = probe.kind == SQL_WRITE and since >= start + 0.9 * seconds
            outcome = record.UNKNOWN if unknown else record.FAILED
            result = ProbeResult(
                due + probe.timeout, probe.name, number, due, sent, outcome, session=session, message="timeout"
            )
        else:
            result = ProbeResult(round(due + LATENCY, 6), probe.name, number, due, sent, record.OK, session=session)

        if probe.kind == SQL_WRITE:
            row = number
            if probe.session:  # new connections write the even rows, and the long-lived one writes the odd rows
                row = 2 * number + 1 if session else 2 * number
            result = replace(result, row=row)

        if probe.kind in {SQL_READ, SQL_WRITE} and result.outcome == record.OK:
            promoted = since >= self.promoted_at
            result = replace(result, server=NEW_SERVER if promoted else OLD_SERVER, timeline=2 if promoted else 1)
        return result

    def promotion(self, started: float, finished: float) -> Self:
        """Add a failover. SQL probes that are added later reach the new primary from ``finished`` on."""
        _, old_pod = OLD_PRIMARY.split("/")
        _, new_pod = NEW_PRIMARY.split("/")
        details = {"from": old_pod, "to": new_pod}

        self.promoted_at = finished
        self.event(started, record.FAILING_OVER, "postgres/main-db", **details)
        return self.event(finished, record.NEW_PRIMARY, "postgres/main-db", **details)

    def event(self, after: float, kind: str, subject: str, *, stamp: str = "", **details: str) -> Self:
        """Add a cluster event, observed ``after`` seconds after the fault."""
        self.events.append(
            ClusterEvent(
                round(self.fault_at + after, 6),
                kind,
                subject,
                EventDetails.model_validate(details),
                parse_timestamp(stamp) if stamp else None,
            )
        )
        return self

    def expecting(self, *events: str) -> Self:
        """Add events that the drill must observe."""
        self.expect += events
        return self

    def requiring(self, *invariants: str) -> Self:
        """Add invariants that must hold."""
        self.invariants += invariants
        return self

    def instance(self, name: str, role: str, *, missing: Sequence[int] = (), probe: str = "", error: str = "") -> Self:
        """Add an instance that has all acknowledged rows except ``missing``.

        If no instance is added, the record has two instances with all rows.
        """
        probe_name = probe or next(probe.name for probe in self.probes if probe.kind == SQL_WRITE)
        stored = sorted(set(self.acknowledged(probe_name)) - set(missing))
        self.rows.append(
            InstanceRows(self.stopped_at + 1, probe_name, name, role, () if error else ranges(stored), {}, error)
        )
        return self

    def acknowledged(self, probe: str) -> list[int]:
        """Return the numbers of a probe's acknowledged rows."""
        return [
            request.row
            for request in self.requests
            if request.probe == probe and request.outcome == record.OK and request.row is not None
        ]

    def drill(self) -> Drill:
        injection = Injection(
            fault="power-off", target=self.target, after=self.fault_at - self.steady, duration=self.duration
        )
        return Drill(
            scenario=self.scenario,
            title=self.title,
            steady_seconds=self.steady,
            probes=tuple(self.probes),
            injections=(injection,),
            needed=self.needed,
            settle_seconds=self.settle,
            expect=self.expect,
            invariants=self.invariants,
            during=self.during,
        )

    def entries(self) -> list[RecordEntry]:
        """Return the entries in the order in which a drill would write them."""
        drill = self.drill()
        begin = BeginEntry(
            at=0.0,
            run=f"20261122T024500Z-{self.scenario}",
            started=parse_timestamp("2026-11-22T02:45:00.000Z"),
            drill=drill,
            version="0.7.0",
            cluster="docfast",
            disposable=True,
            caveats=self.caveats,
            paths={probe.name: PATHS[probe.kind] for probe in self.probes if probe.kind in PATHS},
        )

        control = [
            self._request(CONTROL_PROBE, number, (), session=False)
            for number in range(round(self.stopped_at / CONTROL_PROBE.every))
        ]
        between = [*self.requests, *control, *self.events, *self._phases(), *self._steady()]
        body = [*between, *(self.rows or self._all_rows()), ProberUsage(self.stopped_at, 3.1, self.stopped_at)]
        return [begin, *sorted(body, key=lambda entry: entry.at), EndEntry(self.stopped_at + 2, record.DONE)]

    def write(self, path: Path) -> Path:
        path.unlink(missing_ok=True)
        record_journal(path).extend(self.entries())
        return path

    def _phases(self) -> list[FaultPhase]:
        sent = self.fault_at
        reverted = self.reverted_at
        return [
            FaultPhase(sent - 1, 0, record.ARMED, "timer drkit-revert on k3s-mgr"),
            FaultPhase(sent, 0, record.SENT),
            FaultPhase(sent + 0.3, 0, record.ACKNOWLEDGED, "power-off accepted"),
            FaultPhase(sent + 1.1, 0, record.CONFIRMED, "the host does not answer"),
            FaultPhase(reverted - 0.5, 0, record.REVERTING),
            FaultPhase(reverted, 0, record.REVERTED, "powered on"),
        ]

    def _steady(self) -> list[SteadyStateCheck]:
        return [
            SteadyStateCheck(self.fault_at - 1, record.BEFORE, healthy=True),
            SteadyStateCheck(self.reverted_at + self.after / 2, record.AFTER, healthy=True),
        ]

    def _all_rows(self) -> list[InstanceRows]:
        entries = []
        for probe in self.probes:
            if probe.kind == SQL_WRITE:
                stored = ranges(sorted(self.acknowledged(probe.name)))
                roles = ("primary", "replica") if math.isinf(self.promoted_at) else ("replica", "primary")
                for name, role in zip((OLD_PRIMARY, NEW_PRIMARY), roles, strict=True):
                    entries.append(InstanceRows(self.stopped_at + 1, probe.name, name, role, stored))
        return entries


def ranges(rows: Sequence[int]) -> tuple[tuple[int, int], ...]:
    """Compact sorted numbers into closed ranges."""
    spans: list[tuple[int, int]] = []
    for row in rows:
        if spans:
            first, last = spans[-1]
            if row == last + 1:
                spans[-1] = (first, row)
                continue
        spans.append((row, row))
    return tuple(spans)


def typical_drill() -> RecordBuilder:
    """Return a passing drill in which the primary's worker loses power and a replica is promoted."""
    return (
        RecordBuilder()
        .promotion(started=12.5, finished=17.9)
        .probe("page/docfast.example", "http", every=0.1, window=15.0, outages=[(0.2, 14.2)], session=True)
        .probe("write/main-db", "sql-write", every=0.2, window=30.0, outages=[(0.2, 18.2)])
        .event(10.1, record.NODE_NOT_READY, WORKER, stamp="2026-11-22T02:45:22Z")
        .event(10.2, record.ENDPOINT_REMOVED, "docfast/docfast", pod="docfast-1", node=WORKER)
        .event(14.3, record.TARGET_UNHEALTHY, f"{WORKER}:443")
        .expecting("promoted")
        .requiring("no acknowledged write lost", "one primary")
    )
