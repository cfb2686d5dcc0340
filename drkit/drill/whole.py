"""Cluster health: the objects that are not in their desired state.

Problems that exist before a drill are a reason to refuse it, and are never attributed to it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from drkit.clock import from_text
from drkit.cluster import fields
from drkit.providers.port import HEALTHY as TARGET_HEALTHY

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from drkit.cluster.kube import Object
    from drkit.providers.port import TargetHealth

NODE, POD, CLUSTER = "Node", "Pod", "Cluster"
DEPLOYMENT, STATEFUL_SET, DAEMON_SET = "Deployment", "StatefulSet", "DaemonSet"
KINDS = (NODE, DEPLOYMENT, STATEFUL_SET, DAEMON_SET, CLUSTER, POD)
"""The kinds that are checked. ``Cluster`` is the CloudNativePG resource."""
HEALTHY = "Cluster in healthy state"
"""CloudNativePG's healthy phase (api/v1/cluster_types.go)."""
_VOTER = "EtcdIsVoter"
"""The node condition that k3s sets for etcd members (pkg/etcd/etcd.go)."""
_STUCK = timedelta(seconds=15)
"""Allows for clock skew and cleanup time before a terminating pod counts as stuck."""


@dataclass(frozen=True, order=True)
class Problem:
    """An unhealthy object, for example ``Deployment docfast/docfast`` ``has 1 of 2 pods ready``."""

    who: str
    said: str

    def __str__(self) -> str:
        return f"{self.who} {self.said}"


def problems(
    objects: Mapping[str, Sequence[Object]],
    now: datetime,
    *,
    targets: Iterable[TargetHealth] = (),
    expected: Mapping[str, Sequence[Object]] | None = None,
) -> tuple[Problem, ...]:
    """Return the cluster's health problems, sorted.

    Args:
        objects: all objects of ``HEALTH_KINDS``, by kind.
        targets: the load balancer's health checks.
        expected: an earlier listing. Objects missing since then are problems too, except for pods.
    """
    found = [
        Problem(_who(kind, resource), message)
        for kind in KINDS
        for resource in objects.get(kind, ())
        if (message := _of(kind, resource, now))
    ]
    found += [
        Problem(f"the load balancer's target {health.target}:{health.port}", f"is {health.status}")
        for health in targets
        if health.status != TARGET_HEALTHY
    ]
    found += [Problem(subject, "no longer exists") for subject in _missing(objects, expected or {})]
    return tuple(sorted(found))


def blamed(found: Iterable[Problem], before: Collection[Problem]) -> tuple[Problem, ...]:
    """Return the problems of objects that were healthy before."""
    already_unhealthy = {problem.who for problem in before}
    return tuple(problem for problem in found if problem.who not in already_unhealthy)


def _missing(objects: Mapping[str, Sequence[Object]], expected: Mapping[str, Sequence[Object]]) -> Iterator[str]:
    for kind in KINDS:
        if kind != POD:
            present = {_who(kind, resource) for resource in objects.get(kind, ())}
            yield from (subject for resource in expected.get(kind, ()) if (subject := _who(kind, resource)) not in present)


def _who(kind: str, thing: Object) -> str:
    return named(kind, fields.text(thing, "metadata", "namespace"), fields.text(thing, "metadata", "name"))


def named(kind: str, namespace: str, name: str) -> str:
    """Return the name of an object as used in ``HealthProblem.subject``."""
    label = {NODE: "node", POD: "pod", CLUSTER: "PostgreSQL cluster"}.get(kind, kind)
    return f"{label} {namespace}/{name}" if namespace else f"{label} {name}"


def _of(kind: str, thing: Object, now: datetime) -> str:
    match kind:
        case "Node":
            return _node(thing)
        case "Pod":
            return _pod(thing, now)
        case "Cluster":
            return _cluster(thing)
        case "DaemonSet":
            return _ready(thing, fields.whole(thing, "status", "desiredNumberScheduled"), "numberReady")
        case "Deployment":
            return _ready(thing, _replicas(thing), "readyReplicas") or _rolled_out(thing)
        case _:
            return _ready(thing, _replicas(thing), "readyReplicas")


def _node(thing: Object) -> str:
    if not fields.condition(thing, "Ready"):
        return "is not ready"
    if fields.mapping(thing, "spec").get("unschedulable"):
        return "is cordoned"
    return "" if votes(thing) else "is not a voting member of etcd"


def votes(node: Object) -> bool:
    """Return whether a node's etcd member votes. Assume so if the node has no such condition."""
    conditions = {fields.text(condition, "type") for condition in fields.items(node, "status", "conditions")}
    return _VOTER not in conditions or fields.condition(node, _VOTER)


def _pod(thing: Object, now: datetime) -> str:
    deadline = fields.text(thing, "metadata", "deletionTimestamp")
    try:
        late = bool(deadline) and now > from_text(deadline) + _STUCK
    except (ValueError, OverflowError):
        late = True
    return f"should have terminated at {deadline}" if late else ""


def _cluster(thing: Object) -> str:
    ready, desired = fields.whole(thing, "status", "readyInstances"), fields.whole(thing, "spec", "instances") or 1
    phase = fields.text(thing, "status", "phase") or "unknown"
    primary, target = fields.text(thing, "status", "currentPrimary"), fields.text(thing, "status", "targetPrimary")
    if phase != HEALTHY or ready != desired:
        return f"is not healthy: {phase}, {ready} of {desired} ready"
    return "" if primary == target else f"is switching its primary from {primary} to {target}"


def _replicas(thing: Object) -> int:
    desired: Any = fields.mapping(thing, "spec").get("replicas")
    return desired if isinstance(desired, int) else 1


def _ready(thing: Object, wanted: int, counted: str) -> str:
    ready = fields.whole(thing, "status", counted)
    if ready < wanted:
        return f"has {ready} of {wanted} pods ready"
    observed = fields.whole(thing, "status", "observedGeneration") >= fields.whole(thing, "metadata", "generation")
    return "" if observed else "has a change that its controller has not observed yet"


def _rolled_out(thing: Object) -> str:
    updated, desired = fields.whole(thing, "status", "updatedReplicas"), _replicas(thing)
    paused = fields.mapping(thing, "spec").get("paused")
    return "" if paused or updated >= desired else f"is being rolled out: {updated} of {desired} pods are new"
