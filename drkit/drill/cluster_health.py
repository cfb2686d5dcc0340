"""Cluster health before and after a drill: objects that are not in their desired state, and lost patches.

Problems that exist before a drill are a reason to refuse it, and are never attributed to it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

from drkit.cluster.cnpg import ROOT
from drkit.cluster.declared_patches import PatchResult, check_patches
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served
from drkit.cluster.nodes.inventory import NODES
from drkit.common.clock import Clock, parse_timestamp
from drkit.common.config.patch_section import ChartPatch, ObjectPatch
from drkit.common.errors import DrkitError
from drkit.common.text_format import join_truncated
from drkit.common.waiting import poll
from drkit.drill.record import PATCHES_CHECKED, ClusterEvent, Recorder
from drkit.drill.resolved_scenario import PATCHES_KEPT, Drill
from drkit.providers import provider
from drkit.providers.provider import TargetHealth

Objects = Mapping[str, Sequence[Object]]


NODE, POD, CLUSTER = "Node", "Pod", "Cluster"
DEPLOYMENT, STATEFUL_SET, DAEMON_SET = "Deployment", "StatefulSet", "DaemonSet"
HEALTH_KINDS = (NODE, DEPLOYMENT, STATEFUL_SET, DAEMON_SET, CLUSTER, POD)
"""The kinds that are checked. ``Cluster`` is the CloudNativePG resource."""
HEALTHY_PHASE = "Cluster in healthy state"
"""CloudNativePG's healthy phase (api/v1/cluster_types.go)."""
_VOTER = "EtcdIsVoter"
"""The node condition that k3s sets for etcd members (pkg/etcd/etcd.go)."""
_DELETION_SLACK = timedelta(seconds=15)
"""Allows for clock skew and cleanup time before a terminating pod counts as stuck."""

POOLER, SERVICE, SLICE, BUDGET = "Pooler", "Service", "EndpointSlice", "PodDisruptionBudget"
LIST_PATHS = {
    NODE: NODES,
    POD: "/api/v1/pods",
    DEPLOYMENT: "/apis/apps/v1/deployments",
    STATEFUL_SET: "/apis/apps/v1/statefulsets",
    DAEMON_SET: "/apis/apps/v1/daemonsets",
    CLUSTER: f"{ROOT}/clusters",
    POOLER: f"{ROOT}/poolers",
    SERVICE: "/api/v1/services",
    SLICE: "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
    BUDGET: "/apis/policy/v1/poddisruptionbudgets",
}
"""EndpointSlices are listed only in ``default``, which has those of the API."""
_LIST_THREADS = 4
_OBSERVE_SECONDS: Final = 20.0
"""Long enough for k3s to reapply its manifests, which it checks every 15 s (pkg/deploy/controller.go)."""
_PATCH_POLL_SECONDS: Final = 1.0
_MAX_LISTED: Final = 3


@dataclass(frozen=True, order=True)
class HealthProblem:
    """An unhealthy object, for example ``Deployment docfast/docfast`` ``has 1 of 2 pods ready``."""

    subject: str
    message: str

    def __str__(self) -> str:
        return f"{self.subject} {self.message}"


def find_problems(
    objects: Objects, now: datetime, *, targets: Iterable[TargetHealth] = (), expected: Objects | None = None
) -> tuple[HealthProblem, ...]:
    """Return the cluster's health problems, sorted.

    Args:
        objects: all objects of ``HEALTH_KINDS``, by kind.
        targets: the load balancer's health checks.
        expected: an earlier listing. Objects missing since then are problems too, except for pods.
    """
    problems = [
        HealthProblem(_subject(kind, resource), message)
        for kind in HEALTH_KINDS
        for resource in objects.get(kind, ())
        if (message := _object_problem(kind, resource, now))
    ]
    problems += [
        HealthProblem(f"the load balancer's target {health.target}:{health.port}", f"is {health.status}")
        for health in targets
        if health.status != provider.HEALTHY
    ]
    problems += [HealthProblem(subject, "no longer exists") for subject in _missing_objects(objects, expected or {})]
    return tuple(sorted(problems))


