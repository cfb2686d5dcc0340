"""Small immutable views of cluster objects, and the events that their changes produce.

Objects are not trusted: a malformed field is treated as absent.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common.clock import format_timestamp, parse_timestamp
from drkit.drill import record
from drkit.drill.record import WATCH_ERROR, Recorder
from drkit.providers.provider import HEALTHY, TargetHealth

_HASH_LABEL = "pod-template-hash"
_SERVICE_LABEL = "kubernetes.io/service-name"

REMOVED = "removed"
"""Detail key that marks an event caused by the removal of its object."""

_MAX_ERROR_LENGTH = 400


@dataclass(frozen=True)
class NodeView:
    """A node. ``since`` is its last readiness change, and ``taints`` pairs ``key:effect`` with the time added."""

    name: str
    _: KW_ONLY
    ready: bool
    since: str = ""
    taints: frozenset[tuple[str, str]] = frozenset()


@dataclass(frozen=True)
class PodView:
    """A pod.

    Attributes:
        name: ``namespace/pod``.
        node: empty until the pod is scheduled.
        since: when its readiness last changed.
        owner: its workload, such as ``Deployment/docfast``. Empty for a bare pod.
        deleted_at: when its deletion was requested.
    """

    name: str
    uid: str
    node: str = ""
    _: KW_ONLY
    ready: bool = False
    since: str = ""
    owner: str = ""
    terminating: bool = False
    deleted_at: str = ""


@dataclass(frozen=True, order=True)
class EndpointView:
    """An address behind a Service, with its pod and node."""

    address: str
    pod: str = ""
    node: str = ""


@dataclass(frozen=True)
class SliceView:
    """The ready endpoints of an EndpointSlice. ``changed`` is when it was last written."""

    name: str
    service: str
    endpoints: frozenset[EndpointView] = frozenset()
    changed: str = ""


@dataclass(frozen=True)
class PostgresView:
    """A CloudNativePG cluster. Primaries are pod names, or empty if there is none.

    Attributes:
        target: the primary chosen by the operator, or ``pending``.
        ready: the ready instances, such as ``1 of 2``.
    """

    name: str
    primary: str = ""
    target: str = ""
    phase: str = ""
    ready: str = ""
    primary_since: str = ""
    target_since: str = ""


@dataclass(frozen=True)
class TargetView:
    """A load balancer target (``name:port``) and its health."""

    name: str
    status: str


View = NodeView | PodView | SliceView | PostgresView | TargetView
Views = dict[str, View]
"""Views of one kind, by name."""


def node_view(obj: Object) -> NodeView:
    """Return the view of a Node."""
    return NodeView(
        fields.qualified_name(obj),
        ready=fields.has_condition(obj, "Ready"),
        since=fields.text(fields.condition(obj, "Ready"), "lastTransitionTime"),
        taints=frozenset(
            (f"{fields.text(taint, 'key')}:{fields.text(taint, 'effect')}", fields.text(taint, "timeAdded"))
            for taint in fields.items(obj, "spec", "taints")
        ),
    )


def pod_view(obj: Object) -> PodView:
    """Return the view of a Pod."""
    deletion_timestamp = fields.text(obj, "metadata", "deletionTimestamp")
    return PodView(
        fields.qualified_name(obj),
        fields.text(obj, "metadata", "uid"),
        fields.text(obj, "spec", "nodeName"),
        ready=fields.has_condition(obj, "Ready"),
        since=fields.text(fields.condition(obj, "Ready"), "lastTransitionTime"),
        owner=owning_workload(obj),
        terminating=bool(deletion_timestamp),
        deleted_at=_deletion_requested_at(
            deletion_timestamp, fields.integer(obj, "metadata", "deletionGracePeriodSeconds")
        ),
    )


def owning_workload(obj: Object) -> str:
    """Return the workload that controls an object, resolving a ReplicaSet to its Deployment."""
    owners = fields.items(obj, "metadata", "ownerReferences")
    controller = next(
        (reference for reference in owners if isinstance(reference, dict) and reference.get("controller")), None
    )
    kind, name = fields.text(controller, "kind"), fields.text(controller, "name")
    digest = fields.text(obj, "metadata", "labels", _HASH_LABEL)
    if kind == "ReplicaSet" and digest and name.endswith(f"-{digest}"):
        kind, name = "Deployment", name.removesuffix(f"-{digest}")
    return f"{kind}/{name}" if kind else ""


def slice_view(obj: Object) -> SliceView:
    """Return the view of an EndpointSlice. As in Kubernetes, unknown readiness counts as ready."""
    service = fields.text(obj, "metadata", "labels", _SERVICE_LABEL)
    # Endpoints have no timestamps, but managedFields records when the slice was written.
    written = (fields.text(entry, "time") for entry in fields.items(obj, "metadata", "managedFields"))
    return SliceView(
        fields.qualified_name(obj),
        f"{fields.namespace(obj)}/{service}" if service else fields.qualified_name(obj),
        frozenset(
            EndpointView(address, fields.text(endpoint, "targetRef", "name"), fields.text(endpoint, "nodeName"))
            for endpoint in fields.items(obj, "endpoints")
            if fields.mapping(endpoint, "conditions").get("ready") is not False
            for address in fields.items(endpoint, "addresses")
            if isinstance(address, str)
        ),
        max(written, default=""),
    )


def postgres_view(obj: Object) -> PostgresView:
    """Return the view of a CloudNativePG Cluster."""
    return PostgresView(
        fields.qualified_name(obj),
        fields.text(obj, "status", "currentPrimary"),
        fields.text(obj, "status", "targetPrimary"),
        fields.text(obj, "status", "phase"),
        f"{fields.integer(obj, 'status', 'readyInstances')} of {fields.integer(obj, 'spec', 'instances')}",
        fields.text(obj, "status", "currentPrimaryTimestamp"),
        fields.text(obj, "status", "targetPrimaryTimestamp"),
    )


def target_views(statuses: Iterable[TargetHealth]) -> Views:
    """Return the views of a load balancer's targets."""
    return {
        view.name: view for view in (TargetView(f"{health.target}:{health.port}", health.status) for health in statuses)
    }


