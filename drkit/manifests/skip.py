"""Decide which objects, and which of their fields, a restore applies.

Generated objects are skipped. Fields that are specific to the old cluster, such as UIDs, volume names and cluster IPs,
are stripped. The raw part of an export still contains all of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from drkit.cluster.kube import Object, Resource

KINDS: Final[Mapping[tuple[str, str], str]] = {
    ("", "events"): "history, not desired state",
    ("events.k8s.io", "events"): "history, not desired state",
    ("", "nodes"): "nodes register themselves",
    ("", "componentstatuses"): "computed on request",
    ("certificates.k8s.io", "certificatesigningrequests"): "a request to this cluster's CA",
    ("coordination.k8s.io", "leases"): "held by running processes",
    ("coordination.k8s.io", "leasecandidates"): "held by running processes",
    ("internal.apiserver.k8s.io", "storageversions"): "managed by the API servers",
    ("k3s.cattle.io", "addons"): "managed by k3s from the files in server/manifests",
    ("k3s.cattle.io", "etcdsnapshotfiles"): "managed by k3s from the snapshot files",
    ("networking.k8s.io", "ipaddresses"): "managed by the API server from the services",
    ("postgresql.cnpg.io", "backups"): "a one-time request; CloudNativePG would run it again",
    ("resource.k8s.io", "resourceslices"): "managed by the drivers on the nodes",
    ("storage.k8s.io", "csinodes"): "managed by the kubelets",
    ("storage.k8s.io", "csistoragecapacities"): "managed by the drivers",
    ("storage.k8s.io", "volumeattachments"): "specific to this cluster's volumes and nodes",
}
_OWNED_BY_NAMESPACE: Final = frozenset({"kube-root-ca.crt"})
_TOKENS: Final = frozenset({"kubernetes.io/service-account-token", "bootstrap.kubernetes.io/token"})
_OF_A_NODE: Final = ".node-password.k3s"
_KUBE_SYSTEM: Final = "kube-system"
_OF_THE_API: Final = frozenset(
    {"extension-apiserver-authentication", "kube-apiserver-legacy-service-account-token-tracking"}
)
RESTORE_RECORD: Final = "drkit-restore"
"""The ConfigMap in kube-system that identifies the restore that built a cluster."""
_PACKAGED_CHART: Final = "https://%{KUBERNETES_API}%/static/charts/"


def reason(obj: Object, kind: Resource) -> str:
    """Return why a restore skips an object, or an empty string if the object is applied."""
    kind_reason = KINDS.get((kind.group, kind.plural))
    if kind_reason:
        return kind_reason
    if "create" not in kind.verbs:
        return "cannot be created through the API"
    metadata = obj.get("metadata")
    metadata = metadata if isinstance(metadata, dict) else {}
    if metadata.get("deletionTimestamp"):
        return "being deleted"
    # An owner cannot regenerate the same passwords or certificates.
    if (kind.group, kind.plural) != ("", "secrets") and _is_managed(metadata):
        return "created by its owner"
    rule = _SPECIAL.get((kind.group, kind.plural))
    return rule(obj, metadata) if rule else ""


def _is_managed(metadata: Mapping[str, Any]) -> bool:
    owners = metadata.get("ownerReferences")
    if not isinstance(owners, list):
        return False
    return any(isinstance(owner, dict) and owner.get("controller") is True for owner in owners)


def _mapping(obj: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    value = obj.get(key)
    return value if isinstance(value, dict) else {}


def _is_one_of(value: Any, known: Collection[str]) -> bool:
    return isinstance(value, str) and value in known


def _secret(obj: Object, metadata: Mapping[str, Any]) -> str:
    if _is_one_of(obj.get("type"), _TOKENS):
        return "a token of this cluster"
    if _mapping(metadata, "labels").get("cert-manager.io/next-private-key") == "true":
        return "temporary key of a certificate request; cert-manager generates a new one"
    if metadata.get("namespace") == _KUBE_SYSTEM:
        name = str(metadata.get("name"))
        if name.endswith(_OF_A_NODE):
            return "created by k3s when the node registers"
        if name == "k3s-serving":
            return "created by k3s with this cluster's CA"
    return ""


def _config_map(_: Object, metadata: Mapping[str, Any]) -> str:
    name = metadata.get("name")
    if _is_one_of(name, _OWNED_BY_NAMESPACE):
        return "created in each namespace"
    if _is_one_of(name, _OF_THE_API) and metadata.get("namespace") == _KUBE_SYSTEM:
        return "created by the API server"
    if name == RESTORE_RECORD and metadata.get("namespace") == _KUBE_SYSTEM:
        return "identifies the restore that built this cluster"
    return ""


def _pod(obj: Object, metadata: Mapping[str, Any]) -> str:
    if _is_one_of(_mapping(obj, "status").get("phase"), {"Succeeded", "Failed"}):
        return "completed"
    if "kubernetes.io/config.mirror" in _mapping(metadata, "annotations"):
        return "created by a kubelet from a file"
    return ""


def _job(obj: Object, _: Mapping[str, Any]) -> str:
    conditions = _mapping(obj, "status").get("conditions")
    for condition in conditions if isinstance(conditions, list) else []:
        ended = isinstance(condition, dict) and _is_one_of(condition.get("type"), {"Complete", "Failed"})
        if ended and condition.get("status") == "True":
            return "completed; restoring it would run it again"
    return ""


def _endpoints(_: Object, metadata: Mapping[str, Any]) -> str:
    labels, annotations = _mapping(metadata, "labels"), _mapping(metadata, "annotations")
    generated = (
        labels.get("endpoints.kubernetes.io/managed-by") == "endpoint-controller"
        or "endpoints.kubernetes.io/last-change-trigger-time" in annotations
        or "control-plane.alpha.kubernetes.io/leader" in annotations
        or _is_the_apis_own(metadata)
    )
    # Hand-written endpoints of a service without a selector are restored: no controller recreates them.
    return "created by its service" if generated else ""


def _endpoint_slice(_: Object, metadata: Mapping[str, Any]) -> str:
    labels = _mapping(metadata, "labels")
    manager = labels.get("endpointslice.kubernetes.io/managed-by")
    generated = isinstance(manager, str) and manager.endswith(".k8s.io")
    return "created by its service" if generated or _is_the_apis_own(metadata) else ""


def _daemon_set(_: Object, metadata: Mapping[str, Any]) -> str:
    # The name ends with the service's UID, which differs in a new cluster.
    is_service_lb = "svccontroller.k3s.cattle.io/svcname" in _mapping(metadata, "labels")
    return "created for its service by k3s's load balancer" if is_service_lb else ""


def _service(_: Object, metadata: Mapping[str, Any]) -> str:
    return "created by the API server" if _is_the_apis_own(metadata) else ""


def _is_the_apis_own(metadata: Mapping[str, Any]) -> bool:
    return metadata.get("namespace") == "default" and metadata.get("name") == "kubernetes"


def _api_service(_: Object, metadata: Mapping[str, Any]) -> str:
    automanaged = "kube-aggregator.kubernetes.io/automanaged" in _mapping(metadata, "labels")
    return "created by the API server" if automanaged else ""


def _service_cidr(_: Object, metadata: Mapping[str, Any]) -> str:
    return "created by the API server" if metadata.get("name") == "kubernetes" else ""


def _flow(_: Object, metadata: Mapping[str, Any]) -> str:
    auto_updated = _mapping(metadata, "annotations").get("apf.kubernetes.io/autoupdate-spec") == "true"
    return "created by the API server" if auto_updated else ""


def _volume(_: Object, metadata: Mapping[str, Any]) -> str:
    dynamic = "pv.kubernetes.io/provisioned-by" in _mapping(metadata, "annotations")
    return "created for its claim by a provisioner" if dynamic else ""


def is_packaged_chart(obj: Object) -> bool:
    """Return whether a HelmChart ships with k3s."""
    chart = _mapping(obj, "spec").get("chart")
    return isinstance(chart, str) and chart.startswith(_PACKAGED_CHART)


def _helm_chart(obj: Object, _: Mapping[str, Any]) -> str:
    return "packaged with k3s" if is_packaged_chart(obj) else ""


_SPECIAL: Final[Mapping[tuple[str, str], Callable[[Object, Mapping[str, Any]], str]]] = {
    ("", "secrets"): _secret,
    ("", "configmaps"): _config_map,
    ("", "pods"): _pod,
    ("", "endpoints"): _endpoints,
    ("", "services"): _service,
    ("", "persistentvolumes"): _volume,
    ("apiregistration.k8s.io", "apiservices"): _api_service,
    ("apps", "daemonsets"): _daemon_set,
    ("batch", "jobs"): _job,
    ("discovery.k8s.io", "endpointslices"): _endpoint_slice,
    ("flowcontrol.apiserver.k8s.io", "flowschemas"): _flow,
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations"): _flow,
    ("helm.cattle.io", "helmcharts"): _helm_chart,
    ("networking.k8s.io", "servicecidrs"): _service_cidr,
}
