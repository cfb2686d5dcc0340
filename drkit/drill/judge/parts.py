"""The breakdown of an outage into its causes. Pure.

Recovery steps run concurrently, so the outage is attributed to the last step before it ended. An event counts only if
it lies on the probe's own path and can produce the errors that the probe got. Each step is preceded by the steps that
it depends on:

- a load balancer's check waits for nothing;
- endpoints are removed, and pods rescheduled, after the loss was detected;
- a promotion follows the operator's decision; a database's endpoints and its waiting commits follow the promotion;
- if the fault was reverted after all of these, no failover took place.

A short time from there to the first success is reconnection. All other time is "not explained", with the errors.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING

from drkit.drill import record
from drkit.drill.judge import evidence
from drkit.drill.judge.happened import promotions, rescheduled
from drkit.drill.values import SQL_READ, SQL_WRITE
from drkit.drill.verdict import (
    BALANCER,
    DETECTION,
    ENDPOINTS,
    OTHER,
    PROMOTION,
    RECONNECTION,
    REPLICATION,
    RESCHEDULING,
    Part,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from collections.abc import Set as AbstractSet

    from drkit.drill.judge.collected import Question
    from drkit.drill.judge.faults import Faults
    from drkit.drill.judge.sights import Sight
    from drkit.drill.request_path import RequestPath
    from drkit.drill.values import Drill, Probe
    from drkit.drill.verdict import Outage

_SQL = frozenset({SQL_READ, SQL_WRITE})
_TAINTS = ("not-ready", "unreachable")
_STATUS_SECONDS, _WATCH_SECONDS = 1.0, 0.5
"""How long after the first success an event may be observed and still count as its cause.

A new primary serves requests before the cluster status names it. Other events are delayed only by the watch.
"""
_SAMPLE_SECONDS = 3.0
"""How far the sampled start and end of a wait may be off."""
_ERROR_SECONDS = 5.0
"""The errors of this many seconds before an event must fit it."""
_RECONNECT_SECONDS, _POOLED_SECONDS = 15.0, 32.0
"""The longest time that counts as reconnection. PgBouncer by default tries a server for 15 s, then pauses for 15 s."""

_Step = tuple[str, float, str]
"""The name, end time and evidence of one part of an outage."""


@dataclass(frozen=True)
class Explained:
    """The events that may explain a drill's outages, in chronological order.

    Attributes:
        detections: nodes and pods that became not ready, and the resulting taints.
        failovers: the operator's decisions to change the primary.
        ends: events by the name of the outage part that they end.
    """

    noticed: Sequence[Sight]
    wanted: Sequence[Sight]
    ends: dict[str, Sequence[Sight]]
    faults: Faults

    def parts(self, outage: Outage, probe: Probe, path: RequestPath, failed: Sequence[Question]) -> tuple[Part, ...]:
        """Return the parts of an outage, without gaps. ``failed`` are the probe's failed requests, in order."""
        end = round(outage.first_failure + outage.seconds, 6) if outage.first_success is None else outage.first_success
        if end <= outage.first_failure:
            return ()
        search = _Search(events=self, outage=outage, end=end, kind=probe.kind, path=path, failed=failed)
        return tuple(_contiguous(outage.first_failure, end, list(search.steps())))


