"""Decide which objects, and which of their fields, a restore applies.

An object or a field is left out only if the new cluster creates it again, or if it has no meaning there. The raw part
of an export still contains everything.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import StrEnum
from typing import Any, Final

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, Object, Resource


class SkipRule(StrEnum):
    """The reasons for not restoring an object. docs/guides/objects.md explains each one."""

    HISTORY = "history"
    NODE_STATE = "node-state"
    CLUSTER_GENERATED = "cluster-generated"
    CLUSTER_IDENTITY = "cluster-identity"
    FINISHED = "finished"
    OWNER_GENERATED = "owner-generated"
    BEING_DELETED = "being-deleted"
    LOST_VOLUME = "lost-volume"
    UNCLAIMED_VOLUME = "unclaimed-volume"
    NAME_CONFLICT = "name-conflict"


SKIPPED_KINDS: Final[Mapping[tuple[str, str], str]] = {
    ("", "events"): SkipRule.HISTORY,
    ("events.k8s.io", "events"): SkipRule.HISTORY,
    ("", "nodes"): SkipRule.NODE_STATE,
    ("", "componentstatuses"): SkipRule.CLUSTER_GENERATED,
    ("certificates.k8s.io", "certificatesigningrequests"): SkipRule.CLUSTER_IDENTITY,
    **{("cilium.io", f"cilium{name}"): SkipRule.NODE_STATE for name in ("endpoints", "endpointslices", "nodes")},
    ("coordination.k8s.io", "leasecandidates"): SkipRule.NODE_STATE,
    ("internal.apiserver.k8s.io", "storageversions"): SkipRule.CLUSTER_GENERATED,
    ("k3s.cattle.io", "addons"): SkipRule.CLUSTER_GENERATED,
    ("k3s.cattle.io", "etcdsnapshotfiles"): SkipRule.CLUSTER_GENERATED,
    ("networking.k8s.io", "ipaddresses"): SkipRule.CLUSTER_GENERATED,
    ("postgresql.cnpg.io", "backups"): SkipRule.FINISHED,
    ("resource.k8s.io", "resourceslices"): SkipRule.NODE_STATE,
    ("storage.k8s.io", "csinodes"): SkipRule.NODE_STATE,
    ("storage.k8s.io", "csistoragecapacities"): SkipRule.NODE_STATE,
    ("storage.k8s.io", "volumeattachments"): SkipRule.NODE_STATE,
}
_NODE_PASSWORD_SUFFIX: Final = ".node-password.k3s"  # noqa: S105 - not a secret
_KUBE_SYSTEM: Final = "kube-system"
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_API_SERVER_CONFIG_MAPS: Final = frozenset(
    {"extension-apiserver-authentication", "kube-apiserver-legacy-service-account-token-tracking"}
)
RESTORE_RECORD: Final = "drkit-restore"
"""The ConfigMap in kube-system that identifies the restore that built a cluster."""
VOLUME_JOB_LABELS: Final = {**DRKIT_LABELS, "app.kubernetes.io/component": "volume"}
_PACKAGED_CHART: Final = re.compile(re.escape("https://%{KUBERNETES_API}%/") + k3s.PACKAGED_CHART)

_GENERATED_METADATA: Final = frozenset(
    {
        *("uid", "resourceVersion", "generation", "creationTimestamp", "managedFields", "selfLink"),
        *("deletionTimestamp", "deletionGracePeriodSeconds"),
        # Owners get new UIDs, and the garbage collector deletes objects that refer to a missing UID.
        # drkit.sources.objects.restore.owners restores the references once the owners exist.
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
_REBUILDING_OPERATORS: Final = frozenset(
    {"postgresql.cnpg.io", "cert-manager.io", "acme.cert-manager.io", "longhorn.io", "helm.cattle.io", "k3s.cattle.io"}
)
"""API groups whose operators rebuild their objects' status and dependents, and would be misled by the old ones."""
_OBSERVING_GROUPS: Final = frozenset(
    f"{name}.k8s.io"
    for name in (
        *("admissionregistration", "apiextensions", "apiregistration", "certificates", "flowcontrol.apiserver"),
        *("gateway.networking", "networking", "resource", "snapshot.storage", "storage", "storagemigration"),
    )
)
"""Other groups under k8s.io belong to add-ons that may keep data in a status, as the vertical pod autoscaler does."""
SNAPSHOT_GROUP: Final = "snapshot.storage.k8s.io"
_GENERATED_DEPENDENTS: Final = frozenset(
    {
        *(("Deployment", "ReplicaSet"), ("StatefulSet", "ControllerRevision"), ("DaemonSet", "ControllerRevision")),
        *(("CronJob", "Job"), ("Service", "EndpointSlice"), ("Endpoints", "EndpointSlice")),
    }
)
"""The kinds of an owner and of the dependents that Kubernetes creates for it."""
NODE_STORAGE: Final = ("local-path", "longhorn", "topolvm", "openebs", "rook", "linstor", "hostpath", "directpv")
"""Parts of the names of provisioners that keep data on the cluster's own disks."""
_REFERENCE_IDENTITY: Final = ("uid", "resourceVersion")
_ADDRESS_FIELDS: Final = ("clusterIP", "clusterIPs")


