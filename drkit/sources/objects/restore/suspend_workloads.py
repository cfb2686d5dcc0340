"""How each kind of workload is suspended and resumed. ``workloads_to_suspend`` decides which ones are.

Jobs and CronJobs are suspended, DaemonSets get a node selector that matches no node, and other workloads are scaled to
zero. The original value is saved in an annotation on the object, so it survives a crash of drkit. Each change is
available as a merge patch (RFC 7386) for live objects and as a modified copy for objects yet to be applied.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Iterable
from typing import Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import SUSPENDED_ANNOTATION, Object, is_drkit_object

_NO_NODE_LABEL: Final = "drkit.dev/suspended"
"""A label that no node has, so a DaemonSet that selects it runs nowhere."""
_SCALABLE_KINDS: Final = frozenset({"Deployment", "StatefulSet", "ReplicaSet", "ReplicationController"})
_CNPG_API_PREFIX: Final = "postgresql.cnpg.io/"
_JOB_KINDS: Final = frozenset({"CronJob", "Job"})
_POOLER: Final = "Pooler"
"""The Pooler is scaled instead of its Deployment, which the operator manages."""
_ABSENT: Final = "absent"
_PRESENT: Final = "present"


ObjectIdentity = tuple[str, str, str]
"""An object's kind, namespace (empty if cluster-scoped) and name."""

PROVIDER_CONTROLLERS: Final = ("external-dns", "cluster-autoscaler")
"""These would point DNS at the cluster before it is ready, or delete servers that are not its nodes."""
GITOPS_CONTROLLERS: Final = ("argocd", "argo-cd", "kustomize-controller", "helm-controller", "flux2")
"""These would resume suspended workloads within seconds."""
UPGRADE_CONTROLLERS: Final = ("system-upgrade-controller", "k3s-upgrade")
"""The controller and its Jobs, which would drain and upgrade new nodes while data loads."""
DEFERRED_CONTROLLERS: Final = (*PROVIDER_CONTROLLERS, *GITOPS_CONTROLLERS, *UPGRADE_CONTROLLERS)


NamespacedName = tuple[str, str]


def can_suspend(obj: Object) -> bool:
    """Return whether objects of this kind can be suspended."""
    return obj.get("kind") in _SCALABLE_KINDS | _JOB_KINDS | {"DaemonSet"} or is_pooler(obj)


def suspend_patch(obj: Object) -> Object | None:
    """Return the patch that suspends an object, or None if it is already suspended."""
    saved = _saved_state(obj)
    patch: Object = {"spec": _suspended_spec(obj)}
    if saved is None:
        metadata = obj["metadata"]
        state = {**_current_state(obj), "annotations": _ABSENT if "annotations" not in metadata else _PRESENT}
        patch["metadata"] = {"annotations": {SUSPENDED_ANNOTATION: json.dumps(state, sort_keys=True)}}
    return patch if _patched_copy(obj, patch) != obj else None


def resume_patch(obj: Object) -> Object | None:
    """Return the patch that resumes an object, or None if it is not suspended."""
    saved = _saved_state(obj)
    if saved is None:
        return None
    drop_map = saved["annotations"] == _ABSENT and len(obj["metadata"]["annotations"]) == 1
    metadata = {"annotations": None if drop_map else {SUSPENDED_ANNOTATION: None}}
    return {"metadata": metadata, "spec": _resumed_spec(obj, saved)}


def withhold_patch(obj: Object, sources: Iterable[str]) -> Object:
    """Return the patch that suspends an object until a later restore has loaded the sources."""
    state = {**(_saved_state(suspend(obj)) or {}), "awaits": sorted(sources)}
    annotations = {SUSPENDED_ANNOTATION: json.dumps(state, sort_keys=True)}
    return {"metadata": {"annotations": annotations}, "spec": _suspended_spec(obj)}


def withhold(obj: Object, sources: Iterable[str]) -> Object:
    """Return a copy of the object with ``withhold_patch`` applied."""
    return _patched_copy(obj, withhold_patch(obj, sources))


def awaited_sources(obj: Object) -> set[str]:
    """Return the sources that ``withhold_patch`` has recorded."""
    sources = fields.at(_saved_state(obj), "awaits")
    return set(map(str, sources)) if isinstance(sources, list) else set()


def suspend(obj: Object) -> Object:
    """Return a suspended copy of the object, or the object itself if there is nothing to suspend."""
    patch = suspend_patch(obj) if can_suspend(obj) else None
    return obj if patch is None else _patched_copy(obj, patch)


def resume(obj: Object) -> Object:
    """Return the object as it was before drkit suspended it."""
    patch = resume_patch(obj) if can_suspend(obj) else None
    return obj if patch is None else _patched_copy(obj, patch)


def _saved_state(obj: Object) -> dict[str, Any] | None:
    """Return the state saved in the annotation, or None if it is missing or invalid."""
    try:
        state = json.loads(fields.text(obj, "metadata", "annotations", SUSPENDED_ANNOTATION))
    except (ValueError, RecursionError):
        return None
    if not isinstance(state, dict) or state.get("annotations") not in (_ABSENT, _PRESENT):
        return None
    return state if _is_valid_state(_suspension_field(obj), state) else None


def _is_valid_state(key: str, state: dict[str, Any]) -> bool:
    value = state.get(key, _ABSENT)
    if value == _ABSENT:
        return True
    match key:
        case "replicas" | "instances":
            return isinstance(value, int) and not isinstance(value, bool) and value >= 0
        case "suspend":
            return isinstance(value, bool)
        case _:
            return bool(value == _PRESENT)