@dataclass(frozen=True, kw_only=True)
class _Search:
    """The search for the causes of one outage."""

    events: Explained
    outage: Outage
    end: float
    kind: str
    path: RequestPath
    failed: Sequence[Question]

    def steps(self) -> Iterator[_Step]:
        begin = self.outage.first_failure
        name, timed = max(self._candidates(), key=lambda candidate: candidate[1].at, default=(OTHER, None))
        reverted = max((at for at in self.events.faults.undoing if begin < at < self.end), default=None)
        reconnects = False
        if reverted is not None and (timed is None or reverted > timed.at):
            yield OTHER, reverted, "no failover before the fault was reverted"
            reconnects = evidence.supports(self._errors(reverted, self.end), RECONNECTION)
        elif timed is not None:
            yield from self._waited(timed) if name == REPLICATION else self._up_to(name, timed)
            reconnects = self._reconnects(name, timed.at, self.end)
        if self.outage.first_success is None:
            yield OTHER, self.end, f"the outage did not end{self._quoted}"
        elif reconnects:
            yield RECONNECTION, self.end, "until requests succeeded consistently"
        else:
            yield OTHER, self.end, f"no observed event explains the recovery{self._quoted}"

    @property
    def _quoted(self) -> str:
        return f"; errors: {self.outage.said}" if self.outage.said else ""

    def _candidates(self) -> Iterator[tuple[str, Sight]]:
        for name in (BALANCER, ENDPOINTS, RESCHEDULING, PROMOTION):
            slack = _STATUS_SECONDS if name == PROMOTION and self.kind in _SQL else _WATCH_SECONDS
            if timed := self._latest(name, self.end + slack):
                yield name, timed
        for wait in self._on_path(self.events.ends[REPLICATION]):
            overlaps = evidence.began(wait) < self.end and wait.at > self.outage.first_failure
            outlasts = self.outage.first_success is not None and wait.at > self.end + _SAMPLE_SECONDS
            if overlaps and not outlasts:
                errors = self._errors(evidence.began(wait), wait.at)
                if evidence.supports(errors, REPLICATION) and evidence.holds_up(wait, self.kind, self.path, errors):
                    yield REPLICATION, wait

    def _latest(self, name: str, until: float) -> Sight | None:
        for timed in reversed(self._on_path(self.events.ends[name])):
            within = self.outage.first_failure < timed.at <= until
            if within and evidence.supports(self._errors(timed.at - _ERROR_SECONDS, timed.at), name):
                return timed
        return None

    def _up_to(self, name: str, sight: Sight) -> Iterator[_Step]:
        promoted = self._latest(PROMOTION, sight.at) if name == ENDPOINTS and self.kind in _SQL else None
        if promoted is not None:
            yield from self._up_to(PROMOTION, promoted)
        elif name != BALANCER:
            yield self._detected(name, sight.at)
        yield name, sight.at, sight.why

    def _detected(self, name: str, at: float) -> _Step:
        # The loss may be detected before the first request fails.
        sent = self.events.faults.before(self.outage.first_failure)
        since = self.outage.first_failure if sent is None else sent
        decisions = self._on_path(self.events.wanted)[::-1] if name == PROMOTION else []
        for timed in (*decisions, *self._on_path(self.events.noticed)):
            if since <= timed.at <= at:
                return DETECTION, timed.at, timed.why
        return OTHER, at, f"no failure detection was observed before {name}"

    def _waited(self, wait: Sight) -> Iterator[_Step]:
        began, details = evidence.began(wait), wait.event.more
        promoted = self._latest(PROMOTION, began + _SAMPLE_SECONDS)
        if promoted is not None:
            yield from self._up_to(PROMOTION, promoted)
        if promoted is not None and self._reconnects(PROMOTION, promoted.at, began):
            yield RECONNECTION, began, "until the first request reached the new primary"
        elif began - self.outage.first_failure > _SAMPLE_SECONDS:
            yield OTHER, began, f"no session was seen waiting yet{self._quoted}"
        name = REPLICATION if details.get("event") == evidence.SYNC_REP else OTHER
        yield name, wait.at, f"sessions on {details.get('instance')} waited for {details.get('event')}{self._quoted}"

    def _reconnects(self, cause: str, since: float, until: float) -> bool:
        longest = _POOLED_SECONDS if self.path.pooled else _RECONNECT_SECONDS
        return until - since <= longest and evidence.supports(self._errors(since, until), cause)

    def _on_path(self, sights: Sequence[Sight]) -> list[Sight]:
        return [timed for timed in sights if evidence.on_path(timed, self.path)]

    def _errors(self, since: float, until: float) -> list[str]:
        bounds = max(since, self.outage.first_failure), min(until, self.end)
        first, last = (bisect_left(self.failed, at, key=attrgetter("due")) for at in bounds)
        return [request.said for request in self.failed[first:last]]


def explained(drill: Drill, seen: Sequence[Sight], faults: Faults) -> Explained:
    """Select the events that may explain outages. ``events`` must be in chronological order."""
    targets = {injection.target for injection in drill.injections}
    return Explained(
        noticed=[timed for timed in seen if _notices(timed, targets)],
        wanted=[timed for timed in seen if timed.what == record.FAILING_OVER],
        ends={
            BALANCER: [timed for timed in seen if timed.what == record.TARGET_UNHEALTHY],
            ENDPOINTS: [timed for timed in seen if timed.what == record.ENDPOINT_REMOVED and _was_hit(timed, targets)],
            RESCHEDULING: rescheduled(drill, seen, faults),
            PROMOTION: promotions(seen, faults),
            REPLICATION: evidence.waits_on_primaries(seen),
        },
        faults=faults,
    )


def _was_hit(endpoint: Sight, targets: AbstractSet[str]) -> bool:
    pod = f"{endpoint.event.who.partition('/')[0]}/{endpoint.event.more.get('pod')}"
    # The endpoints of API servers name no node.
    return not endpoint.node or endpoint.node in targets or pod in targets


def _notices(sight: Sight, targets: AbstractSet[str]) -> bool:
    if sight.what == record.NODE_TAINTED:
        taint = str(sight.event.more.get("taint", ""))
        return sight.event.who in targets and (not taint or any(key in taint for key in _TAINTS))
    if sight.what in {record.POD_NOT_READY, record.POD_DELETED, record.POD_GONE}:  # pods come and go all the time
        return bool({sight.node, sight.event.who} & targets)
    return sight.what == record.NODE_NOT_READY and sight.event.who in targets


def _contiguous(begin: float, end: float, steps: Sequence[_Step]) -> Iterator[Part]:
    at = begin
    for name, until, description in steps:
        ended = min(max(at, until), end)
        if ended > at:
            yield Part(name, at, ended, description)
        at = ended
