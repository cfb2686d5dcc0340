"""The breakdown of an outage into its causes.

Recovery steps run concurrently, so the outage is attributed to the last step before it ended. An event counts only if
it lies on the probe's own path and can produce the errors that the probe got. Each step is preceded by the steps that
it depends on:

- a load balancer's check waits for nothing;
- no loss is detected while the fault keeps the control plane down;
- endpoints are removed, and pods rescheduled, after the loss was detected;
- a promotion follows the operator's decision and the wait for the Lease;
- a database's endpoints and its waiting commits follow the promotion;
- if the fault was reverted after all of these, no failover took place.

An outage that starts as soon as the returned node receives requests is attributed to that return.

A short time from there to the first success is reconnection. All other time is "not explained", with the errors.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter
from typing import Final

from drkit.common.values import Ref
from drkit.drill import record
from drkit.drill.judge.entries import SentRequest
from drkit.drill.judge.event_times import FaultHistory, TimedEvent, find_promotions, find_rescheduled_pods, workload_of
from drkit.drill.resolved_scenario import SQL_KINDS, SQL_READ, Drill, Probe, RequestPath
from drkit.drill.verdict import (
    BALANCER,
    DETECTION,
    ENDPOINTS,
    LEASE,
    NO_API,
    OTHER,
    PROMOTION,
    RECONNECTION,
    REPLICATION,
    RESCHEDULING,
    RETURN,
    Outage,
    OutagePart,
)

_FAILURE_TAINTS = ("not-ready", "unreachable")
_STATUS_LAG_SECONDS = 1.0
_WATCH_LAG_SECONDS = 0.5
"""How long after the first success an event may be observed and still count as its cause.

A new primary serves requests before the cluster status names it. Other events are delayed only by the watch.
"""
_SAMPLING_ERROR_SECONDS = 3.0
"""How far the sampled start and end of a wait may be off."""
_ERROR_LOOKBACK_SECONDS = 5.0
"""The errors of this many seconds before an event must fit it."""
_RETURN_SECONDS = 3.0
"""How long a new endpoint may take to receive its first request."""
_CONNTRACK_SECONDS = 120.0
"""Linux's nf_conntrack_tcp_timeout_syn_sent. kube-proxy deletes no TCP entries (Kubernetes issue 101607)."""
_RECONNECT_SECONDS = 15.0
_POOLED_RECONNECT_SECONDS = 32.0
"""The longest time that counts as reconnection. PgBouncer by default tries a server for 15 s, then pauses for 15 s."""

_Step = tuple[str, float, str]
"""The name, end time and evidence of one part of an outage."""

SYNC_REP: Final = "IPC:SyncRep"
_NO_SLOTS: Final = re.compile(r"53300 |08P01 no more connections")
_SQLSTATE: Final = re.compile(r"([0-9][0-9A-Z]|XX|P0|F0|HV)[0-9A-Z]{3} ")
_SERVER_LOST: Final = ("08", "57P", "25006")
"""Connection exception, server stopping or starting, read-only transaction (PostgreSQL, appendix "Error Codes")."""
_REFUSED: Final = re.compile(r"certificate: |08P01 .*(config error|authentication failed)|(?!404|408)[234]\d\d\b")
"""Errors of a server that was reached. An ingress may answer 404 for a Service without endpoints."""


@dataclass(frozen=True)
class OutageCauses:
    """The events that may explain a drill's outages, in chronological order.

    Attributes:
        detections: nodes and pods that became not ready, and the resulting taints.
        failovers: the operator's decisions to change the primary.
        ends: events by the name of the outage part that they end.
        returns: the endpoints and load balancer targets that a targeted node got back after the revert.
    """

    detections: Sequence[TimedEvent]
    failovers: Sequence[TimedEvent]
    ends: dict[str, Sequence[TimedEvent]]
    returns: Sequence[TimedEvent]
    faults: FaultHistory

    def break_down(
        self, outage: Outage, probe: Probe, path: RequestPath, failed: Sequence[SentRequest]
    ) -> tuple[OutagePart, ...]:
        """Return the parts of an outage, without gaps. ``failed`` are the probe's failed requests, in order."""
        end = round(outage.first_failure + outage.seconds, 6) if outage.first_success is None else outage.first_success
        if end <= outage.first_failure:
            return ()
        search = _CauseSearch(events=self, outage=outage, end=end, kind=probe.kind, path=path, failed=failed)
        return tuple(_contiguous_parts(outage.first_failure, end, list(search.steps())))


