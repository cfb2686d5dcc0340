"""The events of a drill's record that follow from changes of cluster objects.

``diff_views`` compares two states, and keeps the differences that can explain an outage, such as a pod that is no
longer ready. ``ChangeWriter`` adds the time of the observation, and appends them to the record.

The threads in ``drkit.availability.drill.cluster_watcher`` use both throughout a drill. A *view* is a typed, read-only
form of a Kubernetes object. The health of a load balancer's target is compared in the same way.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from drkit.availability.drill import record
from drkit.availability.drill.record import WATCH_ERROR, EventDetails, Recorder
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.network import SliceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import PostgresView
from drkit.common.values import Ref
from drkit.target.providers.base import HEALTHY, TargetHealth

_MAX_ERROR_LENGTH = 400

WatchedView = ObjectView | TargetHealth
Views = dict[str, WatchedView]
"""Objects of one kind by name, such as ``shop/web-1`` for a pod."""


@dataclass(frozen=True)
class ClusterChange:
    """A ``ClusterEvent`` that has no time in the record yet.

    Attributes:
        kind: an event type of ``drkit.availability.drill.record``, such as ``pod-ready``.
        timestamp: the cluster's own time for the change, if it has one.
    """

    kind: str
    subject: str
    details: EventDetails = field(default_factory=EventDetails)
    timestamp: datetime | None = None

    def to_event(self, at: float, within: float | None = None) -> record.ClusterEvent:
        """Return the record entry for this change.

        Args:
            at: when the change was observed, in seconds since the start of the record.
            within: how many seconds earlier it may have happened. None if it was observed immediately.
        """
        details = self.details
        if within is not None:
            details = details.replace(within=round(within, 3))

        return record.ClusterEvent(at, self.kind, self.subject, details, self.timestamp)


def target_views(statuses: Iterable[TargetHealth]) -> Views:
    """Return a load balancer's targets by ``name:port``."""
    return {f"{health.target}:{health.port}": health for health in statuses}


def diff_views(before: Mapping[str, WatchedView], after: Mapping[str, WatchedView]) -> list[ClusterChange]:
    """Return the changes between two sets of views of one kind, sorted by name."""
    changes: list[ClusterChange] = []
    changed_services: set[Ref] = set()

    for name in sorted(before.keys() | after.keys()):
        old = before.get(name)
        new = after.get(name)
        if old is new or old == new:
            continue

        changed_services |= {view.service for view in (old, new) if isinstance(view, SliceView)}
        if new is not None:
            changes += _diff_view(name, old, new)
        elif old is not None:
            changes += _removal_changes(name, old)

    # Endpoints move between EndpointSlices, so all slices of a Service are compared together.
    for service in sorted(changed_services):
        changes += _diff_endpoints(service, _ready_backends(before, service), _ready_backends(after, service))

    return changes


def _diff_view(name: str, old: WatchedView | None, new: WatchedView) -> Iterator[ClusterChange]:
    """Yield the changes of one object. ``old`` is None if the object is new."""
    match new:
        case NodeView():
            yield from _diff_node(old if isinstance(old, NodeView) else None, new)
        case PodView():
            yield from _diff_pod(old if isinstance(old, PodView) else None, new)
        case PostgresView():
            yield from _diff_postgres(old if isinstance(old, PostgresView) else None, new)
        case TargetHealth():
            yield from _diff_target(name, old if isinstance(old, TargetHealth) else None, new)


def _removal_changes(name: str, old: WatchedView) -> Iterator[ClusterChange]:
    match old:
        case NodeView():
            yield ClusterChange(record.NODE_NOT_READY, name, EventDetails(removed=True))
        case PodView():
            yield _pod_removed(old)
        case TargetHealth():
            yield ClusterChange(record.TARGET_UNHEALTHY, name, EventDetails(removed=True))


def _diff_target(name: str, old: TargetHealth | None, new: TargetHealth) -> Iterator[ClusterChange]:
    was_healthy = old is not None and old.status == HEALTHY
    is_healthy = new.status == HEALTHY

    if old is None or was_healthy != is_healthy:
        kind = record.TARGET_HEALTHY if is_healthy else record.TARGET_UNHEALTHY
        yield ClusterChange(kind, name, EventDetails(status=new.status))


def _diff_node(old: NodeView | None, new: NodeView) -> Iterator[ClusterChange]:
    subject = str(new.ref)
    if old is None or old.ready != new.ready:
        kind = record.NODE_READY if new.ready else record.NODE_NOT_READY
        yield ClusterChange(kind, subject, timestamp=new.condition("Ready").last_transition_time)

    old_taints = _taints(old) if old else {}
    new_taints = _taints(new)
    for taint in sorted(new_taints.keys() - old_taints.keys()):
        yield ClusterChange(record.NODE_TAINTED, subject, EventDetails(taint=taint), timestamp=new_taints[taint])
    for taint in sorted(old_taints.keys() - new_taints.keys()):
        yield ClusterChange(record.NODE_UNTAINTED, subject, EventDetails(taint=taint))


