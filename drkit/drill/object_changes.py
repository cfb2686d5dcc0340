"""The events of a drill's record that follow from changes of cluster objects."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.network import SliceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import PostgresView
from drkit.common.values import Ref
from drkit.drill import record
from drkit.drill.record import WATCH_ERROR, Recorder
from drkit.providers.base import HEALTHY, TargetHealth

REMOVED = "removed"
"""Detail key that marks an event caused by the removal of its object."""

_MAX_ERROR_LENGTH = 400


WatchedView = ObjectView | TargetHealth
Views = dict[str, WatchedView]
"""Objects of one kind, by the subject of their events."""


def target_views(statuses: Iterable[TargetHealth]) -> Views:
    """Return a load balancer's targets by ``name:port``."""
    return {f"{health.target}:{health.port}": health for health in statuses}


class _Backend(NamedTuple):
    address: str
    pod: str
    node: str

    @property
    def details(self) -> dict[str, str]:
        return {key: value for key, value in self._asdict().items() if value}


@dataclass(frozen=True)
class ClusterChange:
    """A record event that has no time yet."""

    kind: str
    subject: str
    details: Mapping[str, str] = field(default_factory=dict)
    timestamp: datetime | None = None

    def to_event(self, at: float, within: float | None = None) -> record.ClusterEvent:
        """Return the record entry for this change.

        Args:
            at: when the change was observed, in seconds since the start of the record.
            within: how many seconds earlier it may have happened. None if it was observed immediately.
        """
        uncertainty = {} if within is None else {record.WITHIN: f"{within:.3f}"}
        return record.ClusterEvent(at, self.kind, self.subject, {**self.details, **uncertainty}, self.timestamp)


def diff_views(before: Mapping[str, WatchedView], after: Mapping[str, WatchedView]) -> list[ClusterChange]:
    """Return the changes between two sets of views of one kind, sorted by name."""
    result: list[ClusterChange] = []
    services: set[Ref] = set()
    for name in sorted(before.keys() | after.keys()):
        old = before.get(name)
        new = after.get(name)
        if old is new or old == new:
            continue
        # Endpoints move between slices, so all slices of a Service are compared together.
        services |= {view.service for view in (old, new) if isinstance(view, SliceView)}
        if new is not None:
            result += _diff_view(name, old, new)
        elif old is not None:
            result += _removal_changes(name, old)
    for service in sorted(services):
        result += _diff_endpoints(service, _service_endpoints(before, service), _service_endpoints(after, service))
    return result


def _diff_view(name: str, old: WatchedView | None, new: WatchedView) -> Iterator[ClusterChange]:
    match new:
        case NodeView():
            yield from _diff_node(old if isinstance(old, NodeView) else None, new)
        case PodView():
            yield from _diff_pod(old if isinstance(old, PodView) else None, new)
        case PostgresView():
            yield from _diff_postgres(old if isinstance(old, PostgresView) else None, new)
        case TargetHealth():
            healthy = new.status == HEALTHY
            if old is None or (isinstance(old, TargetHealth) and (old.status == HEALTHY) != healthy):
                kind = record.TARGET_HEALTHY if healthy else record.TARGET_UNHEALTHY
                yield ClusterChange(kind, name, {"status": new.status})


def _removal_changes(name: str, old: WatchedView) -> Iterator[ClusterChange]:
    match old:
        case NodeView():
            yield ClusterChange(record.NODE_NOT_READY, name, {REMOVED: "yes"})
        case PodView():
            yield _pod_removed(old)
        case TargetHealth():
            yield ClusterChange(record.TARGET_UNHEALTHY, name, {REMOVED: "yes"})


def _diff_node(old: NodeView | None, new: NodeView) -> Iterator[ClusterChange]:
    if old is None or old.ready != new.ready:
        yield ClusterChange(
            record.NODE_READY if new.ready else record.NODE_NOT_READY,
            str(new.ref),
            timestamp=new.condition("Ready").last_transition_time,
        )
    before = _taints(old) if old else {}
    after = _taints(new)
    for taint in sorted(after.keys() - before.keys()):
        yield ClusterChange(record.NODE_TAINTED, str(new.ref), {"taint": taint}, after[taint])
    for taint in sorted(before.keys() - after.keys()):
        yield ClusterChange(record.NODE_UNTAINTED, str(new.ref), {"taint": taint})