def _deletion_requested_at(deletion_timestamp: str, grace: int) -> str:
    """Return when a deletion was requested. ``deletionTimestamp`` includes the grace period."""
    if not deletion_timestamp or not grace:
        return deletion_timestamp
    try:
        return format_timestamp(parse_timestamp(deletion_timestamp) - timedelta(seconds=grace))
    except (ValueError, OverflowError):
        return deletion_timestamp


@dataclass(frozen=True)
class ClusterChange:
    """A record event that has no time yet."""

    kind: str
    subject: str
    details: Mapping[str, str] = field(default_factory=dict)
    timestamp: str = ""

    def to_event(self, at: float, within: float | None = None) -> record.ClusterEvent:
        """Return the record entry for this change.

        Args:
            at: when the change was observed, in seconds since the start of the record.
            within: how many seconds earlier it may have happened. None if it was observed immediately.
        """
        uncertainty = {} if within is None else {record.WITHIN: f"{within:.3f}"}
        return record.ClusterEvent(at, self.kind, self.subject, {**self.details, **uncertainty}, self.timestamp)


def diff_views(before: Mapping[str, View], after: Mapping[str, View]) -> list[ClusterChange]:
    """Return the changes between two sets of views of one kind, sorted by name."""
    result: list[ClusterChange] = []
    services: set[str] = set()
    for name in sorted(before.keys() | after.keys()):
        old, new = before.get(name), after.get(name)
        if old is new or old == new:
            continue
        # Endpoints move between slices, so all slices of a Service are compared together.
        services |= {view.service for view in (old, new) if isinstance(view, SliceView)}
        if new is not None:
            result += _diff_view(old, new)
        elif old is not None:
            result += _removal_changes(old)
    for service in sorted(services):
        result += _diff_endpoints(service, _service_endpoints(before, service), _service_endpoints(after, service))
    return result


def _diff_view(old: View | None, new: View) -> Iterator[ClusterChange]:
    match new:
        case NodeView():
            yield from _diff_node(old if isinstance(old, NodeView) else None, new)
        case PodView():
            yield from _diff_pod(old if isinstance(old, PodView) else None, new)
        case PostgresView():
            yield from _diff_postgres(old if isinstance(old, PostgresView) else PostgresView(new.name), new)
        case TargetView():
            healthy = new.status == HEALTHY
            if old is None or (isinstance(old, TargetView) and (old.status == HEALTHY) != healthy):
                kind = record.TARGET_HEALTHY if healthy else record.TARGET_UNHEALTHY
                yield ClusterChange(kind, new.name, {"status": new.status})


