"""Decide which objects, and which of their fields, a restore applies.

Generated objects are skipped. Fields that are specific to the old cluster, such as UIDs, volume names and cluster IPs,
are stripped. The raw part of an export still contains all of them.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from drkit.cluster.kube.api import Object, Resource


SKIPPED_KINDS: Final[Mapping[tuple[str, str], str]] = {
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
_PER_NAMESPACE_CONFIG_MAPS: Final = frozenset({"kube-root-ca.crt"})
_TOKEN_TYPES: Final = frozenset({"kubernetes.io/service-account-token", "bootstrap.kubernetes.io/token"})
_NODE_PASSWORD_SUFFIX: Final = ".node-password.k3s"  # noqa: S105 - not a secret
_KUBE_SYSTEM: Final = "kube-system"
_API_SERVER_CONFIG_MAPS: Final = frozenset(
    {"extension-apiserver-authentication", "kube-apiserver-legacy-service-account-token-tracking"}
)
RESTORE_RECORD: Final = "drkit-restore"
"""The ConfigMap in kube-system that identifies the restore that built a cluster."""
_PACKAGED_CHART: Final = "https://%{KUBERNETES_API}%/static/charts/"

_GENERATED_METADATA: Final = frozenset(
    {
        *("uid", "resourceVersion", "generation", "creationTimestamp", "managedFields", "selfLink"),
        *("deletionTimestamp", "deletionGracePeriodSeconds"),
        # Owners get new UIDs, and the garbage collector deletes objects that refer to a missing UID.
        # drkit.restore.objects.owners restores the references once the owners exist.
        "ownerReferences",
    }
)
_GENERATED_ANNOTATIONS: Final = frozenset(
    {
        "deployment.kubernetes.io/revision",  # restarts at 1 in a new cluster
        "deprecated.daemonset.template.generation",
        *("pv.kubernetes.io/bind-completed", "pv.kubernetes.io/bound-by-controller"),
        *("volume.kubernetes.io/selected-node", "volume.kubernetes.io/storage-provisioner"),
        "volume.beta.kubernetes.io/storage-provisioner",
    }
)
_CONTROLLER_UID: Final = frozenset({"controller-uid", "batch.kubernetes.io/controller-uid"})
_HEADLESS: Final = "None"


_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"


def skip_reason(obj: Object, kind: Resource) -> str:
    """Return why a restore skips an object, or an empty string if the object is applied."""
    kind_reason = SKIPPED_KINDS.get((kind.group, kind.plural))
    if kind_reason:
        return kind_reason
    if "create" not in kind.verbs:
        return "cannot be created through the API"
    metadata = obj.get("metadata")
    metadata = metadata if isinstance(metadata, dict) else {}
    if metadata.get("deletionTimestamp"):
        return "being deleted"
    # An owner cannot regenerate the same passwords or certificates.
    if (kind.group, kind.plural) != ("", "secrets") and _has_controller(metadata):
        return "created by its owner"
    rule = _SKIP_RULES.get((kind.group, kind.plural))
    return rule(obj, metadata) if rule else ""


def _has_controller(metadata: Mapping[str, Any]) -> bool:
    owners = metadata.get("ownerReferences")
    if not isinstance(owners, list):
        return False
    return any(isinstance(owner, dict) and owner.get("controller") is True for owner in owners)


def _mapping(obj: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    value = obj.get(key)
    return value if isinstance(value, dict) else {}


def _is_one_of(value: Any, choices: Collection[str]) -> bool:
    return isinstance(value, str) and value in choices


def _skip_secret(obj: Object, metadata: Mapping[str, Any]) -> str:
    if _is_one_of(obj.get("type"), _TOKEN_TYPES):
        return "a token of this cluster"
    if _mapping(metadata, "labels").get("cert-manager.io/next-private-key") == "true":
        return "temporary key of a certificate request; cert-manager generates a new one"
    if metadata.get("namespace") == _KUBE_SYSTEM:
        name = str(metadata.get("name"))
        if name.endswith(_NODE_PASSWORD_SUFFIX):
            return "created by k3s when the node registers"
        if name == "k3s-serving":
            return "created by k3s with this cluster's CA"
    return ""


def _skip_config_map(_: Object, metadata: Mapping[str, Any]) -> str:
    name = metadata.get("name")
    if _is_one_of(name, _PER_NAMESPACE_CONFIG_MAPS):
        return "created in each namespace"
    if _is_one_of(name, _API_SERVER_CONFIG_MAPS) and metadata.get("namespace") == _KUBE_SYSTEM:
        return "created by the API server"
    if name == RESTORE_RECORD and metadata.get("namespace") == _KUBE_SYSTEM:
        return "identifies the restore that built this cluster"
    return ""


def _skip_pod(obj: Object, metadata: Mapping[str, Any]) -> str:
    if _is_one_of(_mapping(obj, "status").get("phase"), {"Succeeded", "Failed"}):
        return "completed"
    if "kubernetes.io/config.mirror" in _mapping(metadata, "annotations"):
        return "created by a kubelet from a file"
    return ""


def _skip_job(obj: Object, _: Mapping[str, Any]) -> str:
    conditions = _mapping(obj, "status").get("conditions")
    for condition in conditions if isinstance(conditions, list) else []:
        ended = isinstance(condition, dict) and _is_one_of(condition.get("type"), {"Complete", "Failed"})
        if ended and condition.get("status") == "True":
            return "completed; restoring it would run it again"
    return ""


def _skip_endpoints(_: Object, metadata: Mapping[str, Any]) -> str:
    labels, annotations = _mapping(metadata, "labels"), _mapping(metadata, "annotations")
    generated = (
        labels.get("endpoints.kubernetes.io/managed-by") == "endpoint-controller"
        or "endpoints.kubernetes.io/last-change-trigger-time" in annotations
        or "control-plane.alpha.kubernetes.io/leader" in annotations
        or _is_kubernetes_service(metadata)
    )
    # Hand-written endpoints of a service without a selector are restored: no controller recreates them.
    return "created by its service" if generated else ""


def _skip_endpoint_slice(_: Object, metadata: Mapping[str, Any]) -> str:
    labels = _mapping(metadata, "labels")
    manager = labels.get("endpointslice.kubernetes.io/managed-by")
    generated = isinstance(manager, str) and manager.endswith(".k8s.io")
    return "created by its service" if generated or _is_kubernetes_service(metadata) else ""


def _skip_daemon_set(_: Object, metadata: Mapping[str, Any]) -> str:
    # The name ends with the service's UID, which differs in a new cluster.
    is_service_lb = "svccontroller.k3s.cattle.io/svcname" in _mapping(metadata, "labels")
    return "created for its service by k3s's load balancer" if is_service_lb else ""


def _skip_service(_: Object, metadata: Mapping[str, Any]) -> str:
    return "created by the API server" if _is_kubernetes_service(metadata) else ""


def _is_kubernetes_service(metadata: Mapping[str, Any]) -> bool:
    return metadata.get("namespace") == "default" and metadata.get("name") == "kubernetes"


def _skip_api_service(_: Object, metadata: Mapping[str, Any]) -> str:
    automanaged = "kube-aggregator.kubernetes.io/automanaged" in _mapping(metadata, "labels")
    return "created by the API server" if automanaged else ""


def _skip_service_cidr(_: Object, metadata: Mapping[str, Any]) -> str:
    return "created by the API server" if metadata.get("name") == "kubernetes" else ""


def _skip_flow_control(_: Object, metadata: Mapping[str, Any]) -> str:
    auto_updated = _mapping(metadata, "annotations").get("apf.kubernetes.io/autoupdate-spec") == "true"
    return "created by the API server" if auto_updated else ""


def _skip_volume(_: Object, metadata: Mapping[str, Any]) -> str:
    dynamic = "pv.kubernetes.io/provisioned-by" in _mapping(metadata, "annotations")
    return "created for its claim by a provisioner" if dynamic else ""


def is_packaged_chart(obj: Object) -> bool:
    """Return whether a HelmChart ships with k3s."""
    chart = _mapping(obj, "spec").get("chart")
    return isinstance(chart, str) and chart.startswith(_PACKAGED_CHART)


def _skip_helm_chart(obj: Object, _: Mapping[str, Any]) -> str:
    return "packaged with k3s" if is_packaged_chart(obj) else ""


_SKIP_RULES: Final[Mapping[tuple[str, str], Callable[[Object, Mapping[str, Any]], str]]] = {
    ("", "secrets"): _skip_secret,
    ("", "configmaps"): _skip_config_map,
    ("", "pods"): _skip_pod,
    ("", "endpoints"): _skip_endpoints,
    ("", "services"): _skip_service,
    ("", "persistentvolumes"): _skip_volume,
    ("apiregistration.k8s.io", "apiservices"): _skip_api_service,
    ("apps", "daemonsets"): _skip_daemon_set,
    ("batch", "jobs"): _skip_job,
    ("discovery.k8s.io", "endpointslices"): _skip_endpoint_slice,
    ("flowcontrol.apiserver.k8s.io", "flowschemas"): _skip_flow_control,
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations"): _skip_flow_control,
    ("helm.cattle.io", "helmcharts"): _skip_helm_chart,
    ("networking.k8s.io", "servicecidrs"): _skip_service_cidr,
}


def strip_generated_fields(obj: Object) -> Object:
    """Return a copy without cluster-generated fields. Malformed parts are left for the API server to reject."""
    result = {key: value for key, value in obj.items() if key != "status"}
    metadata = obj.get("metadata")
    if isinstance(metadata, dict):
        result["metadata"] = _strip_metadata(metadata)
        if obj.get("kind") == "Job":
            result["metadata"] = _without_controller(result["metadata"])
    rule = _STRIP_RULES.get(f"{obj.get('apiVersion')} {obj.get('kind')}")
    spec = obj.get("spec")
    if rule is not None and isinstance(spec, dict):
        result["spec"] = rule(obj, spec)
    return result


def _strip_metadata(metadata: Mapping[str, Any]) -> dict[str, Any]:
    result = {key: value for key, value in metadata.items() if key not in _GENERATED_METADATA}
    annotations = result.get("annotations")
    if isinstance(annotations, dict) and not _GENERATED_ANNOTATIONS.isdisjoint(annotations):
        result |= {"annotations": _without(annotations, _GENERATED_ANNOTATIONS)}
        if not result["annotations"]:
            del result["annotations"]
    return result


def _without(mapping: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    dropped = frozenset(keys)
    return {key: value for key, value in mapping.items() if key not in dropped}


def _strip_service(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    headless = spec.get("clusterIP") == _HEADLESS
    result = spec if headless else _without(spec, ("clusterIP", "clusterIPs"))
    explicit = _ExplicitNodePorts(obj)
    if not explicit.health_check:
        result = _without(result, ("healthCheckNodePort",))
    ports = spec.get("ports")
    if isinstance(ports, list):
        result = {
            **result,
            "ports": [port if explicit.should_keep(port) else _without_node_port(port) for port in ports],
        }
    return result


class _ExplicitNodePorts:
    """The node ports that the user set, according to managed fields and the last applied configuration.

    Clients rely on these ports, whereas an auto-assigned port may be taken in the new cluster. Velero uses the same
    rule (https://velero.io/docs/main/restore-reference/#preserve-nodeports).
    """

    def __init__(self, obj: Object) -> None:
        self._ports: set[tuple[Any, Any]] = set()
        self.health_check = False
        metadata = obj.get("metadata")
        metadata = metadata if isinstance(metadata, dict) else {}
        for entry in metadata.get("managedFields") or []:
            self._add_managed_fields(entry)
        annotations = metadata.get("annotations")
        applied = annotations.get(_LAST_APPLIED) if isinstance(annotations, dict) else None
        if isinstance(applied, str):
            self._add_last_applied(applied)

    def should_keep(self, port: Any) -> bool:
        if not isinstance(port, dict) or "nodePort" not in port:
            return True
        return (port.get("port"), port.get("protocol", "TCP")) in self._ports

    def _add_managed_fields(self, entry: Any) -> None:
        try:
            spec = entry["fieldsV1"]["f:spec"]
            self.health_check |= "f:healthCheckNodePort" in spec
            for key, fields in (spec.get("f:ports") or {}).items():
                if key.startswith("k:") and "f:nodePort" in fields:
                    port = json.loads(key[2:])
                    self._ports.add((port.get("port"), port.get("protocol", "TCP")))
        except (KeyError, TypeError, ValueError, AttributeError):
            return  # malformed, or without a spec

    def _add_last_applied(self, text: str) -> None:
        try:
            spec = json.loads(text)["spec"]
            self.health_check |= "healthCheckNodePort" in spec
            for port in spec.get("ports") or []:
                if "nodePort" in port:
                    self._ports.add((port.get("port"), port.get("protocol", "TCP")))
        except (KeyError, TypeError, ValueError, AttributeError, RecursionError):
            return  # malformed, or without a spec


def _without_node_port(port: dict[str, Any]) -> dict[str, Any]:
    return _without(port, ("nodePort",))


def _strip_claim(_: Object, spec: dict[str, Any]) -> dict[str, Any]:
    return _without(spec, ("volumeName",))


def _strip_volume(_: Object, spec: dict[str, Any]) -> dict[str, Any]:
    claim = spec.get("claimRef")
    return {**spec, "claimRef": _without(claim, ("uid", "resourceVersion"))} if isinstance(claim, dict) else spec


def _strip_job(_: Object, spec: dict[str, Any]) -> dict[str, Any]:
    if spec.get("manualSelector"):
        return spec
    result = _without(spec, ("selector",))  # contains the Job's UID
    template = spec.get("template")
    if isinstance(template, dict) and isinstance(template.get("metadata"), dict):
        result["template"] = {**template, "metadata": _without_controller(template["metadata"])}
    return result


def _without_controller(metadata: dict[str, Any]) -> dict[str, Any]:
    labels = metadata.get("labels")
    return {**metadata, "labels": _without(labels, _CONTROLLER_UID)} if isinstance(labels, dict) else metadata


def _strip_pod(_: Object, spec: dict[str, Any]) -> dict[str, Any]:
    # The node may no longer exist, and ephemeral containers can only be added to a running pod.
    return _without(spec, ("nodeName", "ephemeralContainers"))


_STRIP_RULES: Final = {
    "v1 Service": _strip_service,
    "v1 PersistentVolumeClaim": _strip_claim,
    "v1 PersistentVolume": _strip_volume,
    "v1 Pod": _strip_pod,
    "batch/v1 Job": _strip_job,
}
