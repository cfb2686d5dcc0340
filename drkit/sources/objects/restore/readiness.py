"""Wait for the prerequisites of each restore phase: served CRDs, namespaces and ready operators."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Discovery, KubeApi, Object, get_if_exists, list_if_served
from drkit.common.waiting import poll_with_backoff
from drkit.sources.objects.restore.selection import (
    ADDONS,
    CHARTS,
    K3sComponents,
    ObjectEntry,
    parse_k3s_components,
)
from drkit.sources.volumes.claims import is_bound

_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_NAMESPACES: Final = "/api/v1/namespaces"
_POD_SECONDS: Final = 20.0
"""Admission control may refuse a pod for good."""
_BINDING_SECONDS: Final = 120.0
"""The controller often loses a race with its own update of a new volume, and tries again only every 15 s."""


def read_k3s_components(api: KubeApi) -> K3sComponents:
    """Return the addons and packaged charts that k3s has deployed."""
    paths = (f"/apis/{group}/v1/{plural}" for group, plural in (ADDONS, CHARTS))
    addons, charts = (list(list_if_served(api, path)) for path in paths)
    return parse_k3s_components(addons, charts)


def wait_for_definitions(api: KubeApi, entries: Sequence[ObjectEntry], stall_seconds: float) -> dict[ObjectEntry, str]:
    """Wait until the CRDs are established and discoverable. Return the reason for each one that is not."""

    def find_pending() -> dict[ObjectEntry, str]:
        live = {obj["metadata"]["name"]: obj for obj in list_if_served(api, _DEFINITIONS)} if entries else {}
        pending = {entry: reason for entry in entries if (reason := unestablished_reason(live.get(entry.name)))}
        if not pending:
            kinds = {entry: kind for entry in entries if (kind := served_resource(live[entry.name]))}
            served = _served_resources(api.discover()) if kinds else set()
            pending = {entry: "not served yet" for entry, kind in kinds.items() if kind not in served}
        return pending

    return poll_with_backoff(find_pending, seconds=stall_seconds, items=len(entries))


def find_unserved(api: KubeApi, entries: Iterable[ObjectEntry]) -> dict[ObjectEntry, str]:
    """Return a failure reason for each object whose kind the cluster does not serve."""
    discovery = api.discover()
    served = _served_resources(discovery)
    failures: dict[ObjectEntry, str] = {}
    for entry in entries:
        if (entry.kind.group, entry.kind.plural) not in served:
            reason = discovery.failed.get(entry.kind.api_version)
            failures[entry] = (
                f"the new cluster cannot serve {entry.kind.api_version} now: {reason}"
                if reason
                else f"the new cluster does not know {entry.kind.plural} of {entry.kind.api_version}"
            )
    return failures


def _served_resources(discovery: Discovery) -> set[tuple[str, str]]:
    return {(resource.group, resource.plural) for resource in discovery.resources}


def find_without_namespace(api: KubeApi, entries: Iterable[ObjectEntry]) -> dict[ObjectEntry, str]:
    """Return a failure reason for each object whose namespace is missing."""
    namespaces = {obj["metadata"]["name"] for obj in list_if_served(api, _NAMESPACES)}
    return {
        entry: f"namespace {entry.namespace} not found"
        for entry in entries
        if entry.namespace and entry.namespace not in namespaces
    }


def wait_for_operators(api: KubeApi, entries: Sequence[ObjectEntry], seconds: float) -> dict[ObjectEntry, str]:
    """Wait until the workloads are ready. Return the reason for each one that timed out."""
    unready = dict.fromkeys(entries, "")

    def check_again() -> dict[ObjectEntry, str]:
        nonlocal unready
        unready = {entry: reason for entry in unready if (reason := _operator_problem(get_if_exists(api, entry.path)))}
        return unready

    return poll_with_backoff(check_again, seconds=seconds)


def wait_for_controllers(api: KubeApi, namespaces: Collection[str]) -> None:
    """Wait until pods are created and claims are bound. A limit can forbid both."""
    poll_with_backoff(lambda: [name for name in namespaces if _has_missing_pods(api, name)], seconds=_POD_SECONDS)
    poll_with_backoff(lambda: [name for name in namespaces if _awaits_binding(api, name)], seconds=_BINDING_SECONDS)


def _has_missing_pods(api: KubeApi, namespace: str) -> bool:
    return any(
        fields.integer(obj, "status", "replicas") < fields.integer(obj, "spec", "replicas")
        for plural in ("deployments", "statefulsets")
        for obj in list_if_served(api, f"/apis/apps/v1/namespaces/{namespace}/{plural}")
    )


def _awaits_binding(api: KubeApi, namespace: str) -> bool:
    """Return whether a claim is pending although its volume is reserved for it."""
    claims = list_if_served(api, f"{_NAMESPACES}/{namespace}/persistentvolumeclaims")
    pending = [claim for claim in claims if fields.text(claim, "status", "phase") == "Pending"]
    return bool(pending) and any(
        fields.text(claim, "spec", "volumeName") == fields.name(volume) and is_bound(claim, volume)
        for volume in list_if_served(api, "/api/v1/persistentvolumes")
        for claim in pending
    )


def _operator_problem(obj: Object | None) -> str:
    reason = "it no longer exists" if obj is None else unready_reason(obj)
    return f"operator is not ready: {reason}" if reason else ""


def unestablished_reason(obj: Object | None) -> str:
    """Return why a CRD is not established, or an empty string if it is."""
    if obj is None:
        return "it no longer exists"
    for kind in ("NamesAccepted", "Established"):
        condition = fields.condition(obj, kind)
        if condition.get("status") != "True":
            return f"not {kind}: {condition.get('message') or 'the API server has not processed it yet'}"
    return ""


def served_resource(obj: Object) -> tuple[str, str] | None:
    """Return a CRD's group and plural, or ``None`` if it has no served version."""
    if not any(fields.at(version, "served") for version in fields.items(obj, "spec", "versions")):
        return None
    return fields.text(obj, "spec", "group"), fields.text(obj, "spec", "names", "plural")


def unready_reason(obj: Object) -> str:
    """Return why a workload is not ready, or an empty string if it is ready or scaled to zero."""
    status = fields.mapping(obj, "status")
    if fields.integer(status, "observedGeneration") < fields.integer(obj, "metadata", "generation"):
        return "its controller has not processed it yet"
    if obj.get("kind") == "DaemonSet":
        desired = fields.integer(status, "desiredNumberScheduled")
        updated = fields.integer(status, "updatedNumberScheduled")
        ready = fields.integer(status, "numberAvailable")
    else:
        replicas = fields.at(obj, "spec", "replicas")
        desired = replicas if isinstance(replicas, int) else 1
        updated = fields.integer(status, "updatedReplicas")
        ready = fields.integer(status, "availableReplicas")
    if min(updated, ready) >= desired:
        return ""
    message = fields.condition(obj, "Available").get("message")
    return f"{ready} of {desired} pods are ready" + (f": {message}" if message else "")