def _taints(node: NodeView) -> dict[str, datetime | None]:
    return {f"{taint.key}:{taint.effect}": taint.time_added for taint in node.taints}


def _diff_pod(old: PodView | None, new: PodView) -> Iterator[ClusterChange]:
    if old is not None and old.uid != new.uid:  # a new pod with the same name
        yield _pod_removed(old)
        old = None

    subject = str(new.ref)
    details = _pod_details(new)
    if old is None:
        yield ClusterChange(record.POD_CREATED, subject, details)
    elif old.node != new.node:
        yield ClusterChange(record.POD_SCHEDULED, subject, details)

    was_ready = old is not None and old.ready
    if was_ready != new.ready:
        kind = record.POD_READY if new.ready else record.POD_NOT_READY
        yield ClusterChange(kind, subject, details, timestamp=new.condition("Ready").last_transition_time)

    was_terminating = old is not None and old.terminating
    if new.terminating and not was_terminating:
        yield ClusterChange(record.POD_DELETED, subject, details, timestamp=new.deletion_requested)


def _pod_removed(pod: PodView) -> ClusterChange:
    return ClusterChange(record.POD_REMOVED, str(pod.ref), _pod_details(pod))


def _pod_details(pod: PodView) -> EventDetails:
    return EventDetails(node=pod.node, owner=pod.workload, uid=pod.uid)


def _diff_postgres(old: PostgresView | None, new: PostgresView) -> Iterator[ClusterChange]:
    """Yield the steps of a failover: CloudNativePG names a target primary, which later becomes the current one."""
    subject = str(new.ref)

    old_target = old.target_primary if old else ""
    if new.target_primary not in {old_target, new.current_primary}:
        details = EventDetails(old_primary=new.current_primary, new_primary=new.target_primary, phase=new.phase)
        yield ClusterChange(record.FAILING_OVER, subject, details, timestamp=new.target_primary_since)

    old_primary = old.current_primary if old else ""
    if new.current_primary != old_primary:
        details = EventDetails(old_primary=old_primary, new_primary=new.current_primary, phase=new.phase)
        yield ClusterChange(record.NEW_PRIMARY, subject, details, timestamp=new.current_primary_since)

    if old is None or new.phase != old.phase or new.readiness != old.readiness:
        yield ClusterChange(record.CLUSTER_PHASE, subject, EventDetails(phase=new.phase, ready=new.readiness))


class _Backend(NamedTuple):
    """One address to which a Service routes requests."""

    address: str
    pod: str
    node: str

    @property
    def details(self) -> EventDetails:
        return EventDetails(address=self.address, pod=self.pod, node=self.node)


def _ready_backends(views: Mapping[str, WatchedView], service: Ref) -> dict[_Backend, datetime | None]:
    """Return a Service's ready backends, each with the time at which its slice was last written."""
    slices = [view for view in views.values() if isinstance(view, SliceView) and view.service == service]

    backends: dict[_Backend, datetime | None] = {}
    for endpoint_slice in slices:
        for endpoint in endpoint_slice.endpoints:
            if not endpoint.ready:
                continue

            for address in endpoint.addresses:
                backends[_Backend(address, endpoint.pod, endpoint.node)] = endpoint_slice.changed

    return backends


def _diff_endpoints(
    service: Ref, before: Mapping[_Backend, datetime | None], after: Mapping[_Backend, datetime | None]
) -> Iterator[ClusterChange]:
    # A deleted slice leaves no timestamp, so a removal gets the newest one among the remaining backends.
    last_written = max((written for written in after.values() if written), default=None)
    for backend in sorted(before.keys() - after.keys()):
        yield ClusterChange(record.ENDPOINT_REMOVED, str(service), backend.details, timestamp=last_written)

    for backend in sorted(after.keys() - before.keys()):
        yield ClusterChange(record.ENDPOINT_ADDED, str(service), backend.details, timestamp=after[backend])


class ChangeWriter:
    """A thread-safe writer of changes to the record. It never raises, so it cannot abort a drill."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._lock = threading.Lock()
        self._last_errors: dict[str, str] = {}

    def write(self, changes: Iterable[ClusterChange], within: float | None = None) -> None:
        """Record changes as observed now. See ``ClusterChange.to_event`` for ``within``."""
        at = self._recorder.at()
        for change in changes:
            with suppress(OSError):  # the judge detects a full disk by the prober's missing entries
                self._recorder.write(change.to_event(at, within))

    def report_error(self, subject: str, message: str) -> None:
        """Record a watch error, unless it repeats the previous error for ``subject``."""
        first_line = message.splitlines()[0] if message else ""
        summary = first_line[:_MAX_ERROR_LENGTH]

        with self._lock:
            if self._last_errors.get(subject) == summary:
                return
            self._last_errors[subject] = summary

        self.write([ClusterChange(WATCH_ERROR, subject, EventDetails(message=summary))])

    def clear_error(self, subject: str) -> None:
        """Forget the last error for ``subject``, so that a recurrence is recorded."""
        with self._lock:
            self._last_errors.pop(subject, None)
