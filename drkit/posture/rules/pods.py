"""What rules about workloads share. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.cluster import fields
from drkit.cluster.cnpg import POOLER_LABEL
from drkit.posture import windows
from drkit.posture.reading.nodes import EVICTION
from drkit.posture.reading.workloads import RUNNING, is_ingress, replicas
from drkit.posture.rules.rule import Fix, applied
from drkit.posture.snapshot import is_server, nodes_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.cluster.kube import Object
    from drkit.posture.rules.rule import Seen
    from drkit.posture.settings import Workload
    from drkit.posture.snapshot import Snapshot

HOSTNAME = "kubernetes.io/hostname"


@dataclass(frozen=True)
class Running:
    """A Deployment, StatefulSet or DaemonSet from a snapshot.

    Attributes:
        spec: the pod spec.
        labels: the pod labels.
        selector_labels: the labels in the workload's selector. Fixes use only these, because other labels, such as a
            version, change between releases.
        nodes: the node of each pod.
    """

    kind: str
    namespace: str
    name: str
    replicas: int
    obj: Object
    spec: dict[str, Any]
    labels: dict[str, str]
    chosen: dict[str, str]
    nodes: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"

    @property
    def role(self) -> str:
        """``dns``, ``operator`` or ``ingress`` for workloads that the entire cluster depends on; otherwise empty."""
        if self.namespace == "kube-system" and self.labels.get("k8s-app") == "kube-dns":
            return "dns"
        if self.labels.get("app.kubernetes.io/name") in {"cloudnative-pg", "cnpg-stand-in"}:
            return "operator"
        if fields.labels(self.obj).get("app.kubernetes.io/name") in {"cloudnative-pg", "cnpg-stand-in"}:
            return "operator"
        return "ingress" if is_ingress(self.obj) else ""

    @property
    def keeps_data(self) -> bool:
        claims = [fields.mapping(volume, "persistentVolumeClaim") for volume in fields.items(self.spec, "volumes")]
        return any(claims) or bool(fields.items(self.obj, "spec", "volumeClaimTemplates"))

    def patched(self, how: str, pod: Mapping[str, Any], **spec: Any) -> Fix:
        """Return a fix that patches the pod spec with ``pod`` and the workload spec with ``spec``."""
        template = {"template": {"spec": pod}} if pod else {}
        patch = applied("apps/v1", self.kind, self.namespace, self.name, spec={**spec, **template})
        return Fix(how, patch, "apply")


def running(seen: Seen, *kinds: str) -> Iterator[Running]:
    """Yield the workloads with at least one replica, except poolers, which have their own rules."""
    for resource, kind in RUNNING.items():
        for obj in seen.snapshot.of(resource) if kind in kinds or not kinds else ():
            if _pooler(obj) or not (count := replicas(kind, obj)):
                continue
            selector = fields.mapping(obj, "spec", "selector")
            labels = fields.strings(obj, "spec", "template", "metadata", "labels")
            yield Running(
                kind=kind,
                namespace=fields.namespace(obj),
                name=fields.name(obj),
                replicas=count,
                obj=obj,
                spec=fields.mapping(obj, "spec", "template", "spec"),
                labels=labels,
                chosen=fields.strings(selector, "matchLabels") or labels,
                nodes=nodes_of(seen.snapshot.pods_of(fields.namespace(obj), selector)),
            )


def _pooler(obj: Object) -> bool:
    return POOLER_LABEL in fields.labels(obj)


def places(snapshot: Snapshot) -> int:
    """Count the nodes without a permanent NoSchedule or NoExecute taint."""
    return sum(not _kept_off(node) for node in snapshot.of("nodes"))


def _kept_off(node: Object) -> bool:
    permanent = [
        taint
        for taint in fields.items(node, "spec", "taints")
        if not fields.text(taint, "key").startswith("node.kubernetes.io/")
    ]
    return any(fields.text(taint, "effect") in {"NoSchedule", "NoExecute"} for taint in permanent)


def takes_workloads(node: Object) -> bool:
    """Return whether a node is a server that also accepts workloads."""
    return is_server(node) and not _kept_off(node)


def spread(labels: Mapping[str, str]) -> dict[str, Any]:
    """Return a pod spec patch that prefers different nodes for pods with these labels."""
    return {
        "topologySpreadConstraints": [
            {
                "maxSkew": 1,
                "topologyKey": HOSTNAME,
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": {"matchLabels": dict(labels)},
            }
        ]
    }


def replaced_in(seen: Seen, workload: Running) -> float | None:
    """Return the longest time until a pod on a lost node is replaced, or None if it never is."""
    timing = _settings(seen, workload)
    if timing is None or timing.kind != "Deployment" or timing.eviction.value == float("inf"):
        return None
    return windows.replaced(windows.node_lost(seen.settings.loss), timing.eviction.value, windows.started(timing)).high


def started_in(seen: Seen, workload: Running) -> float | None:
    """Return the longest time until a new pod is ready, assuming that it can be scheduled."""
    timing = _settings(seen, workload)
    return windows.started(timing).high if timing else None


def _settings(seen: Seen, workload: Running) -> Workload | None:
    key = (workload.kind, workload.namespace, workload.name)
    return next((candidate for candidate in seen.settings.workloads if (candidate.kind, candidate.namespace, candidate.name) == key), None)


def pooler_replaced_in(seen: Seen) -> float:
    """Return the longest time until a pooler pod on a lost node is replaced, with the default toleration."""
    return windows.replaced(windows.node_lost(seen.settings.loss), EVICTION.value, windows.START).high
