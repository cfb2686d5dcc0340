"""Predict where the scheduler can put the pods of a Deployment or a Pooler. Free CPU and memory are not considered."""

from __future__ import annotations

from collections.abc import Iterable

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.nodes import HOSTNAME_LABEL, REQUIRED_AFFINITY
from drkit.cluster.views.pods import PodView


def anti_affinity_terms(pod_spec: Object) -> list[Object]:
    """Return the required terms that keep a pod off the nodes of certain other pods."""
    terms = fields.items(pod_spec, "affinity", "podAntiAffinity", REQUIRED_AFFINITY)
    return [term for term in terms if fields.text(term, "topologyKey") == HOSTNAME_LABEL]


def needs_own_node(pod_spec: Object, old_pods: Iterable[PodView]) -> bool:
    """Return whether host ports or anti-affinity keep a new pod off the nodes of the pods that it replaces."""
    ports = [port for container in fields.items(pod_spec, "containers") for port in fields.items(container, "ports")]
    if any(port.get("hostPort") or pod_spec.get("hostNetwork") for port in ports):
        return True

    across_revisions = [term for term in anti_affinity_terms(pod_spec) if "matchLabelKeys" not in term]
    selectors = [fields.mapping(term, "labelSelector") for term in across_revisions]
    return any(fields.selector_matches(selector, pod.labels) for pod in old_pods for selector in selectors)


def needs_spare_node(rolling_update: Object, pod_count: int) -> bool:
    """Return whether a rollout of pods that cannot share a node stops no old pod before a new one is ready."""
    if rolling_update.get("maxSurge") in {0, "0%"}:
        return False

    limit = str(rolling_update.get("maxUnavailable", "25%"))
    percent = limit.removesuffix("%")
    if limit.endswith("%") and percent.isdecimal():
        return int(percent) * pod_count // 100 == 0  # Kubernetes rounds down

    return limit == "0"
