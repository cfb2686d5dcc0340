"""Suspending workloads until their data is restored, and resuming them.

Jobs and CronJobs are suspended, DaemonSets get a node selector that matches no node, and other workloads are scaled to
zero. The original value is saved in an annotation on the object, so it survives a crash of drkit. Each change is
available as a merge patch (RFC 7386) for live objects and as a modified copy for objects yet to be applied.
"""

from __future__ import annotations

import copy
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.restore.programs import wakes_last

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from drkit.cluster.kube import Object

ANNOTATION: Final = "drkit.dev/suspended"
_SELECTOR: Final = "drkit.dev/suspended"
"""A label that no node has, so a DaemonSet that selects it runs nowhere."""
_SCALED: Final = frozenset({"Deployment", "StatefulSet", "ReplicaSet", "ReplicationController"})
_CNPG: Final = "postgresql.cnpg.io/"
_SUSPENDED: Final = frozenset({"CronJob", "Job"})
_POOLER: Final = "Pooler"
"""The Pooler is scaled instead of its Deployment, which the operator manages."""
_ABSENT: Final = "absent"
_WAS: Final = "was"


def can_be_held(obj: Object) -> bool:
    """Return whether objects of this kind can be suspended."""
    return obj.get("kind") in _SCALED | _SUSPENDED | {"DaemonSet"} or _is_pooler(obj)


def hold_patch(obj: Object) -> Object | None:
    """Return the patch that suspends an object, or None if it is already suspended."""
    saved = _before(obj)
    patch: Object = {"spec": _held_spec(obj)}
    if saved is None:
        metadata = obj["metadata"]
        state = {**_now(obj), "annotations": _ABSENT if "annotations" not in metadata else _WAS}
        patch["metadata"] = {"annotations": {ANNOTATION: json.dumps(state, sort_keys=True)}}
    return patch if _merged(obj, patch) != obj else None


def release_patch(obj: Object) -> Object | None:
    """Return the patch that resumes an object, or None if it is not suspended."""
    saved = _before(obj)
    if saved is None:
        return None
    drop_map = saved["annotations"] == _ABSENT and len(obj["metadata"]["annotations"]) == 1
    metadata = {"annotations": None if drop_map else {ANNOTATION: None}}
    return {"metadata": metadata, "spec": _released_spec(obj, saved)}


def hold(obj: Object) -> Object:
    """Return a suspended copy of the object, or the object itself if there is nothing to suspend."""
    patch = hold_patch(obj) if can_be_held(obj) else None
    return obj if patch is None else _merged(obj, patch)


def release(obj: Object) -> Object:
    """Return the object as it was before it was suspended."""
    patch = release_patch(obj)
    return obj if patch is None else _merged(obj, patch)


def _before(obj: Object) -> dict[str, Any] | None:
    """Return the state saved in the annotation, or None if it is missing or invalid."""
    annotations = obj.get("metadata", {}).get("annotations")
    text = annotations.get(ANNOTATION) if isinstance(annotations, dict) else None
    try:
        state = json.loads(text) if isinstance(text, str) else None
    except (ValueError, RecursionError):
        return None
    key = _key(obj)
    if not isinstance(state, dict) or state.get("annotations") not in (_ABSENT, _WAS) or not _is_possible(key, state):
        return None
    return state


def _is_possible(key: str, found: dict[str, Any]) -> bool:
    value = found.get(key, _ABSENT)
    if value == _ABSENT:
        return True
    match key:
        case "replicas" | "instances":
            return isinstance(value, int) and not isinstance(value, bool) and value >= 0
        case "suspend":
            return isinstance(value, bool)
        case _:
            return bool(value == _WAS)


def _key(obj: Object) -> str:
    kind = obj.get("kind")
    if _is_pooler(obj):
        return "instances"
    return "replicas" if kind in _SCALED else "suspend" if kind in _SUSPENDED else "nodeSelector"


def _now(obj: Object) -> dict[str, Any]:
    key = _key(obj)
    spec = obj.get("spec") or {}
    if key != "nodeSelector":
        return {key: spec.get(key, _ABSENT)}
    return {key: _WAS if "nodeSelector" in _pod_spec(obj) else _ABSENT}


def _pod_spec(obj: Object) -> Object:
    spec: Object = (obj["spec"].get("template") or {}).get("spec") or {}
    return spec


