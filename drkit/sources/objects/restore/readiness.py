"""Check and await what restored objects depend on: served CRDs, namespaces, controllers and operators.

``apply`` calls these functions between its phases. Operators are awaited only at the end of a rebuild. No wait raises
an error when its time is up: the caller decides what to do with the objects that are not ready.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Discovery, KubeApi, Object, get_if_exists, list_if_served
from drkit.cluster.workloads.claims import is_bound
from drkit.cluster.workloads.helm_charts import HELM_CHARTS
from drkit.common.waiting import poll_with_backoff
from drkit.sources.objects.restore.cluster_managed import K3sComponents, parse_k3s_components
from drkit.sources.objects.restore.selection import ObjectEntry

_ADDONS: Final = "/apis/k3s.cattle.io/v1/addons"
_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_NAMESPACES: Final = "/api/v1/namespaces"

_POD_SECONDS: Final = 20.0
"""How long to wait until pods are created. It is short, because admission control may refuse a pod for good."""
_BINDING_SECONDS: Final = 120.0
"""How long to wait until claims are bound.

The volume controller often loses a race with its own update of a new volume, and tries again only every 15 s.
"""


def read_k3s_components(api: KubeApi) -> K3sComponents:
    """Return the addons and packaged charts that k3s has deployed."""
    addons = list(list_if_served(api, _ADDONS))
    charts = list(list_if_served(api, HELM_CHARTS.path))
    return parse_k3s_components(addons, charts)


def wait_for_definitions(api: KubeApi, entries: Sequence[ObjectEntry], stall_seconds: float) -> dict[ObjectEntry, str]:
    """Wait until the CRDs are established and discoverable. Return the reason for each one that is not.

    The wait ends when the number of pending CRDs has not changed for ``stall_seconds``.
    """
    if not entries:
        return {}

    return poll_with_backoff(lambda: _find_pending_definitions(api, entries), seconds=stall_seconds, items=len(entries))


def _find_pending_definitions(api: KubeApi, entries: Sequence[ObjectEntry]) -> dict[ObjectEntry, str]:
    live = {definition["metadata"]["name"]: definition for definition in list_if_served(api, _DEFINITIONS)}

    unestablished: dict[ObjectEntry, str] = {}
    expected_resources: dict[ObjectEntry, tuple[str, str]] = {}
    for entry in entries:
        if reason := unestablished_reason(live.get(entry.name)):
            unestablished[entry] = reason
        elif resource := served_resource(live[entry.name]):
            expected_resources[entry] = resource

    if unestablished:
        return unestablished
    if not expected_resources:
        return {}

    served = _served_resources(api.discover())
    return {entry: "not served yet" for entry, expected in expected_resources.items() if expected not in served}


def unestablished_reason(definition: Object | None) -> str:
    """Return why a CRD is not established, or an empty string if it is."""
    if definition is None:
        return "it no longer exists"

    for condition_type in ("NamesAccepted", "Established"):
        condition = fields.condition(definition, condition_type)
        if condition.get("status") != "True":
            message = condition.get("message") or "the API server has not processed it yet"
            return f"not {condition_type}: {message}"

    return ""


def served_resource(definition: Object) -> tuple[str, str] | None:
    """Return a CRD's group and plural, or ``None`` if it has no served version."""
    versions = fields.items(definition, "spec", "versions")
    if not any(fields.at(version, "served") for version in versions):
        return None

    return fields.text(definition, "spec", "group"), fields.text(definition, "spec", "names", "plural")


def find_unserved(api: KubeApi, entries: Iterable[ObjectEntry]) -> dict[ObjectEntry, str]:
    """Return a failure reason for each object whose kind the cluster does not serve."""
    discovery = api.discover()
    served = _served_resources(discovery)

    failures: dict[ObjectEntry, str] = {}
    for entry in entries:
        kind = entry.kind
        if (kind.group, kind.plural) in served:
            continue

        if reason := discovery.failed.get(kind.api_version):
            failures[entry] = f"the new cluster cannot serve {kind.api_version} now: {reason}"
        else:
            failures[entry] = f"the new cluster does not know {kind.plural} of {kind.api_version}"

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
        for entry in list(unready):
            live = get_if_exists(api, entry.path)
            reason = "it no longer exists" if live is None else unready_reason(live)
            if reason:
                unready[entry] = f"operator is not ready: {reason}"
            else:
                del unready[entry]

        return unready

    return poll_with_backoff(check_again, seconds=seconds)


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

    reason = f"{ready} of {desired} pods are ready"
    if message := fields.condition(obj, "Available").get("message"):
        reason += f": {message}"
    return reason


def wait_for_controllers(api: KubeApi, namespaces: Collection[str]) -> None:
    """Wait until pods are created and claims are bound. A timeout is no error.

    This precedes the quotas and limit ranges of the namespaces, which could forbid both.
    """
    poll_with_backoff(lambda: [name for name in namespaces if _has_missing_pods(api, name)], seconds=_POD_SECONDS)
    poll_with_backoff(lambda: [name for name in namespaces if _awaits_binding(api, name)], seconds=_BINDING_SECONDS)


def _has_missing_pods(api: KubeApi, namespace: str) -> bool:
    for plural in ("deployments", "statefulsets"):
        for workload in list_if_served(api, f"/apis/apps/v1/namespaces/{namespace}/{plural}"):
            if fields.integer(workload, "status", "replicas") < fields.integer(workload, "spec", "replicas"):
                return True

    return False


def _awaits_binding(api: KubeApi, namespace: str) -> bool:
    """Return whether a claim is pending although its volume is reserved for it."""
    claims = list_if_served(api, f"{_NAMESPACES}/{namespace}/persistentvolumeclaims")
    pending = [claim for claim in claims if fields.text(claim, "status", "phase") == "Pending"]
    if not pending:
        return False

    for volume in list_if_served(api, "/api/v1/persistentvolumes"):
        for claim in pending:
            if fields.text(claim, "spec", "volumeName") == fields.name(volume) and is_bound(claim, volume):
                return True

    return False