def skip_reason(obj: Object, kind: Resource) -> str:
    """Return why a restore skips an object, or an empty string if the object is applied."""
    kind_reason = SKIPPED_KINDS.get((kind.group, kind.plural))
    if kind_reason:
        return kind_reason
    if "create" not in kind.verbs:
        return SkipRule.CLUSTER_GENERATED
    if kind.kind in {"Job", "Pod"} and is_volume_job(obj):
        return SkipRule.NODE_STATE
    metadata = fields.mapping(obj, "metadata")
    # An owner cannot regenerate the same passwords or certificates.
    if (kind.group, kind.plural) != ("", "secrets") and (reason := _skip_dependent(obj, kind)):
        return reason
    # A deleted claim or volume stays in service for as long as it is used.
    if metadata.get("deletionTimestamp") and fields.at(obj, "status", "phase") != "Bound":
        return SkipRule.BEING_DELETED
    rule = _SKIP_RULES.get((kind.group, kind.plural))
    return rule(obj, metadata) if rule else ""


def _skip_dependent(obj: Object, kind: Resource) -> str:
    """Skip only what an owner is known to recreate. An unknown operator may create an object only once."""
    for owner in fields.items(obj, "metadata", "ownerReferences"):
        if fields.at(owner, "controller") is not True:
            continue
        group = fields.api_group(owner)
        owner_kind = fields.text(owner, "kind")
        if not group and owner_kind in {"Pod", "Node"} and _is_machine_state(obj, owner):
            return SkipRule.NODE_STATE
        if (owner_kind, kind.kind) == ("PersistentVolumeClaim", "Pod"):  # it only mounts the volume for a backup
            return SkipRule.NODE_STATE
        if (
            (kind.kind == "Pod" and (group or owner_kind in {"ReplicationController", "ReplicaSet"}))
            or (owner_kind, kind.kind) in _GENERATED_DEPENDENTS
            or group in _REBUILDING_OPERATORS
            or (kind.group == "cert-manager.io" and owner_kind in {"Ingress", "Gateway"})
        ):
            return SkipRule.OWNER_GENERATED
    return ""


def _is_machine_state(obj: Object, owner: Object) -> bool:
    """Return whether the dependent of a pod or node is only a lock, an ephemeral claim or a record of the node."""
    if obj.get("data") or obj.get("binaryData"):
        return False
    if obj.get("kind") in ("PersistentVolumeClaim", "ResourceClaim"):
        return fields.name(obj).startswith(f"{fields.text(owner, 'name')}-")
    return owner["kind"] == "Node" or obj.get("kind") in ("ConfigMap", "Lease")


def has_unknown_operator(obj: Object) -> bool:
    """Return whether a custom resource owns the object, and its operator is not known to recreate dependents."""
    owners = fields.items(obj, "metadata", "ownerReferences")
    groups = {fields.api_group(owner) for owner in owners}
    return any("." in group for group in groups - _REBUILDING_OPERATORS)


def is_finished_job(obj: Object) -> bool:
    """Return whether the object is a Job that has completed or failed."""
    is_job = (obj.get("apiVersion"), obj.get("kind")) == ("batch/v1", "Job")
    return is_job and (fields.has_condition(obj, "Complete") or fields.has_condition(obj, "Failed"))


def is_volume_job(obj: Object) -> bool:
    """Return whether a Job or a pod only reads or fills a volume for a drkit process, which no restore brings back."""
    return fields.namespace(obj).endswith("-volumes") and VOLUME_JOB_LABELS.items() <= fields.labels(obj).items()