def new_problems(current: Iterable[HealthProblem], before: Collection[HealthProblem]) -> tuple[HealthProblem, ...]:
    """Return the problems of objects that were healthy before."""
    already_unhealthy = {problem.subject for problem in before}
    return tuple(problem for problem in current if problem.subject not in already_unhealthy)


def _missing_objects(objects: Objects, expected: Objects) -> Iterator[str]:
    for kind in HEALTH_KINDS:
        if kind != POD:
            present = {_subject(kind, resource) for resource in objects.get(kind, ())}
            yield from (
                subject for resource in expected.get(kind, ()) if (subject := _subject(kind, resource)) not in present
            )


def _subject(kind: str, resource: Object) -> str:
    return subject_name(kind, fields.namespace(resource), fields.name(resource))


def subject_name(kind: str, namespace: str, name: str) -> str:
    """Return the name of an object as used in ``HealthProblem.subject``."""
    label = {NODE: "node", POD: "pod", CLUSTER: "PostgreSQL cluster"}.get(kind, kind)
    return f"{label} {namespace}/{name}" if namespace else f"{label} {name}"


def _object_problem(kind: str, resource: Object, now: datetime) -> str:
    match kind:
        case "Node":
            return _node_problem(resource)
        case "Pod":
            return _pod_problem(resource, now)
        case "Cluster":
            return _postgres_problem(resource)
        case "DaemonSet":
            desired = fields.integer(resource, "status", "desiredNumberScheduled")
            return _readiness_problem(resource, desired, "numberReady")
        case "Deployment":
            problem = _readiness_problem(resource, _desired_replicas(resource), "readyReplicas")
            return problem or _rollout_problem(resource)
        case _:
            return _readiness_problem(resource, _desired_replicas(resource), "readyReplicas")


def _node_problem(node: Object) -> str:
    if not fields.has_condition(node, "Ready"):
        return "is not ready"
    if fields.mapping(node, "spec").get("unschedulable"):
        return "is cordoned"
    return "" if is_etcd_voter(node) else "is not a voting member of etcd"


def is_etcd_voter(node: Object) -> bool:
    """Return whether a node's etcd member votes. Assume so if the node has no such condition."""
    return not fields.condition(node, _VOTER) or fields.has_condition(node, _VOTER)


def _pod_problem(pod: Object, now: datetime) -> str:
    deadline = fields.text(pod, "metadata", "deletionTimestamp")
    try:
        late = bool(deadline) and now > parse_timestamp(deadline) + _DELETION_SLACK
    except (ValueError, OverflowError):
        late = True
    return f"should have terminated at {deadline}" if late else ""


def _postgres_problem(cluster: Object) -> str:
    ready = fields.integer(cluster, "status", "readyInstances")
    desired = fields.integer(cluster, "spec", "instances") or 1
    phase = fields.text(cluster, "status", "phase") or "unknown"
    primary, target = fields.text(cluster, "status", "currentPrimary"), fields.text(cluster, "status", "targetPrimary")
    if phase != HEALTHY_PHASE or ready != desired:
        return f"is not healthy: {phase}, {ready} of {desired} ready"
    return "" if primary == target else f"is switching its primary from {primary} to {target}"


def _desired_replicas(workload: Object) -> int:
    desired: Any = fields.mapping(workload, "spec").get("replicas")
    return desired if isinstance(desired, int) else 1


def _readiness_problem(workload: Object, desired: int, ready_field: str) -> str:
    ready = fields.integer(workload, "status", ready_field)
    if ready < desired:
        return f"has {ready} of {desired} pods ready"
    if fields.integer(workload, "status", "observedGeneration") < fields.integer(workload, "metadata", "generation"):
        return "has a change that its controller has not observed yet"
    return ""


def _rollout_problem(deployment: Object) -> str:
    updated, desired = fields.integer(deployment, "status", "updatedReplicas"), _desired_replicas(deployment)
    paused = fields.mapping(deployment, "spec").get("paused")
    return "" if paused or updated >= desired else f"is being rolled out: {updated} of {desired} pods are new"