@dataclass(frozen=True, kw_only=True)
class _CauseSearch:
    """The search for the causes of one outage."""

    events: OutageCauses
    outage: Outage
    end: float
    kind: str
    path: RequestPath
    failed: Sequence[SentRequest]

    def steps(self) -> Iterator[_Step]:
        begin = self.outage.first_failure
        name, timed = max(self._candidates(), key=lambda candidate: candidate[1].at, default=(OTHER, None))
        reverted = max((at for at in self.events.faults.revert_starts if begin < at < self.end), default=None)
        reconnects = False
        if reverted is not None and (timed is None or reverted > timed.at):
            yield OTHER, reverted, "no failover before the fault was reverted"
            reconnects = errors_fit_cause(self._errors(reverted, self.end), RECONNECTION)
        elif timed is not None:
            yield from self._wait_steps(timed) if name == REPLICATION else self._steps_until(name, timed)
            reconnects = self._is_reconnection(name, timed.at, self.end)
        if self.outage.first_success is None:
            yield OTHER, self.end, f"the outage did not end{self._errors_suffix}"
        elif reconnects:
            yield RECONNECTION, self.end, "until requests succeeded consistently"
        elif timed is None and (returned := self._early_traffic()):
            yield RETURN, self.end, f"it started after {returned.description}{self._errors_suffix}"
        elif timed is None and self._fits_stale_conntrack():
            yield OTHER, self.end, f"probably stale conntrack entries of a removed endpoint{self._errors_suffix}"
        else:
            yield OTHER, self.end, f"no observed event explains the recovery{self._errors_suffix}"

    @property
    def _errors_suffix(self) -> str:
        return f"; errors: {self.outage.top_errors}" if self.outage.top_errors else ""

    def _early_traffic(self) -> TimedEvent | None:
        """Return the event that sent requests to the returned node just before the first failure."""
        begin = self.outage.first_failure
        if not errors_fit_cause(self._errors(begin, self.end), RETURN):
            return None
        events = reversed(self._on_path(self.events.returns))
        return next((timed for timed in events if -_WATCH_LAG_SECONDS <= begin - timed.at <= _RETURN_SECONDS), None)

    def _fits_stale_conntrack(self) -> bool:
        """Return whether only some requests failed, while a reused source port could still lead to a lost pod."""
        begin = self.outage.first_failure
        removals = self._on_path(self.events.ends[ENDPOINTS])
        is_recent = any(0 < begin - timed.at <= _CONNTRACK_SECONDS for timed in removals)
        is_partial = self.outage.flapped > self.outage.failed
        return is_recent and is_partial and errors_fit_cause(self._errors(begin, self.end), ENDPOINTS)

    def _candidates(self) -> Iterator[tuple[str, TimedEvent]]:
        for name in (BALANCER, ENDPOINTS, RESCHEDULING, PROMOTION, LEASE):
            slack = _STATUS_LAG_SECONDS if name == PROMOTION and self.kind in SQL_KINDS else _WATCH_LAG_SECONDS
            if timed := self._latest(name, self.end + slack):
                yield name, timed
        for wait in self._on_path(self.events.ends[REPLICATION]):
            overlaps = wait_start(wait) < self.end and wait.at > self.outage.first_failure
            outlasts = self.outage.first_success is not None and wait.at > self.end + _SAMPLING_ERROR_SECONDS
            if overlaps and not outlasts:
                errors = self._errors(wait_start(wait), wait.at)
                if errors_fit_cause(errors, REPLICATION) and blocks_probe(wait, self.kind, self.path, errors):
                    yield REPLICATION, wait

    def _latest(self, name: str, until: float) -> TimedEvent | None:
        for timed in reversed(self._on_path(self.events.ends[name])):
            within = self.outage.first_failure < timed.at <= until
            if within and errors_fit_cause(self._errors(timed.at - _ERROR_LOOKBACK_SECONDS, timed.at), name):
                return timed
        return None

    def _steps_until(self, name: str, timed: TimedEvent) -> Iterator[_Step]:
        promoted = self._latest(PROMOTION, timed.at) if name == ENDPOINTS and self.kind in SQL_KINDS else None
        if promoted is not None:
            yield from self._steps_until(PROMOTION, promoted)
            if (detection := self._detection_step(name, timed.at))[0] == DETECTION:  # an operator can be faster
                yield detection
        elif name != BALANCER:
            yield from ((NO_API, back.at, back.description) for back in self.events.ends[NO_API] if back.at <= timed.at)
            yield self._detection_step(name, timed.at)
        if name == PROMOTION and (acquired := self._latest(LEASE, timed.at + _STATUS_LAG_SECONDS)):
            yield LEASE, min(acquired.at, timed.at), acquired.description
        yield name, timed.at, timed.description

    def _detection_step(self, name: str, at: float) -> _Step:
        # The loss may be detected before the first request fails.
        sent = self.events.faults.last_sent_before(self.outage.first_failure)
        since = self.outage.first_failure if sent is None else sent
        decisions = self._on_path(self.events.failovers)[::-1] if name in {PROMOTION, LEASE} else []
        for timed in (*decisions, *self._on_path(self.events.detections)):
            if since <= timed.at <= at:
                return DETECTION, timed.at, timed.description
        return OTHER, at, f"no failure detection was observed before {name}"

    def _wait_steps(self, wait: TimedEvent) -> Iterator[_Step]:
        started = wait_start(wait)
        details = wait.event.details
        promoted = self._latest(PROMOTION, started + _SAMPLING_ERROR_SECONDS)
        if promoted is not None:
            yield from self._steps_until(PROMOTION, promoted)
        if promoted is not None and self._is_reconnection(PROMOTION, promoted.at, started):
            yield RECONNECTION, started, "until the first request reached the new primary"
        elif started - self.outage.first_failure > _SAMPLING_ERROR_SECONDS:
            yield OTHER, started, f"no session was seen waiting yet{self._errors_suffix}"
        name = REPLICATION if details.get("event") == SYNC_REP else OTHER
        evidence = f"sessions on {details.get('instance')} waited for {details.get('event')}{self._errors_suffix}"
        yield name, wait.at, evidence

    def _is_reconnection(self, cause: str, since: float, until: float) -> bool:
        longest = _POOLED_RECONNECT_SECONDS if self.path.pooled else _RECONNECT_SECONDS
        return until - since <= longest and errors_fit_cause(self._errors(since, until), cause)

    def _on_path(self, events: Sequence[TimedEvent]) -> list[TimedEvent]:
        return [timed for timed in events if is_on_path(timed, self.path)]

    def _errors(self, since: float, until: float) -> list[str]:
        bounds = max(since, self.outage.first_failure), min(until, self.end)
        first, last = (bisect_left(self.failed, at, key=attrgetter("due")) for at in bounds)
        return [request.error for request in self.failed[first:last]]


