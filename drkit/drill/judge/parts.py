"""Split an outage into the causes that its seconds went into. Pure.

Recovery steps run side by side, so the last one before the outage ended is the one that it waited for. An event counts
only if it lies on the probe's own path and can produce the errors that the probe got (``evidence``). Before it comes
what it had to wait for:

- a load balancer's check waits for nothing;
- endpoints are removed, and pods rescheduled, after the loss was detected;
- a promotion follows the operator's decision; a database's endpoints and its waiting commits follow the promotion;
- if the fault was reverted after all of these, nothing took over before.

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
"""A new primary answers before the cluster's status names it: by so much a promotion may be seen after the success.
Other changes have their effect while this machine is still being told of them."""
_SAMPLE_SECONDS = 3.0
"""How far the sampled begin and end of a wait may be off."""
_ERROR_SECONDS = 5.0
"""The errors of this many seconds before an event must fit it."""
_RECONNECT_SECONDS, _POOLED_SECONDS = 15.0, 32.0
"""The longest time that counts as reconnection. PgBouncer by default tries a server for 15 s, then pauses for 15 s."""

_Step = tuple[str, float, str]
"""A part's name, when it ended, and what shows it."""


@dataclass(frozen=True)
class Explained:
    """All that explains the outages of a drill, each in order of time.

    Attributes:
        noticed: that something is lost: nodes and pods that are not ready, nodes that were tainted for it.
        wanted: that another primary is wanted.
        ends: by the part that they end.
        undoing: when undoing faults began.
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
        name, sight = max(self._candidates(), key=lambda found: found[1].at, default=(OTHER, None))
        reverted = max((at for at in self.events.faults.undoing if begin < at < self.end), default=None)
        reconnects = False
        if reverted is not None and (sight is None or reverted > sight.at):
            yield OTHER, reverted, "nothing took over before the fault was undone"
            reconnects = evidence.supports(self._errors(reverted, self.end), RECONNECTION)
        elif sight is not None:
            yield from self._waited(sight) if name == REPLICATION else self._up_to(name, sight)
            reconnects = self._reconnects(name, sight.at, self.end)
        if self.outage.first_success is None:
            yield OTHER, self.end, f"it did not end{self._quoted}"
        elif reconnects:
            yield RECONNECTION, self.end, "until the first of the successes in a row"
        else:
            yield OTHER, self.end, f"nothing that was seen shows what ended it{self._quoted}"

    @property
    def _quoted(self) -> str:
        return f"; errors: {self.outage.said}" if self.outage.said else ""

    def _candidates(self) -> Iterator[tuple[str, Sight]]:
        for name in (BALANCER, ENDPOINTS, RESCHEDULING, PROMOTION):
            slack = _STATUS_SECONDS if name == PROMOTION and self.kind in _SQL else _WATCH_SECONDS
            if sight := self._latest(name, self.end + slack):
                yield name, sight
        for wait in self._on_path(self.events.ends[REPLICATION]):
            overlaps = evidence.began(wait) < self.end and wait.at > self.outage.first_failure
            outlasts = self.outage.first_success is not None and wait.at > self.end + _SAMPLE_SECONDS
            if overlaps and not outlasts:
                errors = self._errors(evidence.began(wait), wait.at)
                if evidence.supports(errors, REPLICATION) and evidence.holds_up(wait, self.kind, self.path, errors):
                    yield REPLICATION, wait

    def _latest(self, name: str, until: float) -> Sight | None:
        for sight in reversed(self._on_path(self.events.ends[name])):
            within = self.outage.first_failure < sight.at <= until
            if within and evidence.supports(self._errors(sight.at - _ERROR_SECONDS, sight.at), name):
                return sight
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
        for sight in (*decisions, *self._on_path(self.events.noticed)):
            if since <= sight.at <= at:
                return DETECTION, sight.at, sight.why
        return OTHER, at, f"nothing shows when the loss was noticed that {name} came after"

    def _waited(self, wait: Sight) -> Iterator[_Step]:
        began, more = evidence.began(wait), wait.event.more
        promoted = self._latest(PROMOTION, began + _SAMPLE_SECONDS)
        if promoted is not None:
            yield from self._up_to(PROMOTION, promoted)
        if promoted is not None and self._reconnects(PROMOTION, promoted.at, began):
            yield RECONNECTION, began, "until the first request reached the new primary"
        elif began - self.outage.first_failure > _SAMPLE_SECONDS:
            yield OTHER, began, f"no session was seen waiting yet{self._quoted}"
        name = REPLICATION if more.get("event") == evidence.SYNC_REP else OTHER
        yield name, wait.at, f"sessions on {more.get('instance')} waited for {more.get('event')}{self._quoted}"

    def _reconnects(self, cause: str, since: float, until: float) -> bool:
        longest = _POOLED_SECONDS if self.path.pooled else _RECONNECT_SECONDS
        return until - since <= longest and evidence.supports(self._errors(since, until), cause)

    def _on_path(self, sights: Sequence[Sight]) -> list[Sight]:
        return [sight for sight in sights if evidence.on_path(sight, self.path)]

    def _errors(self, since: float, until: float) -> list[str]:
        bounds = max(since, self.outage.first_failure), min(until, self.end)
        first, last = (bisect_left(self.failed, at, key=attrgetter("due")) for at in bounds)
        return [request.said for request in self.failed[first:last]]


def explained(drill: Drill, seen: Sequence[Sight], faults: Faults) -> Explained:
    """What explains the outages of a drill.

    Args:
        drill: what was to be done.
        seen: all events, in order of time.
        faults: its faults.
    """
    targets = {each.target for each in drill.injections}
    return Explained(
        noticed=[each for each in seen if _notices(each, targets)],
        wanted=[each for each in seen if each.what == record.FAILING_OVER],
        ends={
            BALANCER: [each for each in seen if each.what == record.TARGET_UNHEALTHY],
            ENDPOINTS: [each for each in seen if each.what == record.ENDPOINT_REMOVED and _was_hit(each, targets)],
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
        return sight.event.who in targets and (not taint or any(each in taint for each in _TAINTS))
    if sight.what in {record.POD_NOT_READY, record.POD_DELETED, record.POD_GONE}:  # pods come and go all the time
        return bool({sight.node, sight.event.who} & targets)
    return sight.what == record.NODE_NOT_READY and sight.event.who in targets


def _contiguous(begin: float, end: float, steps: Sequence[_Step]) -> Iterator[Part]:
    at = begin
    for name, until, why in steps:
        ended = min(max(at, until), end)
        if ended > at:
            yield Part(name, at, ended, why)
        at = ended