def _suspension_field(obj: Object) -> str:
    kind = obj.get("kind")
    if is_pooler(obj):
        return "instances"
    if kind in _SCALABLE_KINDS:
        return "replicas"
    return "suspend" if kind in _JOB_KINDS else "nodeSelector"


def _current_state(obj: Object) -> dict[str, Any]:
    key = _suspension_field(obj)
    spec = obj.get("spec") or {}
    if key != "nodeSelector":
        return {key: spec.get(key, _ABSENT)}
    return {key: _PRESENT if "nodeSelector" in pod_spec(obj) else _ABSENT}


def pod_spec(workload: Object) -> Object:
    """Return the spec of a workload's pod template, or an empty mapping."""
    if workload.get("kind") == "CronJob":
        workload = fields.mapping(workload, "spec", "jobTemplate")
    return fields.mapping(workload, "spec", "template", "spec")


def _suspended_spec(obj: Object) -> Object:
    match _suspension_field(obj):
        case "replicas" | "instances" as key:
            return {key: 0}
        case "suspend":
            return {"suspend": True}
        case _:
            return {"template": {"spec": {"nodeSelector": {_NO_NODE_LABEL: "true"}}}}


def _resumed_spec(obj: Object, saved: dict[str, Any]) -> Object:
    key = _suspension_field(obj)
    value = saved.get(key, _ABSENT)
    if key != "nodeSelector":
        return {key: None if value == _ABSENT else value}
    drop_map = value == _ABSENT and set(pod_spec(obj).get("nodeSelector") or {}) <= {_NO_NODE_LABEL}
    return {"template": {"spec": {"nodeSelector": None if drop_map else {_NO_NODE_LABEL: None}}}}


def _patched_copy(obj: Object, patch: Object) -> Object:
    return apply_merge_patch(copy.deepcopy(obj), patch)


def apply_merge_patch(into: Object, patch: Object) -> Object:
    """Apply a JSON merge patch (RFC 7386) to ``into`` in place."""
    for name, value in patch.items():
        if value is None:
            into.pop(name, None)
        elif isinstance(value, dict):
            child = into.get(name)
            into[name] = apply_merge_patch(child if isinstance(child, dict) else {}, value)
        else:
            into[name] = value
    return into


def scale_to_zero_patch(replica_set: Object) -> Object | None:
    """Return the patch that scales a ReplicaSet to zero, or None if it is already at zero."""
    return {"spec": {"replicas": 0}} if (replica_set.get("spec") or {}).get("replicas", 1) else None


def unannotate_patch(replica_set: Object) -> Object | None:
    """Return the patch that removes the annotation that a ReplicaSet inherited from its Deployment, if any."""
    annotated = SUSPENDED_ANNOTATION in (replica_set["metadata"].get("annotations") or {})
    return {"metadata": {"annotations": {SUSPENDED_ANNOTATION: None}}} if annotated else None


def object_identity(obj: Object) -> ObjectIdentity:
    """Return the object's kind, namespace and name."""
    return obj.get("kind", ""), obj["metadata"].get("namespace", ""), obj["metadata"]["name"]


def controller_identity(obj: Object) -> ObjectIdentity | None:
    """Return the identity of the object's controller, if it has one."""
    reference = _controller(obj)
    return (reference["kind"], obj["metadata"].get("namespace", ""), reference["name"]) if reference else None


def is_deployment_replica_set(obj: Object) -> bool:
    """Return whether the object is a ReplicaSet that a Deployment controls."""
    return obj["kind"] == "ReplicaSet" and (controller_identity(obj) or ("",))[0] == "Deployment"


def _controller(obj: Object) -> Object | None:
    owners: list[Object] = obj["metadata"].get("ownerReferences") or []
    return next((reference for reference in owners if reference.get("controller")), None)


def is_controlled_by_cnpg(obj: Object) -> bool:
    """Return whether the object's controller is a resource of CloudNativePG."""
    reference = _controller(obj)
    return reference is not None and str(reference.get("apiVersion", "")).startswith(_CNPG_API_PREFIX)


def is_pooler(obj: Object) -> bool:
    """Return whether the object is a Pooler of CloudNativePG."""
    return obj.get("kind") == _POOLER and str(obj.get("apiVersion", "")).startswith(_CNPG_API_PREFIX)


def list_containers(obj: Object) -> list[Object]:
    """Return the containers and init containers of a pod or of a workload's pod template."""
    spec = obj.get("spec") or {}
    pod = spec if obj["kind"] == "Pod" else (spec.get("template") or {}).get("spec") or {}
    return [*(pod.get("containers") or ()), *(pod.get("initContainers") or ())]


def matches_name(reference: Any, prefixes: tuple[str, ...]) -> bool:
    """Return whether an image or chart name, without its repository, starts with one of the prefixes."""
    return str(reference).rpartition("/")[2].startswith(prefixes)


def is_deferred_controller(obj: Object) -> bool:
    """Return whether a workload must stay suspended until the restore ends, and never run in a rehearsal."""
    if obj.get("kind") in {"Deployment", "ReplicaSet"} and is_drkit_object(obj):
        return True
    return any(matches_name(container.get("image"), DEFERRED_CONTROLLERS) for container in list_containers(obj))


def replacing_patch(current: Any, desired: Any) -> Any:
    """Return the merge patch that turns one value into another. A key is removed only if the patch names it."""
    if not isinstance(current, dict) or not isinstance(desired, dict):
        return desired
    return {key: replacing_patch(current.get(key), desired.get(key)) for key in current | desired}
