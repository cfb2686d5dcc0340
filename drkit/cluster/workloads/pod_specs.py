"""Reading workloads and pods from raw objects: their identity, their owner, and their containers."""

from __future__ import annotations

from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object

REPLICATED_KINDS: Final = frozenset({("apps", "Deployment"), ("apps", "StatefulSet")})
"""By API group and kind."""

NamespacedName = tuple[str, str]
ObjectIdentity = tuple[str, str, str]
"""An object's kind, namespace (empty if cluster-scoped) and name."""


def object_identity(obj: Object) -> ObjectIdentity:
    """Return the object's kind, namespace and name, such as ``("Deployment", "shop", "web")``."""
    metadata = obj["metadata"]
    return obj.get("kind", ""), metadata.get("namespace", ""), metadata["name"]


def controller_identity(obj: Object) -> ObjectIdentity | None:
    """Return the identity of the owner that controls an object, with the object's namespace; None if there is none."""
    reference = _controller(obj)
    if reference is None:
        return None
    return reference["kind"], obj["metadata"].get("namespace", ""), reference["name"]


def _controller(obj: Object) -> Object | None:
    owners: list[Object] = obj["metadata"].get("ownerReferences") or []
    return next((reference for reference in owners if reference.get("controller")), None)


def pod_template(workload: Object) -> Object:
    """Return a workload's pod template, or an empty mapping. A pod is its own template."""
    if workload.get("kind") == "Pod":
        return workload

    if workload.get("kind") == "CronJob":
        workload = fields.mapping(workload, "spec", "jobTemplate")
    return fields.mapping(workload, "spec", "template")


def pod_spec(workload: Object) -> Object:
    """Return the spec of a pod or of a workload's pod template, or an empty mapping."""
    return fields.mapping(pod_template(workload), "spec")


def list_containers(obj: Object) -> list[Object]:
    """Return the containers and init containers of a pod or of a workload's pod template."""
    pod = pod_spec(obj)
    return [*fields.items(pod, "containers"), *fields.items(pod, "initContainers")]


def selects(service: Object, workload: Object) -> bool:
    """Return whether a Service leads to a pod, or to the pods of a workload."""
    selector = fields.strings(service, "spec", "selector")
    is_in_namespace = fields.namespace(service) == fields.namespace(workload)
    return is_in_namespace and bool(selector) and selector.items() <= fields.labels(pod_template(workload)).items()
