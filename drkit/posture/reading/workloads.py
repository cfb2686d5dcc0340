"""Deployments, StatefulSets and DaemonSets: how many pods, where, and how long they stay where they are lost. Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.posture.settings import ProbeTimes, Setting, Workload
from drkit.posture.snapshot import nodes_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.cluster.kube import Object
    from drkit.posture.snapshot import Snapshot

RUNNING: Final[Mapping[str, str]] = {
    "deployments.apps": "Deployment",
    "statefulsets.apps": "StatefulSet",
    "daemonsets.apps": "DaemonSet",
}
_UNREACHABLE: Final = "node.kubernetes.io/unreachable"
_WEB: Final = frozenset({80, 443})
_INGRESSES: Final = frozenset({"traefik", "ingress-nginx", "haproxy-ingress", "kubernetes-ingress", "contour", "envoy"})


def workloads(snapshot: Snapshot, eviction: Setting) -> tuple[Workload, ...]:
    """Return the settings of all workloads, sorted by namespace and name."""
    result = [
        _workload(snapshot, kind, obj, eviction) for resource, kind in RUNNING.items() for obj in snapshot.of(resource)
    ]
    return tuple(sorted(result, key=lambda workload: (workload.namespace, workload.name, workload.kind)))


def _workload(snapshot: Snapshot, kind: str, obj: Object, eviction: Setting) -> Workload:
    origin = f"{kind} {fields.namespace(obj)}/{fields.name(obj)}"
    pod = fields.mapping(obj, "spec", "template", "spec")
    pods = snapshot.pods_of(fields.namespace(obj), fields.mapping(obj, "spec", "selector"))
    termination = fields.number(pod, "terminationGracePeriodSeconds")
    return Workload(
        kind=kind,
        namespace=fields.namespace(obj),
        name=fields.name(obj),
        replicas=replicas(kind, obj),
        nodes=nodes_of(pods),
        eviction=stays(pod, origin, eviction) if kind == "Deployment" else _never(kind),
        termination=Setting(30, "Kubernetes' default") if termination is None else Setting(termination, origin),
        readiness=_times(pod, "readinessProbe", origin),
        liveness=_times(pod, "livenessProbe", origin),
        ingress=is_ingress(obj),
    )


def replicas(kind: str, obj: Object) -> int:
    """Return the number of pods that a workload should have."""
    if kind == "DaemonSet":
        return int(fields.number(obj, "status", "desiredNumberScheduled") or 0)
    count = fields.number(obj, "spec", "replicas")
    return 1 if count is None else int(count)


def _never(kind: str) -> Setting:
    """Return infinity: DaemonSet pods are bound to a node, and StatefulSet pods wait for confirmed termination."""
    return Setting(math.inf, f"a {kind}'s pods are not replaced elsewhere")


def stays(pod: Any, where: str, default: Setting) -> Setting:
    """Return how long a pod stays on an unreachable node.

    A toleration without seconds never expires (kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration).
    The first match applies (Kubernetes: GetMatchingTolerations in pkg/apis/core/v1/helper).
    """
    for toleration in fields.items(pod, "tolerations"):
        if _tolerates(toleration):
            seconds = fields.number(toleration, "tolerationSeconds")
            return Setting(math.inf if seconds is None else seconds, f"tolerations of {where}")
    return default


def _tolerates(toleration: Any) -> bool:
    operator = fields.text(toleration, "operator") or "Equal"
    key, effect = fields.text(toleration, "key"), fields.text(toleration, "effect")
    matches_key = key == _UNREACHABLE and (operator == "Exists" or not fields.text(toleration, "value"))
    return effect in {"", "NoExecute"} and (matches_key or (not key and operator == "Exists"))


def _times(pod: Any, probe: str, where: str) -> ProbeTimes | None:
    """Read the probe of the first container that has one. Defaults are those of ``Probe`` in the Pod API."""
    for container in fields.items(pod, "containers"):
        configured = fields.mapping(container, probe)
        if configured:
            return ProbeTimes(
                _given(configured, "periodSeconds", 10, probe, where),
                _given(configured, "failureThreshold", 3, probe, where),
                _given(configured, "timeoutSeconds", 1, probe, where),
                _given(configured, "initialDelaySeconds", 0, probe, where),
            )
    return None


def _given(probe: Mapping[str, Any], key: str, default: float, which: str, where: str) -> Setting:
    value = fields.number(probe, key)
    return Setting(default, f"Kubernetes' default of {key}") if value is None else Setting(value, f"{which} of {where}")


def is_ingress(obj: Object) -> bool:
    """Return whether a workload is an ingress controller, judging by its host ports or its labels."""
    template = fields.mapping(obj, "spec", "template")
    ports = [port for container in fields.items(template, "spec", "containers") for port in fields.items(container, "ports")]
    if any(fields.number(port, "hostPort") in _WEB for port in ports):
        return True
    labels = fields.mapping(template, "metadata", "labels")
    return bool({fields.text(labels, "app.kubernetes.io/name"), fields.text(labels, "app")} & _INGRESSES)