def is_status_rebuilt(kind: Resource) -> bool:
    """Return whether a controller is known to derive the status of this kind from the new cluster."""
    group = kind.group
    return (
        "." not in group or group.endswith(".fluxcd.io") or group in _OBSERVING_GROUPS or group in _REBUILDING_OPERATORS
    )


def is_account_token(obj: Object) -> bool:
    """Return whether the object is a Secret that the cluster fills with a service account's token."""
    return obj.get("kind") == "Secret" and obj.get("type") == "kubernetes.io/service-account-token"


def provisioner(obj: Object) -> str:
    """Return the provisioner that created a PersistentVolume, or an empty string for any other object."""
    return fields.text(obj, "metadata", "annotations", "pv.kubernetes.io/provisioned-by")


def stores_on_nodes(provisioner_name: str) -> bool:
    """Return whether a provisioner's volumes are lost with the cluster's nodes."""
    return any(part in provisioner_name for part in NODE_STORAGE)


def was_set_by_client(obj: Object, field: str) -> bool:
    """Return whether a client set a field of the spec, at any depth, rather than leaving it to the cluster."""
    applied = fields.text(obj, "metadata", "annotations", _LAST_APPLIED)
    managed = [fields.at(entry, "fieldsV1", "f:spec") for entry in fields.items(obj, "metadata", "managedFields")]
    return f'"{field}":' in applied or f'"f:{field}":' in json.dumps(managed)


def _is_one_of(value: Any, choices: Collection[str]) -> bool:
    return isinstance(value, str) and value in choices


def _skip_secret(obj: Object, metadata: Mapping[str, Any]) -> str:
    if obj.get("type") == "bootstrap.kubernetes.io/token":
        return SkipRule.CLUSTER_IDENTITY
    if fields.mapping(metadata, "labels").get("cert-manager.io/next-private-key") == "true":
        return SkipRule.OWNER_GENERATED
    name = str(metadata.get("name"))
    if metadata.get("namespace") == _KUBE_SYSTEM and (name == "k3s-serving" or name.endswith(_NODE_PASSWORD_SUFFIX)):
        return SkipRule.CLUSTER_IDENTITY
    return ""


def _skip_config_map(_: Object, metadata: Mapping[str, Any]) -> str:
    name = metadata.get("name")
    if name == "kube-root-ca.crt":
        return SkipRule.CLUSTER_GENERATED
    if _is_one_of(name, _API_SERVER_CONFIG_MAPS) and metadata.get("namespace") == _KUBE_SYSTEM:
        return SkipRule.CLUSTER_GENERATED
    if name == RESTORE_RECORD and metadata.get("namespace") == _KUBE_SYSTEM:
        return SkipRule.CLUSTER_IDENTITY
    return ""


def _skip_pod(obj: Object, metadata: Mapping[str, Any]) -> str:
    if _is_one_of(fields.mapping(obj, "status").get("phase"), {"Succeeded", "Failed"}):
        return SkipRule.FINISHED
    if "kubernetes.io/config.mirror" in fields.mapping(metadata, "annotations"):
        return SkipRule.NODE_STATE
    return ""


def _skip_job(obj: Object, _: Mapping[str, Any]) -> str:
    # Its manifest would run it again. A restore creates it from the raw object, with its status.
    return SkipRule.FINISHED if is_finished_job(obj) else ""


def _skip_lease(obj: Object, metadata: Mapping[str, Any]) -> str:
    if not fields.text(obj, "spec", "renewTime"):  # no process uses it as a lock
        return ""
    # A chart declares a Lease if its controller is not allowed to create one.
    is_declared = _LAST_APPLIED in fields.mapping(metadata, "annotations") or any(
        fields.text(entry, "operation") == "Apply" or re.fullmatch("helm|kubectl.*", fields.text(entry, "manager"))
        for entry in fields.items(metadata, "managedFields")
    )
    return "" if is_declared and metadata.get("namespace") != "kube-node-lease" else SkipRule.NODE_STATE