def collect_causes(drill: Drill, events: Sequence[TimedEvent], faults: FaultHistory) -> OutageCauses:
    """Select the events that may explain outages. ``events`` must be in chronological order."""
    targets = {injection.target for injection in drill.injections}
    return OutageCauses(
        detections=[timed for timed in events if _is_detection(timed, targets)],
        failovers=[timed for timed in events if timed.kind == record.FAILING_OVER],
        ends={
            BALANCER: [timed for timed in events if timed.kind == record.TARGET_UNHEALTHY],
            ENDPOINTS: [
                timed for timed in events if timed.kind == record.ENDPOINT_REMOVED and _was_targeted(timed, targets)
            ],
            RESCHEDULING: find_rescheduled_pods(drill, events, faults),
            PROMOTION: find_promotions(events, faults),
            REPLICATION: waits_on_primaries(events),
            LEASE: [timed for timed in events if timed.kind == record.LEASE_ACQUIRED],
            NO_API: list(_returns_of_api(events, faults)),
        },
        returns=[timed for timed in events if _is_return(timed, targets, faults)],
        faults=faults,
    )


def _returns_of_api(events: Sequence[TimedEvent], faults: FaultHistory) -> Iterator[TimedEvent]:
    """Yield the end of each period without any news from the API that lasted until a fault was reverted."""
    from_api = (timed for timed in events if timed.kind.startswith(("api-", "node-", "pod-", "endpoint-")))
    for lost, back in pairwise(from_api):
        is_outage = (lost.kind, back.kind) == (record.API_LOST, record.API_RESTORED)
        if is_outage and any(lost.at < at < back.at for at in faults.revert_starts):
            yield back


