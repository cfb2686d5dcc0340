"""Cluster health before and after a drill: objects that are not in their desired state, and lost patches.

Problems that exist before a drill are a reason to refuse it, and are never attributed to it.

A *patch* is a change to a Kubernetes object that drkit.yaml declares. It is *lost* if something overwrites it, as k3s
does when it reapplies its bundled manifests. A patch's *number* is its index in the list of patches.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final

from drkit.availability.drill.record import PatchSurvival, Recorder
from drkit.cluster.declared_patches import PatchResult, check_patches
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import HEALTHY_PHASE, PostgresView
from drkit.cluster.views.workloads import WORKLOAD_VIEWS, DeploymentView, WorkloadView
from drkit.common.clock import Clock, format_timestamp
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.text_format import join_truncated
from drkit.common.waiting import poll
from drkit.config.patch_section import ChartPatch, ObjectPatch
from drkit.target.providers.base import HEALTHY, TargetHealth

HEALTH_VIEWS = (NodeView, *WORKLOAD_VIEWS, PostgresView, PodView)
"""The kinds of objects that ``find_problems`` looks at."""

_SUBJECT_LABELS = {"Node": "node", "Pod": "pod", "Cluster": "PostgreSQL cluster"}
_DELETION_SLACK = timedelta(seconds=15)
"""Allows for clock skew and cleanup time before a terminating pod counts as stuck."""
_OBSERVE_SECONDS: Final = 20.0
"""Long enough for k3s to reapply its manifests, which it checks every 15 s (pkg/deploy/controller.go)."""
_MAX_LISTED_FIELDS: Final = 3


def find_problems(
    cluster: ClusterView, now: datetime, *, targets: Iterable[TargetHealth] = (), expected: ClusterView | None = None
) -> tuple[Finding, ...]:
    """Return at most one health problem for each object, sorted by subject.

    Args:
        cluster: a view with the kinds in ``HEALTH_VIEWS``. Kinds that were not read are not checked.
        targets: the load balancer's health checks.
        expected: an earlier view. Objects missing since then are problems too, except for pods.
    """
    # A healthy object has an empty state, which distinguishes it from a missing one below.
    states = {health_subject(node): _node_problem(node) for node in cluster.nodes}
    states |= {health_subject(workload): _workload_problem(workload) for workload in cluster.workloads}
    states |= {health_subject(database): _postgres_problem(database) for database in cluster.postgres}
    states |= {health_subject(pod): _pod_problem(pod, now) for pod in cluster.pods}

    for health in targets:
        if health.status != HEALTHY:
            states[f"the load balancer's target {health.target}:{health.port}"] = f"is {health.status}"

    if expected is not None:
        for view in (*expected.nodes, *expected.workloads, *expected.postgres):
            states.setdefault(health_subject(view), "no longer exists")

    return tuple(health_problem(subject, state) for subject, state in sorted(states.items()) if state)


def health_problem(subject: str, state: str) -> Finding:
    """Return the finding that a subject, such as ``node w1``, has a state, such as ``is not ready``."""
    return Finding(subject=subject, message=f"{subject} {state}")


def health_subject(view: ObjectView) -> str:
    """Return the name by which health problems refer to an object, such as ``node w1`` or ``Deployment shop/web``."""
    kind = view.resource.kind
    return f"{_SUBJECT_LABELS.get(kind, kind)} {view.ref}"


def new_problems(current: Iterable[Finding], before: Collection[Finding]) -> tuple[Finding, ...]:
    """Return the problems of objects that were healthy before."""
    already_unhealthy = {problem.subject for problem in before}
    return tuple(problem for problem in current if problem.subject not in already_unhealthy)


def _node_problem(node: NodeView) -> str:
    if not node.ready:
        return "is not ready"
    if node.cordoned:
        return "is cordoned"
    if not node.is_etcd_voter:
        return "is not a voting member of etcd"

    return ""


def _pod_problem(pod: PodView, now: datetime) -> str:
    """Describe a pod that is stuck in termination. Readiness is checked on the pod's owner."""
    if not pod.terminating:
        return ""

    deadline = pod.deletion_deadline
    if deadline is None:
        return "should have terminated at an unknown time"
    if now - deadline > _DELETION_SLACK:
        return f"should have terminated at {format_timestamp(deadline)}"

    return ""