def _skip_endpoints(_: Object, metadata: Mapping[str, Any]) -> str:
    labels = fields.mapping(metadata, "labels")
    annotations = fields.mapping(metadata, "annotations")
    generated = (
        labels.get("endpoints.kubernetes.io/managed-by") == "endpoint-controller"
        or "endpoints.kubernetes.io/last-change-trigger-time" in annotations
        or "control-plane.alpha.kubernetes.io/leader" in annotations
        or _is_kubernetes_service(metadata)
    )
    # Hand-written endpoints of a service without a selector are restored: no controller recreates them.
    return SkipRule.OWNER_GENERATED if generated else ""


def _skip_endpoint_slice(_: Object, metadata: Mapping[str, Any]) -> str:
    generated = fields.text(metadata, "labels", "endpointslice.kubernetes.io/managed-by").endswith(".k8s.io")
    return SkipRule.OWNER_GENERATED if generated or _is_kubernetes_service(metadata) else ""


def _skip_daemon_set(_: Object, metadata: Mapping[str, Any]) -> str:
    # The name ends with the service's UID, which differs in a new cluster.
    is_service_lb = "svccontroller.k3s.cattle.io/svcname" in fields.mapping(metadata, "labels")
    return SkipRule.CLUSTER_GENERATED if is_service_lb else ""


def _skip_service(_: Object, metadata: Mapping[str, Any]) -> str:
    return SkipRule.CLUSTER_GENERATED if _is_kubernetes_service(metadata) else ""


def _is_kubernetes_service(metadata: Mapping[str, Any]) -> bool:
    return metadata.get("namespace") == "default" and metadata.get("name") == "kubernetes"


def _skip_api_service(_: Object, metadata: Mapping[str, Any]) -> str:
    automanaged = "kube-aggregator.kubernetes.io/automanaged" in fields.mapping(metadata, "labels")
    return SkipRule.CLUSTER_GENERATED if automanaged else ""


def _has_name_conflict(definition: Object) -> bool:
    return fields.condition(definition, "NamesAccepted").get("status") == "False"


def _skip_definition(obj: Object, _: Mapping[str, Any]) -> str:
    # In a new cluster, it could take the name from the CRD that has objects.
    return SkipRule.NAME_CONFLICT if _has_name_conflict(obj) and not fields.has_condition(obj, "Established") else ""


def _skip_service_cidr(_: Object, metadata: Mapping[str, Any]) -> str:
    return SkipRule.CLUSTER_GENERATED if metadata.get("name") == "kubernetes" else ""


def _skip_flow_control(_: Object, metadata: Mapping[str, Any]) -> str:
    auto_updated = fields.mapping(metadata, "annotations").get("apf.kubernetes.io/autoupdate-spec") == "true"
    return SkipRule.CLUSTER_GENERATED if auto_updated else ""


def _skip_volume(obj: Object, _: Mapping[str, Any]) -> str:
    on_node = stores_on_nodes(provisioner(obj)) or fields.mapping(obj, "spec").keys() & {"hostPath", "local"}
    return SkipRule.LOST_VOLUME if provisioner(obj) and on_node else ""


def is_packaged_chart(obj: Object) -> bool:
    """Return whether a HelmChart ships with k3s."""
    return bool(_PACKAGED_CHART.match(fields.text(obj, "spec", "chart")))


def _skip_helm_chart(obj: Object, _: Mapping[str, Any]) -> str:
    return SkipRule.CLUSTER_GENERATED if is_packaged_chart(obj) else ""


