"""Kubernetes settings of nodes and workloads: failure detection, eviction, replicas and probes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from drkit.audit.audit_snapshot import AuditSnapshot, is_server, pod_nodes
from drkit.audit.settings.timing_model import KubeletProbeTiming, NodeLoss, TimingValue, WorkloadTiming
from drkit.cluster.k3s import node_args
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common.config.time_formats import try_parse_duration

ETCD_ELECTION_TIMEOUT: Final = TimingValue(5, "k3s default: ElectionTimeout in pkg/etcd/etcd.go")
DEFAULT_HEARTBEAT: Final = TimingValue(10, "kubelet's default: a quarter of the lease of 40 s")
DEFAULT_MONITOR_PERIOD: Final = TimingValue(5, "default of node-monitor-period")
_DEFAULT_GRACE: Final = TimingValue(50, "default of node-monitor-grace-period since Kubernetes 1.32")
_OLD_DEFAULT_GRACE: Final = TimingValue(40, "default of node-monitor-grace-period before Kubernetes 1.32")
_LONGER_GRACE_SINCE: Final = (1, 32, 0)
DEFAULT_EVICTION: Final = TimingValue(300, "default of default-unreachable-toleration-seconds")

WORKLOAD_KINDS: Final[Mapping[str, str]] = {
    "deployments.apps": "Deployment",
    "statefulsets.apps": "StatefulSet",
    "daemonsets.apps": "DaemonSet",
}
_UNREACHABLE_TAINT: Final = "node.kubernetes.io/unreachable"
_WEB_PORTS: Final = frozenset({80, 443})
_INGRESS_CONTROLLERS: Final = frozenset(
    {"traefik", "ingress-nginx", "haproxy-ingress", "kubernetes-ingress", "contour", "envoy"}
)


def read_k3s_args(snapshot: AuditSnapshot) -> dict[str, tuple[str, ...]]:
    """Return the arguments that k3s was started with, by node."""
    by_node = {fields.name(node): node_args(node) for node in snapshot.objects("nodes")}
    return {name: annotated or tuple(snapshot.k3s_args.get(name, ())) for name, annotated in by_node.items()}


def read_node_addresses(nodes: Iterable[Object]) -> tuple[tuple[str, str], ...]:
    """Return a pair of address and node name for every node address."""
    pairs = {
        (fields.text(address, "address"), fields.name(node))
        for node in nodes
        for address in fields.items(node, "status", "addresses")
        if fields.text(address, "type") in {"InternalIP", "ExternalIP"}
    }
    return tuple(sorted(pairs))


def read_server_version(nodes: Iterable[Object]) -> str:
    """Return the oldest server version, or the oldest node version if no server is known."""
    all_nodes = list(nodes)
    candidates = [node for node in all_nodes if is_server(node)] or all_nodes
    versions = [fields.text(node, "status", "nodeInfo", "kubeletVersion") for node in candidates]
    return min(
        filter(fields.parse_version, versions), key=lambda text: fields.parse_version(text) or (0, 0, 0), default=""
    )


def find_component_arg(k3s_args: Mapping[str, Sequence[str]], option: str, argument: str) -> tuple[str, str] | None:
    """Return the value and origin of a component argument, such as one in ``kube-controller-manager-arg``.

    If servers differ, the highest value is returned, because any server may be the leader.
    """
    matches = []
    for node, args in k3s_args.items():
        for entry in fields.flag_values(args, option):
            key, equals, value = entry.removeprefix("--").partition("=")
            if key == argument and equals:
                matches.append((value, f"{option} of {node}: {argument}={value}"))
    return max(matches, key=lambda entry: try_parse_duration(entry[0]) or 0.0, default=None)


def _read_duration(
    k3s_args: Mapping[str, Sequence[str]], option: str, argument: str, default: TimingValue
) -> TimingValue:
    configured = find_component_arg(k3s_args, option, argument)
    seconds = try_parse_duration(configured[0]) if configured else None
    return default if configured is None or not seconds else TimingValue(seconds, configured[1])


def read_node_loss(nodes: Iterable[Object], k3s_args: Mapping[str, Sequence[str]]) -> NodeLoss:
    """Return the settings for the detection of a lost node."""
    manager = "kube-controller-manager-arg"
    server_version = fields.parse_version(read_server_version(nodes))
    grace = (
        _OLD_DEFAULT_GRACE if server_version is not None and server_version < _LONGER_GRACE_SINCE else _DEFAULT_GRACE
    )
    return NodeLoss(
        DEFAULT_HEARTBEAT,
        _read_duration(k3s_args, manager, "node-monitor-period", DEFAULT_MONITOR_PERIOD),
        _read_duration(k3s_args, manager, "node-monitor-grace-period", grace),
    )


def read_default_eviction(k3s_args: Mapping[str, Sequence[str]]) -> TimingValue:
    """Return how long pods without their own toleration stay on a lost node.

    Source: Kubernetes, plugin/pkg/admission/defaulttolerationseconds.
    """
    return _read_duration(k3s_args, "kube-apiserver-arg", "default-unreachable-toleration-seconds", DEFAULT_EVICTION)


def read_workloads(snapshot: AuditSnapshot, eviction: TimingValue) -> tuple[WorkloadTiming, ...]:
    """Return the settings of all workloads, sorted by namespace and name."""
    result = [
        _read_workload(snapshot, kind, obj, eviction)
        for resource, kind in WORKLOAD_KINDS.items()
        for obj in snapshot.objects(resource)
    ]
    return tuple(sorted(result, key=lambda workload: (workload.namespace, workload.name, workload.kind)))


def _read_workload(snapshot: AuditSnapshot, kind: str, obj: Object, eviction: TimingValue) -> WorkloadTiming:
    origin = f"{kind} {fields.qualified_name(obj)}"
    pod = fields.mapping(obj, "spec", "template", "spec")
    pods = snapshot.select_pods(fields.namespace(obj), fields.mapping(obj, "spec", "selector"))
    return WorkloadTiming(
        kind=kind,
        namespace=fields.namespace(obj),
        name=fields.name(obj),
        replicas=desired_replicas(kind, obj),
        nodes=pod_nodes(pods),
        eviction=read_eviction(pod, origin, eviction) if kind == "Deployment" else _never_replaced(kind),
        readiness=_read_probe(pod, "readinessProbe", origin),
        liveness=_read_probe(pod, "livenessProbe", origin),
        ingress=is_ingress(obj),
    )


def desired_replicas(kind: str, obj: Object) -> int:
    """Return the number of pods that a workload should have."""
    if kind == "DaemonSet":
        return int(fields.number(obj, "status", "desiredNumberScheduled") or 0)
    count = fields.number(obj, "spec", "replicas")
    return 1 if count is None else int(count)


def _never_replaced(kind: str) -> TimingValue:
    """Return infinity: DaemonSet pods are bound to a node, and StatefulSet pods wait for confirmed termination."""
    return TimingValue(math.inf, f"a {kind}'s pods are not replaced elsewhere")


def read_eviction(pod: Any, origin: str, default: TimingValue) -> TimingValue:
    """Return how long a pod stays on an unreachable node.

    A toleration without seconds never expires (kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration).
    The first match applies (Kubernetes: GetMatchingTolerations in pkg/apis/core/v1/helper).
    """
    for toleration in fields.items(pod, "tolerations"):
        if _tolerates_unreachable(toleration):
            seconds = fields.number(toleration, "tolerationSeconds")
            return TimingValue(math.inf if seconds is None else seconds, f"tolerations of {origin}")
    return default


def _tolerates_unreachable(toleration: Any) -> bool:
    operator = fields.text(toleration, "operator") or "Equal"
    key, effect = fields.text(toleration, "key"), fields.text(toleration, "effect")
    matches_key = key == _UNREACHABLE_TAINT and (operator == "Exists" or not fields.text(toleration, "value"))
    return effect in {"", "NoExecute"} and (matches_key or (not key and operator == "Exists"))


def _read_probe(pod: Any, probe: str, origin: str) -> KubeletProbeTiming | None:
    """Read the probe of the first container that has one. Defaults are those of ``Probe`` in the Pod API."""
    for container in fields.items(pod, "containers"):
        configured = fields.mapping(container, probe)
        if configured:
            return KubeletProbeTiming(
                _read_probe_field(configured, "periodSeconds", 10, probe, origin),
                _read_probe_field(configured, "failureThreshold", 3, probe, origin),
                _read_probe_field(configured, "timeoutSeconds", 1, probe, origin),
                _read_probe_field(configured, "initialDelaySeconds", 0, probe, origin),
            )
    return None


def _read_probe_field(probe: Mapping[str, Any], key: str, default: float, probe_name: str, origin: str) -> TimingValue:
    value = fields.number(probe, key)
    if value is None:
        return TimingValue(default, f"Kubernetes' default of {key}")
    return TimingValue(value, f"{probe_name} of {origin}")


def is_ingress(obj: Object) -> bool:
    """Return whether a workload is an ingress controller, judging by its host ports or its labels."""
    template = fields.mapping(obj, "spec", "template")
    ports = [
        port for container in fields.items(template, "spec", "containers") for port in fields.items(container, "ports")
    ]
    if any(fields.number(port, "hostPort") in _WEB_PORTS for port in ports):
        return True
    labels = fields.mapping(template, "metadata", "labels")
    return bool({fields.text(labels, "app.kubernetes.io/name"), fields.text(labels, "app")} & _INGRESS_CONTROLLERS)
