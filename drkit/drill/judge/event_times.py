"""The times of a drill's faults and cluster events, and the checks that are based on those events."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.drill.record import (
    ACKNOWLEDGED,
    BACKUP_ENDED,
    CONFIRMED,
    FAILING_OVER,
    NEW_PRIMARY,
    NODE_NOT_READY,
    NOTHING_TO_REVERT,
    POD_CREATED,
    POD_DELETED,
    POD_READY,
    REVERTED,
    REVERTING,
    SENT,
    UNCONFIRMED,
    WATCH_ERROR,
    WITHIN,
    BeginEntry,
    ClusterEvent,
    FaultPhase,
    PatchSurvival,
)
from drkit.drill.resolved_scenario import BACKUP, NO_FAILOVER, PATCHES_KEPT, PROMOTED, RESCHEDULED, Drill
from drkit.drill.verdict import FaultTimes, Milestone, exceeded, invalid, note

_TIMESTAMP_RESOLUTION_SECONDS = 1.0
"""Kubernetes truncates timestamps to whole seconds."""

_POD_NAME_SUFFIX = re.compile(r"(-[0-9a-f]{6,10})?-[a-z0-9]{5}$|-\d+$")
"""The suffix that a controller appends to a workload's name to name its pods."""


@dataclass(frozen=True)
class FaultHistory:
    """The course of a drill's faults.

    Attributes:
        observed: the times of each fault, in the drill's order.
        unconfirmed: a message for each fault that was not confirmed.
        ended_early: the confirmed faults that were no longer active when they were reverted.
        revert_starts: when each revert of a lasting fault started, in ascending order.
    """

    observed: tuple[FaultTimes, ...]
    unconfirmed: tuple[str, ...]
    ended_early: tuple[str, ...]
    revert_starts: tuple[float, ...]

    @property
    def first_sent(self) -> float | None:
        return min(self._send_times, default=None)

    @property
    def last_reverted(self) -> float | None:
        return max((fault.reverted for fault in self.observed if fault.reverted is not None), default=None)

    def last_sent_before(self, at: float) -> float | None:
        """Return when the last fault up to time ``at`` was sent."""
        return max((sent for sent in self._send_times if sent <= at), default=None)

    @property
    def _send_times(self) -> list[float]:
        return [fault.sent for fault in self.observed if fault.sent is not None]


def build_fault_history(drill: Drill, phases: Sequence[FaultPhase]) -> FaultHistory:
    """Return the course of the drill's faults. ``phases`` must be in chronological order."""
    results = []
    unconfirmed = []
    ended_early = []
    revert_starts = []
    for number, injection in enumerate(drill.injections):
        by_phase: dict[str, FaultPhase] = {}
        for phase in phases:
            if phase.injection == number:
                by_phase.setdefault(phase.phase, phase)
        name = f"{injection.fault} of {injection.target}"
        if UNCONFIRMED in by_phase:
            unconfirmed.append(_with_reason(f"{name} was not confirmed", by_phase[UNCONFIRMED].message))
        elif CONFIRMED not in by_phase:
            unconfirmed.append(f"{name} was {'sent and never confirmed' if SENT in by_phase else 'never sent'}")
        if CONFIRMED in by_phase and REVERTED in by_phase and by_phase[REVERTED].message == NOTHING_TO_REVERT:
            ended_early.append(name)
        if REVERTING in by_phase and injection.duration > 0:
            revert_starts.append(by_phase[REVERTING].at)
        message = next(
            (by_phase[step].message for step in (UNCONFIRMED, CONFIRMED, ACKNOWLEDGED) if step in by_phase), ""
        )
        sent, acknowledged, observed, reverted = (
            by_phase[step].at if step in by_phase else None for step in (SENT, ACKNOWLEDGED, CONFIRMED, REVERTED)
        )
        results.append(
            FaultTimes(
                fault=injection.fault,
                target=injection.target,
                sent=sent,
                acknowledged=acknowledged,
                observed=observed,
                reverted=reverted,
                message=message,
            )
        )
    return FaultHistory(tuple(results), tuple(unconfirmed), tuple(ended_early), tuple(sorted(revert_starts)))