def _postgres_problem(cluster: PostgresView) -> str:
    if cluster.phase != HEALTHY_PHASE or cluster.ready_instances != cluster.instances:
        return f"is not healthy: {cluster.phase or 'unknown'}, {cluster.readiness} ready"
    if cluster.current_primary != cluster.target_primary:
        return f"is switching its primary from {cluster.current_primary} to {cluster.target_primary}"

    return ""


def _workload_problem(workload: WorkloadView) -> str:
    if workload.ready_replicas < workload.replicas:
        return f"has {workload.ready_replicas} of {workload.replicas} pods ready"
    if workload.observed_generation < workload.generation:
        return "has a change that its controller has not observed yet"
    if isinstance(workload, DeploymentView) and not workload.paused and workload.updated_replicas < workload.replicas:
        return f"is being rolled out: {workload.updated_replicas} of {workload.replicas} pods are new"

    return ""


class HealthBaseline:
    """Compares the cluster's health with its state before the drill, which ``capture`` sets.

    Args:
        targets: returns the load balancer's health checks; None if they are not available.
    """

    def __init__(self, api: KubeApi, clock: Clock, targets: Callable[[], Iterable[TargetHealth]] | None = None) -> None:
        self._api = api
        self._clock = clock
        self._targets = targets

        self._objects_before = ClusterView()
        self._problems_before: tuple[Finding, ...] = ()

    def capture(self, cluster: ClusterView) -> tuple[Finding, ...]:
        """Use these objects as the baseline and return the problems that already exist.

        Raises:
            DrkitError: the load balancer could not be queried.
        """
        self._objects_before = cluster
        self._problems_before = find_problems(cluster, self._clock.now(), targets=self._read_targets())
        return self._problems_before

    def problems(self) -> list[str]:
        """Read the cluster again, and describe the new problems. A failure to read it is returned as a problem."""
        try:
            cluster = ClusterView().read(self._api, HEALTH_VIEWS)
            now = self._clock.now()
            current = find_problems(cluster, now, targets=self._read_targets(), expected=self._objects_before)
        except DrkitError as error:
            return [error.message]

        return [problem.message for problem in new_problems(current, self._problems_before)]

    def node_problems(self) -> tuple[Finding, ...]:
        """Read only the nodes, and return their new problems. A failure to read them is a problem without a subject."""
        nodes_before = ClusterView(nodes=self._objects_before.nodes)
        try:
            cluster = ClusterView().read(self._api, [NodeView])
            current = find_problems(cluster, self._clock.now(), expected=nodes_before)
        except DrkitError as error:
            return (Finding(message=error.message),)

        return new_problems(current, self._problems_before)

    def _read_targets(self) -> Iterable[TargetHealth]:
        return self._targets() if self._targets else ()


def check_patch_survival(
    api: KubeApi, patches: Sequence[ObjectPatch | ChartPatch], before: Collection[int], recorder: Recorder
) -> PatchSurvival:
    """Watch the patches for ``_OBSERVE_SECONDS`` or until one is lost, and return the result as a record entry.

    Args:
        before: the numbers of the patches that were in effect before the drill. Only these can be lost.
        recorder: supplies the time of the entry. Nothing is written to it.
    """

    def find_lost() -> list[PatchResult]:
        return [result for result in check_patches(api, patches) if result.number in before and not result.in_effect]

    if not before:
        return PatchSurvival(recorder.at(), declared=len(patches), before=0)

    try:
        lost = poll(find_lost, seconds=_OBSERVE_SECONDS)
    except DrkitError as error:
        return PatchSurvival(recorder.at(), declared=len(patches), before=len(before), error=error.message)

    description = "; ".join(map(_describe_loss, lost))
    return PatchSurvival(recorder.at(), declared=len(patches), before=len(before), lost=description)


def _describe_loss(patch: PatchResult) -> str:
    details = join_truncated(patch.fields, _MAX_LISTED_FIELDS) or patch.reason or patch.state
    return f"{patch.subject} ({details})"