def _is_return(timed: TimedEvent, targets: AbstractSet[str], faults: FaultHistory) -> bool:
    nodes = {record.ENDPOINT_ADDED: timed.node, record.TARGET_HEALTHY: timed.event.subject.rpartition(":")[0]}
    return nodes.get(timed.kind) in targets and any(at < timed.at for at in faults.revert_starts)


def _was_targeted(endpoint: TimedEvent, targets: AbstractSet[str]) -> bool:
    pod = f"{endpoint.event.subject.partition('/')[0]}/{endpoint.event.details.get('pod')}"
    # The endpoints of API servers name no node.
    return not endpoint.node or endpoint.node in targets or pod in targets


def _is_detection(timed: TimedEvent, targets: AbstractSet[str]) -> bool:
    if timed.kind == record.NODE_TAINTED:
        taint = timed.event.details.get("taint", "")
        return timed.event.subject in targets and (not taint or any(key in taint for key in _FAILURE_TAINTS))
    if timed.kind in {record.POD_NOT_READY, record.POD_DELETED, record.POD_REMOVED}:  # pods come and go all the time
        return bool({timed.node, timed.event.subject} & targets)
    return timed.kind == record.NODE_NOT_READY and timed.event.subject in targets


def _contiguous_parts(begin: float, end: float, steps: Sequence[_Step]) -> Iterator[OutagePart]:
    at = begin
    for name, until, description in steps:
        ended = min(max(at, until), end)
        if ended > at:
            yield OutagePart(name=name, started=at, ended=ended, evidence=description)
        at = ended


def is_on_path(timed: TimedEvent, path: RequestPath) -> bool:
    """Return whether an event concerns a component that the probe's requests depend on."""
    subject = timed.event.subject
    match timed.kind:
        case record.TARGET_UNHEALTHY | record.TARGET_HEALTHY:
            return subject.rpartition(":")[2] in path.ports
        case record.ENDPOINT_REMOVED | record.ENDPOINT_ADDED:
            return Ref.parse(subject) in path.services
        case record.NEW_PRIMARY | record.FAILING_OVER | record.WAIT_ENDED | record.LEASE_ACQUIRED:
            return Ref.parse(subject) in path.databases
        case record.NODE_NOT_READY | record.NODE_TAINTED:
            return True
    workload = workload_of(timed.event).split("/")
    return Ref(workload[0], workload[-1]) in (path.lost if timed.kind == record.POD_READY else path.workloads)


def errors_fit_cause(errors: Sequence[str], cause: str) -> bool:
    """Return whether a cause can produce at least half of these errors."""
    return 2 * sum(_can_produce(cause, error) for error in errors) >= len(errors)


def _can_produce(cause: str, error: str) -> bool:
    if _NO_SLOTS.match(error):
        return cause == REPLICATION
    if _REFUSED.match(error):
        return False
    if _SQLSTATE.match(error):
        return error.startswith(_SERVER_LOST)
    # Status 500 comes from an application, so the load balancer chose a target that works.
    return not (cause == BALANCER and error == "500")


def blocks_probe(wait: TimedEvent, kind: str, path: RequestPath, errors: Iterable[str]) -> bool:
    """Return whether the sessions that waited are the probe's own, or took the connections that it needs."""
    if any(_NO_SLOTS.match(error) for error in errors):
        return True
    clients = record.PROBES if kind in SQL_KINDS else record.APPLICATIONS
    # A read commits nothing. It waits only if the writes have filled its pool.
    return wait.event.details.get("clients") == clients and (kind != SQL_READ or path.pooled)


def wait_start(wait: TimedEvent) -> float:
    """Return when a wait started, in seconds since the start of the record."""
    return round(wait.at - max(0.0, float(wait.event.details["seconds"])), 6)


def waits_on_primaries(events: Iterable[TimedEvent]) -> list[TimedEvent]:
    """Return the waits, without those on a replaced primary: new requests did not reach that server."""
    primaries: dict[str, object] = {}
    waits = []
    for timed in events:
        cluster = timed.event.subject
        details = timed.event.details
        instance = details.get("instance")
        if timed.kind == record.NEW_PRIMARY:
            primaries[cluster] = details.get("to")
        elif timed.kind == record.WAIT_ENDED and primaries.get(cluster, instance) == instance:
            waits.append(timed)
    return waits