def _with_reason(message: str, reason: str) -> str:
    return f"{message}: {reason}" if reason else message


@dataclass(frozen=True)
class TimedEvent:
    """A cluster event with the best estimate of when it happened.

    Attributes:
        at: seconds since the start of the record at which the event was observed. If it may have been observed more
            than a second late, as during an API outage, a plausible cluster timestamp is used instead.
    """

    at: float
    event: ClusterEvent
    description: str

    @property
    def kind(self) -> str:
        return self.event.type

    @property
    def node(self) -> str:
        """The node on which the event happened, or an empty string."""
        return self.event.details.get("node", "")


def time_events(begin: BeginEntry, events: Iterable[ClusterEvent]) -> list[TimedEvent]:
    """Estimate when each event happened, and return the events in that order."""
    timed_events = [_time_event(event, begin.started) for event in events]
    return sorted(timed_events, key=lambda timed: (timed.at, timed.event.at, repr(timed.event)))


def _time_event(event: ClusterEvent, started: datetime) -> TimedEvent:
    description = f"{event.type}: {event.subject}"
    within = float(event.details.get(WITHIN, 0))
    if event.timestamp is None:
        late = f", seen up to {within:.1f} s late" if within > _TIMESTAMP_RESOLUTION_SECONDS else ""
        return TimedEvent(event.at, event, description + late)
    stamped = (event.timestamp - started).total_seconds()
    earliest = event.at - within
    if within > _TIMESTAMP_RESOLUTION_SECONDS and earliest - _TIMESTAMP_RESOLUTION_SECONDS <= stamped <= event.at:
        description += f", by its timestamp {format_timestamp(event.timestamp)}, seen later"
        return TimedEvent(round(max(stamped, earliest), 6), event, description)
    return TimedEvent(event.at, event, f"{description}, stamped {format_timestamp(event.timestamp)}")


def find_promotions(events: Sequence[TimedEvent], faults: FaultHistory) -> list[TimedEvent]:
    """Return the promotions after the first fault."""
    first = faults.first_sent
    return [
        timed
        for timed in events
        if timed.kind == NEW_PRIMARY
        and first is not None
        and timed.at >= first
        and timed.event.details.get("to") != ""
        and timed.event.details.get("to", timed.event.subject) != timed.event.details.get("from")
    ]


def find_rescheduled_pods(drill: Drill, events: Sequence[TimedEvent], faults: FaultHistory) -> list[TimedEvent]:
    """Return the ready events of the pods that replaced those affected by a fault.

    A replacement belongs to the same workload, was created after the first fault and runs on an unaffected node. An
    existing pod that becomes ready again does not count.
    """
    first = faults.first_sent
    if first is None:
        return []
    targets = {injection.target for injection in drill.injections}
    affected = {
        workload_of(timed.event)
        for timed in events
        if timed.kind.startswith("pod-") and {timed.node, timed.event.subject} & targets
    }
    created = {_pod_id(timed.event) for timed in events if timed.kind == POD_CREATED and timed.at >= first}
    replacements: dict[str, TimedEvent] = {}
    for timed in events:
        is_new = timed.kind == POD_READY and timed.at >= first and _pod_id(timed.event) in created
        if is_new and workload_of(timed.event) in affected and timed.node not in targets:
            replacements.setdefault(_pod_id(timed.event), timed)
    return list(replacements.values())