def list_objects(api: KubeApi, kinds: Iterable[str] = tuple(LIST_PATHS)) -> dict[str, list[Object]]:
    """List all objects of these kinds. A kind that the cluster does not serve has an empty list.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: listing is denied.
    """
    requested = tuple(kinds)
    with ThreadPoolExecutor(_LIST_THREADS, "list") as pool:
        return dict(zip(requested, pool.map(partial(_list_kind, api), requested), strict=True))


def _list_kind(api: KubeApi, kind: str) -> list[Object]:
    return list(list_if_served(api, LIST_PATHS[kind]))


class HealthBaseline:
    """Compares the cluster's health with its state before the drill.

    Args:
        targets: returns the load balancer's health checks, if available.
    """

    def __init__(self, api: KubeApi, clock: Clock, targets: Callable[[], Iterable[TargetHealth]] | None = None) -> None:
        self._api, self._clock, self._targets = api, clock, targets
        self._expected: Objects = {}
        self._before: tuple[HealthProblem, ...] = ()

    def capture(self, by_kind: Objects) -> tuple[HealthProblem, ...]:
        """Use these objects as the baseline and return the problems that already exist.

        Raises:
            DrkitError: the load balancer could not be queried.
        """
        self._expected = by_kind
        self._before = find_problems(by_kind, self._clock.now(), targets=self._targets() if self._targets else ())
        return self._before

    def problems(self) -> list[str]:
        """Describe the new problems. An unreachable API is returned as a problem, not raised."""
        return self._problems(HEALTH_KINDS, self._targets or (lambda: ()))

    def node_problems(self) -> list[str]:
        """Describe the new problems of nodes only."""
        return self._problems((NODE,), lambda: ())

    def _problems(self, kinds: Collection[str], targets: Callable[[], Iterable[TargetHealth]]) -> list[str]:
        try:
            by_kind = list_objects(self._api, kinds)
            expected = {kind: items for kind, items in self._expected.items() if kind in kinds}
            current = find_problems(by_kind, self._clock.now(), targets=targets(), expected=expected)
        except DrkitError as error:
            return [error.message]
        return [str(problem) for problem in new_problems(current, self._before)]


class PatchSurvivalCheck:
    """Compares the patches before and after a drill. Does nothing unless it requires ``patches kept``."""

    def __init__(self, api: KubeApi, patches: Sequence[ObjectPatch | ChartPatch], drill: Drill) -> None:
        self._api, self._patches = api, patches
        self._required = PATCHES_KEPT in drill.hold

    def read_applied(self) -> Mapping[int, str]:
        """Return the target object of each currently applied patch, by patch index.

        Raises:
            DrkitError: the patches could not be checked.
        """
        statuses = check_patches(self._api, self._patches) if self._required else ()
        return {status.number: status.subject for status in statuses if status.in_effect}

    def final_events(self, recorder: Recorder, before: Mapping[int, str]) -> Iterator[ClusterEvent]:
        """Yield the event that records which patches were lost."""
        if self._required:
            details = {"before": str(len(before)), "declared": str(len(self._patches))}
            try:
                details["lost"] = "; ".join(map(_describe_loss, self._find_lost(before)))
            except DrkitError as error:
                details["message"] = error.message
            yield ClusterEvent(
                recorder.at(), PATCHES_CHECKED, "patches", {key: value for key, value in details.items() if value}
            )

    def _find_lost(self, before: Mapping[int, str]) -> list[PatchResult]:
        """Return the patches that are lost now or within ``_OBSERVE_SECONDS``."""
        if not before:
            return []

        def find_lost() -> list[PatchResult]:
            statuses = check_patches(self._api, self._patches)
            return [status for status in statuses if status.number in before and not status.in_effect]

        return poll(find_lost, seconds=_OBSERVE_SECONDS, interval=_PATCH_POLL_SECONDS)


def _describe_loss(status: PatchResult) -> str:
    return f"{status.subject} ({join_truncated(status.fields, _MAX_LISTED) or status.reason or status.state})"