def _removal_changes(old: View) -> Iterator[ClusterChange]:
    match old:
        case NodeView():
            yield ClusterChange(record.NODE_NOT_READY, old.name, {REMOVED: "yes"})
        case PodView():
            yield _pod_removed(old)
        case TargetView():
            yield ClusterChange(record.TARGET_UNHEALTHY, old.name, {REMOVED: "yes"})


def _diff_node(old: NodeView | None, new: NodeView) -> Iterator[ClusterChange]:
    if old is None or old.ready != new.ready:
        yield ClusterChange(record.NODE_READY if new.ready else record.NODE_NOT_READY, new.name, timestamp=new.since)
    before, after = dict(old.taints) if old else {}, dict(new.taints)
    for taint in sorted(after.keys() - before.keys()):
        yield ClusterChange(record.NODE_TAINTED, new.name, {"taint": taint}, after[taint])
    for taint in sorted(before.keys() - after.keys()):
        yield ClusterChange(record.NODE_UNTAINTED, new.name, {"taint": taint})


def _diff_pod(old: PodView | None, new: PodView) -> Iterator[ClusterChange]:
    if old is not None and old.uid != new.uid:  # a new pod with the same name
        yield _pod_removed(old)
        old = None
    if old is None:
        yield ClusterChange(record.POD_CREATED, new.name, _pod_details(new))
    elif old.node != new.node:
        yield ClusterChange(record.POD_SCHEDULED, new.name, _pod_details(new))
    if (old is not None and old.ready) != new.ready:
        yield ClusterChange(
            record.POD_READY if new.ready else record.POD_NOT_READY, new.name, _pod_details(new), new.since
        )
    if new.terminating and not (old and old.terminating):
        yield ClusterChange(record.POD_DELETED, new.name, _pod_details(new), new.deleted_at)


def _pod_removed(pod: PodView) -> ClusterChange:
    return ClusterChange(record.POD_REMOVED, pod.name, _pod_details(pod))


def _pod_details(pod: PodView) -> dict[str, str]:
    details = {"node": pod.node, "owner": pod.owner, "uid": pod.uid}
    return {key: value for key, value in details.items() if value}


def _diff_postgres(old: PostgresView, new: PostgresView) -> Iterator[ClusterChange]:
    if new.target not in {old.target, new.primary}:
        details = {"from": new.primary, "to": new.target, "phase": new.phase}
        yield ClusterChange(record.FAILING_OVER, new.name, details, new.target_since)
    if new.primary != old.primary:
        details = {"from": old.primary, "to": new.primary, "phase": new.phase}
        yield ClusterChange(record.NEW_PRIMARY, new.name, details, new.primary_since)
    if (new.phase, new.ready) != (old.phase, old.ready):
        yield ClusterChange(record.CLUSTER_PHASE, new.name, {"phase": new.phase, "ready": new.ready})


def _service_endpoints(views: Mapping[str, View], service: str) -> dict[EndpointView, str]:
    """Return a Service's endpoints, each with the time at which its slice was last written."""
    slices = (view for view in views.values() if isinstance(view, SliceView) and view.service == service)
    return {endpoint: view.changed for view in slices for endpoint in view.endpoints}


def _diff_endpoints(
    service: str, before: Mapping[EndpointView, str], after: Mapping[EndpointView, str]
) -> Iterator[ClusterChange]:
    written = max(after.values(), default="")  # a deleted slice leaves no timestamp
    for endpoint in sorted(before.keys() - after.keys()):
        yield ClusterChange(record.ENDPOINT_REMOVED, service, _endpoint_details(endpoint), written)
    for endpoint in sorted(after.keys() - before.keys()):
        yield ClusterChange(record.ENDPOINT_ADDED, service, _endpoint_details(endpoint), after[endpoint])


def _endpoint_details(endpoint: EndpointView) -> dict[str, str]:
    details = {"address": endpoint.address, "pod": endpoint.pod, "node": endpoint.node}
    return {key: value for key, value in details.items() if value}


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