def list_recoveries(
    promoted: Sequence[TimedEvent], rescheduled: Sequence[TimedEvent], faults: FaultHistory
) -> list[Milestone]:
    """Return promotions and reschedulings in chronological order, each timed from the preceding fault."""
    recoveries = [(timed.at, PROMOTED, timed.event.details.get("to") or timed.event.subject) for timed in promoted]
    recoveries += [(timed.at, RESCHEDULED, timed.event.subject) for timed in rescheduled]
    return [
        Milestone(kind=kind, subject=subject, at=at, after=round(at - sent, 6))
        for at, kind, subject in sorted(recoveries)
        if (sent := faults.last_sent_before(at)) is not None
    ]


def check_expected_events(drill: Drill, recoveries: Sequence[Milestone]) -> Iterator[Finding]:
    """Yield a finding for each expected event that did not occur."""
    occurred = {recovery.kind for recovery in recoveries}
    if PROMOTED in drill.expect and PROMOTED not in occurred:
        yield exceeded("a promotion was expected, but none was observed")
    if RESCHEDULED in drill.expect and RESCHEDULED not in occurred:
        yield exceeded("rescheduling was expected, but no replacement pod became ready")


def check_no_failover(drill: Drill, events: Sequence[TimedEvent], faults: FaultHistory) -> Iterator[Finding]:
    """Yield a finding for each reaction to a fault that the cluster has to tolerate."""
    if NO_FAILOVER not in drill.invariants or faults.first_sent is None:
        return
    targets = {injection.target for injection in drill.injections}
    for timed in events:
        is_job = timed.event.details.get("owner", "").startswith("Job/")
        is_eviction = timed.kind == POD_DELETED and timed.node in targets and not is_job
        if timed.at >= faults.first_sent and (is_eviction or timed.kind in {NODE_NOT_READY, FAILING_OVER, NEW_PRIMARY}):
            yield exceeded(f"{NO_FAILOVER} was expected, but there was {timed.kind}: {timed.event.subject}")


def check_concurrent_backup(drill: Drill, events: Iterable[ClusterEvent]) -> Iterator[Finding]:
    """Yield a finding if the backup that the scenario runs during the faults did not succeed."""
    if drill.during != BACKUP:
        return
    ended = next((event for event in events if event.type == BACKUP_ENDED), None)
    if ended is None:
        yield invalid("the result of the concurrent backup was not recorded")
    elif (status := ended.details.get("status", "")) != "0":
        message = ended.details.get("message", "")
        yield exceeded(_with_reason(f"the concurrent backup failed with exit code {status}", message))


def check_watch_errors(events: Sequence[TimedEvent]) -> Iterator[Finding]:
    """Yield a note for each watch that failed and may have missed events."""
    errors = [timed.event for timed in events if timed.kind == WATCH_ERROR]
    for subject, message in sorted({(event.subject, event.details.get("message", "")) for event in errors}):
        yield note(f"the watch of {subject} was incomplete{f': {message}' if message else ''}; events may be missing")


def _pod_id(event: ClusterEvent) -> str:
    return event.details.get("uid") or event.subject


def workload_of(event: ClusterEvent) -> str:
    """Return a pod's workload, such as ``namespace/Deployment/docfast``, from its owner or its name."""
    namespace, _, name = event.subject.rpartition("/")
    owner = event.details.get("owner") or _POD_NAME_SUFFIX.sub("", name)
    return f"{namespace}/{owner}"


def check_patches(drill: Drill, status: PatchSurvival | None) -> Iterator[Finding]:
    """Yield findings about lost patches, if the scenario requires the patches to survive."""
    if PATCHES_KEPT not in drill.invariants:
        return
    if status is None or status.error:
        reason = f": {status.error}" if status else ""
        yield invalid(f"cannot determine whether the patches were kept{reason}")
    elif status.lost:
        yield exceeded(f"patches were lost: {status.lost}; run drkit harden to apply them again")
    elif not status.declared:
        yield note("no patches are declared, so none were checked")
    if status is not None and status.before < status.declared:
        missing = status.declared - status.before
        yield note(
            f"{missing} of {status.declared} declared patches were missing before the drill: drkit harden --plan"
        )