_SKIP_RULES: Final[Mapping[tuple[str, str], Callable[[Object, Mapping[str, Any]], str]]] = {
    ("", "secrets"): _skip_secret,
    ("", "configmaps"): _skip_config_map,
    ("", "pods"): _skip_pod,
    ("", "endpoints"): _skip_endpoints,
    ("", "services"): _skip_service,
    ("", "persistentvolumes"): _skip_volume,
    ("apiextensions.k8s.io", "customresourcedefinitions"): _skip_definition,
    ("apiregistration.k8s.io", "apiservices"): _skip_api_service,
    ("apps", "daemonsets"): _skip_daemon_set,
    ("batch", "jobs"): _skip_job,
    ("coordination.k8s.io", "leases"): _skip_lease,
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
    return _without_token(result) if is_account_token(obj) else result


def desired_state(kind: Resource, obj: Object) -> Object:
    """Return what a restore applies: the stripped object, with a claim's binding and any status that is data."""
    result = strip_generated_fields(obj)
    if "status" in obj and (is_finished_job(obj) or not is_status_rebuilt(kind)):
        result["status"] = obj["status"]
    if is_claim(obj) and fields.text(obj, "spec", "volumeName"):
        # A claim without a class would get the default one, which its volume does not have.
        annotated = fields.text(obj, "metadata", "annotations", "volume.beta.kubernetes.io/storage-class")
        result["spec"] = obj["spec"] if annotated else {"storageClassName": "", **obj["spec"]}
    return result


def is_claim(obj: Object) -> bool:
    """Return whether the object is a PersistentVolumeClaim."""
    return (obj.get("apiVersion"), obj.get("kind")) == ("v1", "PersistentVolumeClaim")


def unbind_claim(obj: Object) -> Object:
    """Return a claim that gets a new volume. Other objects are returned as they are."""
    return {**obj, "spec": _strip_claim(obj, fields.mapping(obj, "spec"))} if is_claim(obj) else obj


def without_cluster_ip(service: Object) -> Object:
    """Return a Service whose address the cluster assigns. A headless Service stays headless."""
    spec = fields.mapping(service, "spec")
    return service if spec.get("clusterIP") == "None" else {**service, "spec": _without(spec, _ADDRESS_FIELDS)}


def _without_token(secret: Object) -> Object:
    """Remove what the old cluster issued, so that the new cluster fills the Secret."""
    metadata = dict(fields.mapping(secret, "metadata"))
    metadata["annotations"] = _without(fields.mapping(metadata, "annotations"), ("kubernetes.io/service-account.uid",))
    if labels := fields.mapping(metadata, "labels"):
        metadata["labels"] = _without(labels, (key for key in labels if key.startswith("kubernetes.io/legacy-token-")))
    return {
        **_without(secret, ("immutable",)),
        "metadata": metadata,
        "data": _without(fields.mapping(secret, "data"), ("token", "ca.crt", "namespace")),
    }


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


def _strip_claim(_: Object, spec: Mapping[str, Any]) -> dict[str, Any]:
    # The snapshot or claim that once filled the volume may no longer exist, and a new claim would wait for it.
    return _without(spec, ("volumeName", "dataSource", "dataSourceRef") if spec.get("volumeName") else ())


def _strip_volume(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    claim = spec.get("claimRef")
    # The UID of the deleted claim keeps a released volume from being bound to a newer claim of the same name.
    if not isinstance(claim, dict) or _is_one_of(fields.at(obj, "status", "phase"), {"Released", "Failed"}):
        return spec
    return {**spec, "claimRef": _without(claim, _REFERENCE_IDENTITY)}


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


def _strip_pod(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    # Admission derives these from the pod's classes. Ephemeral containers can only be added to a running pod.
    result = _without(spec, ("priority", "preemptionPolicy", "overhead", "ephemeralContainers"))
    return result if was_set_by_client(obj, "nodeName") else _without(result, ("nodeName",))


def _strip_definition(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    return {**spec, "names": fields.mapping(obj, "status", "acceptedNames")} if _has_name_conflict(obj) else spec


def _strip_snapshot(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    # With its claim as the source, the controller would take a new snapshot under the old name.
    content = fields.text(obj, "status", "boundVolumeSnapshotContentName")
    return {**spec, "source": {"volumeSnapshotContentName": content}} if content else spec


def _strip_snapshot_content(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    # The controller deletes a snapshot whose reference has the UID of a missing object.
    result = {**spec, "volumeSnapshotRef": _without(fields.mapping(spec, "volumeSnapshotRef"), _REFERENCE_IDENTITY)}
    handle = fields.text(obj, "status", "snapshotHandle")
    return {**result, "source": {"snapshotHandle": handle}} if handle else result


_STRIP_RULES: Final[Mapping[str, Callable[[Object, dict[str, Any]], dict[str, Any]]]] = {
    "v1 PersistentVolumeClaim": _strip_claim,
    "v1 PersistentVolume": _strip_volume,
    "v1 Pod": _strip_pod,
    "batch/v1 Job": _strip_job,
    "apiextensions.k8s.io/v1 CustomResourceDefinition": _strip_definition,
    f"{SNAPSHOT_GROUP}/v1 VolumeSnapshot": _strip_snapshot,
    f"{SNAPSHOT_GROUP}/v1 VolumeSnapshotContent": _strip_snapshot_content,
}