def _held_spec(obj: Object) -> Object:
    match _key(obj):
        case "replicas" | "instances" as key:
            return {key: 0}
        case "suspend":
            return {"suspend": True}
        case _:
            return {"template": {"spec": {"nodeSelector": {_SELECTOR: "true"}}}}


def _released_spec(obj: Object, before: dict[str, Any]) -> Object:
    key = _key(obj)
    value = before.get(key, _ABSENT)
    if key != "nodeSelector":
        return {key: None if value == _ABSENT else value}
    drop_map = value == _ABSENT and set(_pod_spec(obj).get("nodeSelector") or {}) <= {_SELECTOR}
    return {"template": {"spec": {"nodeSelector": None if drop_map else {_SELECTOR: None}}}}


def _merged(obj: Object, patch: Object) -> Object:
    return merge(copy.deepcopy(obj), patch)


def merge(into: Object, patch: Object) -> Object:
    """Apply a JSON merge patch (RFC 7386) to ``into`` in place."""
    for name, value in patch.items():
        if value is None:
            into.pop(name, None)
        elif isinstance(value, dict):
            child = into.get(name)
            into[name] = merge(child if isinstance(child, dict) else {}, value)
        else:
            into[name] = value
    return into


def is_finished(job: Object) -> bool:
    """Return whether a Job has completed or failed."""
    conditions = (job.get("status") or {}).get("conditions") or []
    return any(condition.get("type") in {"Complete", "Failed"} and condition.get("status") == "True" for condition in conditions)


@dataclass(frozen=True)
class Chosen:
    """The workloads to suspend.

    Attributes:
        replica_sets: the ReplicaSets of suspended Deployments, which would create pods before their owner scales them.
    """

    held: tuple[Object, ...]
    followers: tuple[Object, ...]


def choose(objects: Iterable[Object], uses_database: Collection[Identity]) -> Chosen:
    """Select the workloads that must not run before the data is restored.

    These are CronJobs and their Jobs, Poolers, the workloads in ``needs_data``, and the ``DEFERRED_CONTROLLERS``.
    Objects that CloudNativePG controls are excluded, because they are recreated later.
    """
    candidates = [obj for obj in objects if can_be_held(obj) and not _is_of_cnpg(obj)]
    roots = {
        identity(obj)
        for obj in candidates
        if obj["kind"] == "CronJob" or _is_pooler(obj) or identity(obj) in uses_database or wakes_last(obj)
    }
    selected = [obj for obj in candidates if identity(obj) in roots or owner(obj) in roots]
    running = [obj for obj in selected if obj["kind"] != "Job" or not is_finished(obj)]
    return Chosen(
        tuple(obj for obj in running if not is_follower(obj)), tuple(obj for obj in running if is_follower(obj))
    )


def follower_patch(replica_set: Object) -> Object | None:
    """Return the patch that scales a ReplicaSet to zero, or None if it is already at zero."""
    return {"spec": {"replicas": 0}} if (replica_set.get("spec") or {}).get("replicas", 1) else None


def forget_patch(replica_set: Object) -> Object | None:
    """Return the patch that removes the annotation that a ReplicaSet inherited from its Deployment, if any."""
    annotated = ANNOTATION in (replica_set["metadata"].get("annotations") or {})
    return {"metadata": {"annotations": {ANNOTATION: None}}} if annotated else None


Identity = tuple[str, str, str]
"""An object's kind, namespace (empty if cluster-scoped) and name."""


def identity(obj: Object) -> Identity:
    """Return the object's kind, namespace and name."""
    return obj.get("kind", ""), obj["metadata"].get("namespace", ""), obj["metadata"]["name"]


def owner(obj: Object) -> Identity | None:
    """Return the identity of the object's controller, if it has one."""
    reference = _controller(obj)
    return (reference["kind"], obj["metadata"].get("namespace", ""), reference["name"]) if reference else None


def is_follower(obj: Object) -> bool:
    """Return whether the object is a ReplicaSet that a Deployment controls."""
    return obj["kind"] == "ReplicaSet" and (owner(obj) or ("",))[0] == "Deployment"


def _controller(obj: Object) -> Object | None:
    owners: list[Object] = obj["metadata"].get("ownerReferences") or []
    return next((reference for reference in owners if reference.get("controller")), None)


def _is_of_cnpg(obj: Object) -> bool:
    reference = _controller(obj)
    return reference is not None and str(reference.get("apiVersion", "")).startswith(_CNPG)


def _is_pooler(obj: Object) -> bool:
    return obj.get("kind") == _POOLER and str(obj.get("apiVersion", "")).startswith(_CNPG)
