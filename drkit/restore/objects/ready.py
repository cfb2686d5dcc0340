"""Interpret the status of CRDs and workloads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.cluster.kube import Object


def definition(obj: Object) -> str:
    """Return why a CRD is not established, or an empty string if it is."""
    for kind in ("NamesAccepted", "Established"):
        condition = _condition(obj, kind)
        if condition.get("status") != "True":
            return f"not {kind}: {condition.get('message') or 'the API server has not processed it yet'}"
    return ""


def served(obj: Object) -> tuple[str, str] | None:
    """Return a CRD's group and plural, or ``None`` if it has no served version."""
    spec = _mapping(obj, "spec")
    versions = spec.get("versions")
    if not any(isinstance(version, dict) and version.get("served") for version in versions or []):
        return None
    return str(spec.get("group")), str(_mapping(spec, "names").get("plural"))


def workload(obj: Object) -> str:
    """Return why a workload is not ready, or an empty string if it is ready or scaled to zero."""
    status = _mapping(obj, "status")
    if _number(status, "observedGeneration") < _number(_mapping(obj, "metadata"), "generation"):
        return "its controller has not processed it yet"
    if obj.get("kind") == "DaemonSet":
        desired, updated = _number(status, "desiredNumberScheduled"), _number(status, "updatedNumberScheduled")
        ready = _number(status, "numberAvailable")
    else:
        desired = _number(_mapping(obj, "spec"), "replicas", 1)
        updated = _number(status, "updatedReplicas")
        ready = _number(status, "availableReplicas")
    if min(updated, ready) >= desired:
        return ""
    message = _condition(obj, "Available").get("message")
    return f"{ready} of {desired} pods are ready" + (f": {message}" if message else "")


def _condition(obj: Object, kind: str) -> Mapping[str, Any]:
    conditions = _mapping(obj, "status").get("conditions")
    for condition in conditions if isinstance(conditions, list) else []:
        if isinstance(condition, dict) and condition.get("type") == kind:
            return condition
    return {}


def _mapping(value: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    item = value.get(key)
    return item if isinstance(item, dict) else {}


def _number(value: Mapping[str, Any], key: str, otherwise: int = 0) -> int:
    item = value.get(key, otherwise)
    return item if isinstance(item, int) else otherwise