def _taints(node: NodeView) -> dict[str, datetime | None]:
    return {f"{taint.key}:{taint.effect}": taint.time_added for taint in node.taints}


def _diff_pod(old: PodView | None, new: PodView) -> Iterator[ClusterChange]:
    if old is not None and old.uid != new.uid:  # a new pod with the same name
        yield _pod_removed(old)
        old = None
    if old is None:
        yield ClusterChange(record.POD_CREATED, str(new.ref), _pod_details(new))
    elif old.node != new.node:
        yield ClusterChange(record.POD_SCHEDULED, str(new.ref), _pod_details(new))
    if (old is not None and old.ready) != new.ready:
        yield ClusterChange(
            record.POD_READY if new.ready else record.POD_NOT_READY,
            str(new.ref),
            _pod_details(new),
            new.condition("Ready").last_transition_time,
        )
    if new.terminating and not (old and old.terminating):
        yield ClusterChange(record.POD_DELETED, str(new.ref), _pod_details(new), new.deletion_requested)


def _pod_removed(pod: PodView) -> ClusterChange:
    return ClusterChange(record.POD_REMOVED, str(pod.ref), _pod_details(pod))


def _pod_details(pod: PodView) -> dict[str, str]:
    details = {"node": pod.node, "owner": pod.workload, "uid": pod.uid}
    return {key: value for key, value in details.items() if value}


def _diff_postgres(old: PostgresView | None, new: PostgresView) -> Iterator[ClusterChange]:
    old_primary, old_target = (old.current_primary, old.target_primary) if old else ("", "")
    if new.target_primary not in {old_target, new.current_primary}:
        details = {"from": new.current_primary, "to": new.target_primary, "phase": new.phase}
        yield ClusterChange(record.FAILING_OVER, str(new.ref), details, new.target_primary_since)
    if new.current_primary != old_primary:
        details = {"from": old_primary, "to": new.current_primary, "phase": new.phase}
        yield ClusterChange(record.NEW_PRIMARY, str(new.ref), details, new.current_primary_since)
    if old is None or (new.phase, new.readiness) != (old.phase, old.readiness):
        yield ClusterChange(record.CLUSTER_PHASE, str(new.ref), {"phase": new.phase, "ready": new.readiness})


def _service_endpoints(views: Mapping[str, WatchedView], service: Ref) -> dict[_Backend, datetime | None]:
    """Return a Service's ready endpoints, each with the time at which its slice was last written."""
    return {
        _Backend(address, endpoint.pod, endpoint.node): view.changed
        for view in views.values()
        if isinstance(view, SliceView) and view.service == service
        for endpoint in view.endpoints
        if endpoint.ready
        for address in endpoint.addresses
    }


def _diff_endpoints(
    service: Ref, before: Mapping[_Backend, datetime | None], after: Mapping[_Backend, datetime | None]
) -> Iterator[ClusterChange]:
    written = max(filter(None, after.values()), default=None)  # a deleted slice leaves no timestamp
    for backend in sorted(before.keys() - after.keys()):
        yield ClusterChange(record.ENDPOINT_REMOVED, str(service), backend.details, written)
    for backend in sorted(after.keys() - before.keys()):
        yield ClusterChange(record.ENDPOINT_ADDED, str(service), backend.details, after[backend])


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
        line = (message.splitlines() or [""])[0][:_MAX_ERROR_LENGTH]
        with self._lock:
            if self._last_errors.get(subject) == line:
                return
            self._last_errors[subject] = line
        self.write([ClusterChange(WATCH_ERROR, subject, {"message": line})])

    def clear_error(self, subject: str) -> None:
        """Forget the last error for ``subject``, so that a recurrence is recorded."""
        with self._lock:
            self._last_errors.pop(subject, None)
