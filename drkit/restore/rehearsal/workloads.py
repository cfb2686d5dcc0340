"""Whether each workload has as many ready pods as it had in production.

The pods are counted, whatever controls them. So the pods of an unknown operator are judged like those of a Deployment.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from drkit.cluster.image_names import image_registry
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import GATE_NAME, Object
from drkit.cluster.views.workloads import WORKLOAD_VIEWS
from drkit.cluster.workloads.cluster_pods import ClusterPods, split_workload
from drkit.common.clock import parse_timestamp
from drkit.common.values import Ref
from drkit.restore.engine.rehearsal_record import Aspect, Check
from drkit.sources.objects.ready_pods import group_pods, is_ready, lasting_workload

_WAITS_FOR_PROGRAM = frozenset({"", "CrashLoopBackOff", "PodInitializing"})
"""With any other reason to wait, the container itself cannot be created."""
_ENDED_BY_NODE = frozenset({"OOMKilled", "StartError", "ContainerCannotRun"})


def check_workloads(in_production: Mapping[Ref, int], cluster: ClusterPods) -> Iterator[Check]:
    """Yield a check for each workload that had a ready pod in production."""
    pods = group_pods(cluster.existing())
    desired = _desired_replicas(cluster)

    for workload, ready_before in sorted(in_production.items()):
        if not ready_before:
            continue

        # An autoscaler wants fewer pods without traffic, and a backup may have seen the extra pods of a rollout.
        expected = max(1, min(ready_before, desired.get(workload, ready_before)))
        problem = _find_problem(pods.get(workload, ()), expected)

        kind, _ = split_workload(workload)
        is_idle = desired.get(workload) == 0 and kind != "DaemonSet"
        yield Check(
            application=workload.namespace,
            aspect=Aspect.WORKLOADS,
            subject=workload.name,
            problem="it is scaled to zero" if is_idle else problem,
            is_undecided=is_idle,
        )


def find_own_pulls(pods: Iterable[Object], events: Iterable[Object], hosts: Collection[str]) -> dict[Ref, str]:
    """Return the registry of each workload that has pulled an image from one of the cluster's own ``hosts``.

    The live cluster has answered that pull, which it cannot do after a disaster. ``events`` are those of the kubelet.
    """
    workloads = {fields.text(pod, "metadata", "uid"): lasting_workload(pod) for pod in pods}

    registries = {}
    for event in events:
        workload = workloads.get(fields.text(event, "involvedObject", "uid"))
        image = fields.text(event, "message").removeprefix("Pulling image ").strip('"')
        host, _, _port = image_registry(image).partition(":")
        if workload and host in hosts:
            registries[workload] = host

    return registries


def _desired_replicas(cluster: ClusterPods) -> dict[Ref, int]:
    views = [view.of(obj) for view in WORKLOAD_VIEWS for obj in cluster.objects(view.resource)]
    return {Ref(view.namespace, f"{view.resource.kind}/{view.name}"): view.replicas for view in views}


def _find_problem(pods: Sequence[Object], expected: int) -> str:
    ready = sum(map(is_ready, pods))
    if ready >= expected:
        return ""

    reasons = [why_not_started(pod) or _why_not_ready(pod) for pod in pods if not is_ready(pod)]
    reason = reasons[0] if reasons else "its pods were not created"
    return f"{ready} of {expected} pods are ready: {reason}"


def why_not_started(pod: Object) -> str:
    """Return what keeps the cluster from running a pod's programs; empty if they run. No network can explain that."""
    if not fields.text(pod, "spec", "nodeName"):
        message = fields.text(fields.condition(pod, "PodScheduled"), "message")
        return "it waits for data that was not restored" if GATE_NAME in message else f"it has no node: {message}"

    statuses = container_statuses(pod)
    for status in statuses:
        waits_for = fields.text(status, "state", "waiting", "reason")
        if "Image" in waits_for:
            return f"cannot pull the image {fields.text(status, 'image')} ({waits_for})"
        if waits_for not in _WAITS_FOR_PROGRAM:
            return waits_for

        ended_by = fields.text(_last_end(status), "reason")
        if ended_by in _ENDED_BY_NODE:
            return ended_by

    has_run = any(_last_end(status) or "running" in fields.mapping(status, "state") for status in statuses)
    return "" if has_run else "no container has started"


def _why_not_ready(pod: Object) -> str:
    for status in container_statuses(pod):
        end = _last_end(status)
        if end and not status.get("ready"):
            return f"container {fields.text(status, 'name')} exits with {fields.integer(end, 'exitCode')}"

    return "it runs, but does not become ready"


def container_statuses(pod: Object) -> list[Object]:
    """Return the statuses of a pod's init containers and containers."""
    return [*fields.items(pod, "status", "initContainerStatuses"), *fields.items(pod, "status", "containerStatuses")]


def seconds_to_crash(pods: Iterable[Object]) -> float:
    """Return how long the last run took, of the containers that have failed repeatedly. It is 0 if none has."""
    durations = [0.0]
    for pod in pods:
        for status in fields.items(pod, "status", "containerStatuses"):
            end = _last_end(status)
            started = fields.text(end, "startedAt")
            finished = fields.text(end, "finishedAt")

            keeps_failing = fields.integer(status, "restartCount") > 1 and fields.integer(end, "exitCode") != 0
            if keeps_failing and started and finished:
                durations.append((parse_timestamp(finished) - parse_timestamp(started)).total_seconds())

    return max(durations)


def _last_end(status: Object) -> Object:
    return fields.mapping(status, "state", "terminated") or fields.mapping(status, "lastState", "terminated")
