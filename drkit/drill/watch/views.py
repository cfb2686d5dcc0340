"""Small immutable views of cluster objects, and the events that their changes produce.

Objects are not trusted: a malformed field is treated as absent.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from drkit.clock import from_text, to_text
from drkit.cluster import fields

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Object
    from drkit.providers.port import TargetHealth

_HASH_LABEL = "pod-template-hash"
_SERVICE_LABEL = "kubernetes.io/service-name"


@dataclass(frozen=True)
class NodeView:
    """A node. ``since`` is its last readiness change, and ``taints`` pairs ``key:effect`` with the time added."""

    name: str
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
    ready: bool = False
    since: str = ""
    owner: str = ""
    leaving: bool = False
    asked: str = ""


@dataclass(frozen=True)
class Endpoint:
    """An address behind a Service, with its pod and node."""

    address: str
    pod: str = ""
    node: str = ""


@dataclass(frozen=True)
class SliceView:
    """The ready endpoints of an EndpointSlice. ``changed`` is when it was last written."""

    name: str
    service: str
    endpoints: frozenset[Endpoint] = frozenset()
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


def node(thing: Object) -> NodeView:
    """Return the view of a Node."""
    return NodeView(
        _named(thing),
        ready=fields.condition(thing, "Ready"),
        since=_since(thing),
        taints=frozenset(
            (f"{fields.text(taint, 'key')}:{fields.text(taint, 'effect')}", fields.text(taint, "timeAdded"))
            for taint in fields.items(thing, "spec", "taints")
        ),
    )


def pod(thing: Object) -> PodView:
    """Return the view of a Pod."""
    deletion_timestamp = fields.text(thing, "metadata", "deletionTimestamp")
    return PodView(
        _named(thing),
        fields.text(thing, "metadata", "uid"),
        fields.text(thing, "spec", "nodeName"),
        ready=fields.condition(thing, "Ready"),
        since=_since(thing),
        owner=owner(thing),
        leaving=bool(deletion_timestamp),
        asked=_asked(deletion_timestamp, fields.whole(thing, "metadata", "deletionGracePeriodSeconds")),
    )


def owner(thing: Object) -> str:
    """Return the workload that controls an object, resolving a ReplicaSet to its Deployment."""
    owners = fields.items(thing, "metadata", "ownerReferences")
    controller = next((reference for reference in owners if isinstance(reference, dict) and reference.get("controller")), None)
    kind, name = fields.text(controller, "kind"), fields.text(controller, "name")
    digest = fields.text(thing, "metadata", "labels", _HASH_LABEL)
    if kind == "ReplicaSet" and digest and name.endswith(f"-{digest}"):
        kind, name = "Deployment", name.removesuffix(f"-{digest}")
    return f"{kind}/{name}" if kind else ""


def endpoint_slice(thing: Object) -> SliceView:
    """Return the view of an EndpointSlice. As in Kubernetes, unknown readiness counts as ready."""
    service = fields.text(thing, "metadata", "labels", _SERVICE_LABEL)
    # Endpoints have no timestamps, but managedFields records when the slice was written.
    written = (fields.text(entry, "time") for entry in fields.items(thing, "metadata", "managedFields"))
    return SliceView(
        _named(thing),
        f"{fields.text(thing, 'metadata', 'namespace')}/{service}" if service else _named(thing),
        frozenset(
            Endpoint(address, fields.text(endpoint, "targetRef", "name"), fields.text(endpoint, "nodeName"))
            for endpoint in fields.items(thing, "endpoints")
            if fields.mapping(endpoint, "conditions").get("ready") is not False
            for address in fields.items(endpoint, "addresses")
            if isinstance(address, str)
        ),
        max(written, default=""),
    )


def postgres(thing: Object) -> PostgresView:
    """Return the view of a CloudNativePG Cluster."""
    return PostgresView(
        _named(thing),
        fields.text(thing, "status", "currentPrimary"),
        fields.text(thing, "status", "targetPrimary"),
        fields.text(thing, "status", "phase"),
        f"{fields.whole(thing, 'status', 'readyInstances')} of {fields.whole(thing, 'spec', 'instances')}",
        fields.text(thing, "status", "currentPrimaryTimestamp"),
        fields.text(thing, "status", "targetPrimaryTimestamp"),
    )


def targets(found: Iterable[TargetHealth]) -> Views:
    """Return the views of a load balancer's targets."""
    return {view.name: view for view in (TargetView(f"{health.target}:{health.port}", health.status) for health in found)}


def _asked(leaving: str, grace: int) -> str:
    """Return when a deletion was requested. ``deletionTimestamp`` includes the grace period."""
    if not leaving or not grace:
        return leaving
    try:
        return to_text(from_text(leaving) - timedelta(seconds=grace))
    except (ValueError, OverflowError):
        return leaving


def _named(thing: Object) -> str:
    namespace, name = fields.text(thing, "metadata", "namespace"), fields.text(thing, "metadata", "name")
    return f"{namespace}/{name}" if namespace else name


def _since(thing: Object) -> str:
    conditions = (
        condition for condition in fields.items(thing, "status", "conditions") if fields.text(condition, "type") == "Ready"
    )
    return next((fields.text(condition, "lastTransitionTime") for condition in conditions), "")
