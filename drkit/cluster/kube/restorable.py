"""Decide which objects, and which of their fields, a restore applies.

An object or a field is left out only if the new cluster creates it again, or if it has no meaning there. A backup uses
the same rules for its readable YAML files. It also stores every object *raw*, exactly as the API server returned it.

- ``skip_reason`` decides about entire objects. After the general rules, it asks the kind's entry in ``_SKIP_RULES``.
- ``desired_state`` decides about fields. The kind's entry in ``_STRIP_RULES`` rewrites the spec.

A *dependent* is an object that names another one, its *owner*, in ``metadata.ownerReferences``.
No function here changes its arguments, but a result may share nested values with them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from typing import Any, Final

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import GATE_NAME, Object, Resource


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
    """A volume whose claim is left out. That depends on other objects, so ``skip_reason`` never returns it."""
    NAME_CONFLICT = "name-conflict"


SKIPPED_KINDS: Final[Mapping[tuple[str, str], str]] = {
    ("", "events"): SkipRule.HISTORY,
    ("events.k8s.io", "events"): SkipRule.HISTORY,
    ("", "nodes"): SkipRule.NODE_STATE,
    ("", "componentstatuses"): SkipRule.CLUSTER_GENERATED,
    ("certificates.k8s.io", "certificatesigningrequests"): SkipRule.CLUSTER_IDENTITY,
    ("cilium.io", "ciliumendpoints"): SkipRule.NODE_STATE,
    ("cilium.io", "ciliumendpointslices"): SkipRule.NODE_STATE,
    ("cilium.io", "ciliumnodes"): SkipRule.NODE_STATE,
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
"""The resource types that are never restored, by API group and plural."""

_NODE_PASSWORD_SUFFIX: Final = ".node-password.k3s"  # noqa: S105 - not a secret
_KUBE_SYSTEM: Final = "kube-system"
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_API_SERVER_CONFIG_MAPS: Final = frozenset(
    {"extension-apiserver-authentication", "kube-apiserver-legacy-service-account-token-tracking"}
)
RESTORE_RECORD: Final = "drkit-restore"
"""The ConfigMap in kube-system that identifies the restore that built a cluster."""
_PACKAGED_CHART: Final = re.compile(re.escape("https://%{KUBERNETES_API}%/") + k3s.PACKAGED_CHART)

_GENERATED_METADATA: Final = frozenset(
    {
        "uid",
        "resourceVersion",
        "generation",
        "creationTimestamp",
        "managedFields",
        "selfLink",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        # Owners get new UIDs, and the garbage collector deletes objects that refer to a missing UID.
        # drkit.sources.objects.restore.owners restores the references once the owners exist.
        "ownerReferences",
    }
)
_GENERATED_ANNOTATIONS: Final = frozenset(
    {
        "deployment.kubernetes.io/revision",  # restarts at 1 in a new cluster
        "deprecated.daemonset.template.generation",
        "pv.kubernetes.io/bind-completed",
        "pv.kubernetes.io/bound-by-controller",
        "volume.kubernetes.io/selected-node",
        "volume.kubernetes.io/storage-provisioner",
        "volume.beta.kubernetes.io/storage-provisioner",
    }
)
_JOB_UID_LABELS: Final = frozenset({"controller-uid", "batch.kubernetes.io/controller-uid"})

_REBUILDING_OPERATORS: Final = frozenset(
    {"postgresql.cnpg.io", "cert-manager.io", "acme.cert-manager.io", "longhorn.io", "helm.cattle.io", "k3s.cattle.io"}
)
"""API groups whose operators rebuild their objects' status and dependents, and would be misled by the old ones."""
_OBSERVING_GROUPS: Final = frozenset(
    {
        "admissionregistration.k8s.io",
        "apiextensions.k8s.io",
        "apiregistration.k8s.io",
        "certificates.k8s.io",
        "flowcontrol.apiserver.k8s.io",
        "gateway.networking.k8s.io",
        "networking.k8s.io",
        "resource.k8s.io",
        "snapshot.storage.k8s.io",
        "storage.k8s.io",
        "storagemigration.k8s.io",
    }
)
"""API groups in which a status only reports what a controller observes.

Other groups under k8s.io belong to add-ons that may keep data in a status, as the vertical pod autoscaler does.
"""
SNAPSHOT_GROUP: Final = "snapshot.storage.k8s.io"
_GENERATED_DEPENDENTS: Final = frozenset(
    {
        ("Deployment", "ReplicaSet"),
        ("StatefulSet", "ControllerRevision"),
        ("DaemonSet", "ControllerRevision"),
        ("CronJob", "Job"),
        ("Service", "EndpointSlice"),
        ("Endpoints", "EndpointSlice"),
    }
)
"""The kinds of an owner and of the dependents that Kubernetes creates for it."""

NODE_STORAGE: Final = ("local-path", "longhorn", "topolvm", "openebs", "rook", "linstor", "hostpath", "directpv")
"""Parts of the names of provisioners that keep data on the cluster's own disks."""
_REFERENCE_IDENTITY: Final = ("uid", "resourceVersion")
_ADDRESS_FIELDS: Final = ("clusterIP", "clusterIPs")


def skip_reason(obj: Object, kind: Resource) -> str:
    """Return the ``SkipRule`` by which a restore skips an object, or an empty string if the object is applied.

    Args:
        obj: the object as the API server returned it. The rules need its status and its owners.
    """
    resource_type = (kind.group, kind.plural)
    if resource_type in SKIPPED_KINDS:
        return SKIPPED_KINDS[resource_type]
    if "create" not in kind.verbs:
        return SkipRule.CLUSTER_GENERATED

    # A Secret is restored even if it has an owner, which cannot regenerate the same passwords or certificates.
    if resource_type != ("", "secrets"):
        reason = _skip_dependent(obj, kind)
        if reason:
            return reason

    # A deleted claim or volume stays in service for as long as it is used.
    metadata = fields.mapping(obj, "metadata")
    if metadata.get("deletionTimestamp") and fields.at(obj, "status", "phase") != "Bound":
        return SkipRule.BEING_DELETED

    rule = _SKIP_RULES.get(resource_type)
    return rule(obj, metadata) if rule else ""


def _skip_dependent(obj: Object, kind: Resource) -> str:
    """Return the ``SkipRule`` that follows from the object's controlling owner; empty if none does."""
    for owner in fields.items(obj, "metadata", "ownerReferences"):
        if fields.at(owner, "controller") is not True:
            continue

        owner_group = fields.api_group(owner)
        owner_kind = fields.text(owner, "kind")

        belongs_to_pod_or_node = not owner_group and owner_kind in {"Pod", "Node"}
        if belongs_to_pod_or_node and _is_node_state(obj, owner):
            return SkipRule.NODE_STATE

        # A pod that a claim owns only mounts the volume for a backup.
        if kind.kind == "Pod" and owner_kind == "PersistentVolumeClaim":
            return SkipRule.NODE_STATE

        if _is_recreated_by_owner(kind, owner_group, owner_kind):
            return SkipRule.OWNER_GENERATED

    return ""


def _is_recreated_by_owner(kind: Resource, owner_group: str, owner_kind: str) -> bool:
    """Return whether the owner is known to recreate such a dependent. An unknown operator may create it only once."""
    if owner_group in _REBUILDING_OPERATORS or (owner_kind, kind.kind) in _GENERATED_DEPENDENTS:
        return True

    # Every owner outside the core API group, such as a StatefulSet or an operator, is assumed to recreate its pods.
    recreates_pods = bool(owner_group) or owner_kind in {"ReplicationController", "ReplicaSet"}
    if kind.kind == "Pod" and recreates_pods:
        return True

    return kind.group == "cert-manager.io" and owner_kind in {"Ingress", "Gateway"}


def _is_node_state(obj: Object, owner: Object) -> bool:
    """Return whether the dependent of a pod or node is only a lock, an ephemeral claim or a record of the node."""
    if obj.get("data") or obj.get("binaryData"):
        return False

    if obj.get("kind") in ("PersistentVolumeClaim", "ResourceClaim"):
        # An ephemeral claim is named after its pod.
        owner_name = fields.text(owner, "name")
        return fields.name(obj).startswith(f"{owner_name}-")

    is_lock = obj.get("kind") in ("ConfigMap", "Lease")
    return owner["kind"] == "Node" or is_lock


def has_unknown_operator(obj: Object) -> bool:
    """Return whether a custom resource owns the object, and its operator is not known to recreate dependents."""
    owners = fields.items(obj, "metadata", "ownerReferences")
    groups = {fields.api_group(owner) for owner in owners}

    # The API group of a custom resource always contains a dot.
    return any("." in group for group in groups - _REBUILDING_OPERATORS)


def is_finished_job(obj: Object) -> bool:
    """Return whether the object is a Job that has completed or failed."""
    is_job = obj.get("apiVersion") == "batch/v1" and obj.get("kind") == "Job"
    return is_job and (fields.has_condition(obj, "Complete") or fields.has_condition(obj, "Failed"))


def is_status_rebuilt(kind: Resource) -> bool:
    """Return whether a controller is known to derive the status of this kind from the new cluster."""
    is_built_in = "." not in kind.group
    is_flux = kind.group.endswith(".fluxcd.io")
    return is_built_in or is_flux or kind.group in _OBSERVING_GROUPS or kind.group in _REBUILDING_OPERATORS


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
    """Return whether a client set a field of the spec, at any depth, rather than leaving it to the cluster.

    This searches kubectl's last applied configuration and ``managedFields`` for a key such as ``nodeName``.
    """
    last_applied = fields.text(obj, "metadata", "annotations", _LAST_APPLIED)
    if f'"{field}":' in last_applied:
        return True

    managers = fields.items(obj, "metadata", "managedFields")
    managed_specs = [fields.at(entry, "fieldsV1", "f:spec") for entry in managers]
    return f'"f:{field}":' in json.dumps(managed_specs)


def _skip_secret(obj: Object, metadata: Mapping[str, Any]) -> str:
    if obj.get("type") == "bootstrap.kubernetes.io/token":
        return SkipRule.CLUSTER_IDENTITY
    if fields.text(metadata, "labels", "cert-manager.io/next-private-key") == "true":
        return SkipRule.OWNER_GENERATED

    name = str(metadata.get("name"))
    is_k3s_credential = name == "k3s-serving" or name.endswith(_NODE_PASSWORD_SUFFIX)
    if metadata.get("namespace") == _KUBE_SYSTEM and is_k3s_credential:
        return SkipRule.CLUSTER_IDENTITY

    return ""


def _skip_config_map(_: Object, metadata: Mapping[str, Any]) -> str:
    name = fields.text(metadata, "name")
    if name == "kube-root-ca.crt":
        return SkipRule.CLUSTER_GENERATED

    if metadata.get("namespace") == _KUBE_SYSTEM:
        if name in _API_SERVER_CONFIG_MAPS:
            return SkipRule.CLUSTER_GENERATED
        if name == RESTORE_RECORD:
            return SkipRule.CLUSTER_IDENTITY

    return ""


def _skip_pod(obj: Object, metadata: Mapping[str, Any]) -> str:
    if fields.text(obj, "status", "phase") in {"Succeeded", "Failed"}:
        return SkipRule.FINISHED

    is_static_pod = "kubernetes.io/config.mirror" in fields.mapping(metadata, "annotations")
    return SkipRule.NODE_STATE if is_static_pod else ""


def _skip_job(obj: Object, _: Mapping[str, Any]) -> str:
    # Applying the manifest would run a finished Job again. A restore creates it from the raw object, with its status.
    return SkipRule.FINISHED if is_finished_job(obj) else ""


def _skip_lease(obj: Object, metadata: Mapping[str, Any]) -> str:
    if not fields.text(obj, "spec", "renewTime"):  # no process uses it as a lock
        return ""

    # A chart ships a Lease if its controller is not allowed to create one, so such a Lease must be restored.
    if is_declared(metadata) and metadata.get("namespace") != "kube-node-lease":
        return ""

    return SkipRule.NODE_STATE


def is_declared(metadata: Mapping[str, Any]) -> bool:
    """Return whether kubectl, Helm or server-side apply has written the object."""
    if _LAST_APPLIED in fields.mapping(metadata, "annotations"):
        return True

    for entry in fields.items(metadata, "managedFields"):
        manager = fields.text(entry, "manager")
        if fields.text(entry, "operation") == "Apply" or re.fullmatch("helm|kubectl.*", manager):
            return True

    return False


def _skip_endpoints(_: Object, metadata: Mapping[str, Any]) -> str:
    labels = fields.mapping(metadata, "labels")
    annotations = fields.mapping(metadata, "annotations")

    # Hand-written endpoints of a service without a selector are restored: no controller recreates them.
    is_generated = (
        labels.get("endpoints.kubernetes.io/managed-by") == "endpoint-controller"
        or "endpoints.kubernetes.io/last-change-trigger-time" in annotations
        or "control-plane.alpha.kubernetes.io/leader" in annotations
        or _is_kubernetes_service(metadata)
    )
    return SkipRule.OWNER_GENERATED if is_generated else ""


def _skip_endpoint_slice(_: Object, metadata: Mapping[str, Any]) -> str:
    manager = fields.text(metadata, "labels", "endpointslice.kubernetes.io/managed-by")
    is_generated = manager.endswith(".k8s.io") or _is_kubernetes_service(metadata)
    return SkipRule.OWNER_GENERATED if is_generated else ""


def _skip_daemon_set(_: Object, metadata: Mapping[str, Any]) -> str:
    # k3s's ServiceLB ends the name of each DaemonSet with its Service's UID, which differs in a new cluster.
    is_service_lb = "svccontroller.k3s.cattle.io/svcname" in fields.mapping(metadata, "labels")
    return SkipRule.CLUSTER_GENERATED if is_service_lb else ""


def _skip_service(_: Object, metadata: Mapping[str, Any]) -> str:
    return SkipRule.CLUSTER_GENERATED if _is_kubernetes_service(metadata) else ""


def _is_kubernetes_service(metadata: Mapping[str, Any]) -> bool:
    return metadata.get("namespace") == "default" and metadata.get("name") == "kubernetes"


def _skip_gate(_: Object, metadata: Mapping[str, Any]) -> str:
    return SkipRule.CLUSTER_GENERATED if metadata.get("name") == GATE_NAME else ""


def _skip_api_service(_: Object, metadata: Mapping[str, Any]) -> str:
    automanaged = "kube-aggregator.kubernetes.io/automanaged" in fields.mapping(metadata, "labels")
    return SkipRule.CLUSTER_GENERATED if automanaged else ""


def _has_name_conflict(definition: Object) -> bool:
    return fields.condition(definition, "NamesAccepted").get("status") == "False"


def _skip_definition(obj: Object, _: Mapping[str, Any]) -> str:
    # In a new cluster, a CRD that was never served could take the contested name from the CRD that has objects.
    was_never_served = _has_name_conflict(obj) and not fields.has_condition(obj, "Established")
    return SkipRule.NAME_CONFLICT if was_never_served else ""


def _skip_service_cidr(_: Object, metadata: Mapping[str, Any]) -> str:
    return SkipRule.CLUSTER_GENERATED if metadata.get("name") == "kubernetes" else ""


def _skip_flow_control(_: Object, metadata: Mapping[str, Any]) -> str:
    auto_updated = fields.mapping(metadata, "annotations").get("apf.kubernetes.io/autoupdate-spec") == "true"
    return SkipRule.CLUSTER_GENERATED if auto_updated else ""


def _skip_volume(obj: Object, _: Mapping[str, Any]) -> str:
    provisioner_name = provisioner(obj)
    if not provisioner_name:  # created by hand, so nothing would provision a replacement
        return ""

    spec = fields.mapping(obj, "spec")
    is_on_node = stores_on_nodes(provisioner_name) or "hostPath" in spec or "local" in spec
    return SkipRule.LOST_VOLUME if is_on_node else ""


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
    ("admissionregistration.k8s.io", "validatingadmissionpolicies"): _skip_gate,
    ("admissionregistration.k8s.io", "validatingadmissionpolicybindings"): _skip_gate,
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
"""By API group and plural. Each rule takes an object and its metadata, and answers like ``skip_reason``."""


def desired_state(kind: Resource, obj: Object) -> Object:
    """Return what a restore applies.

    That is the result of ``strip_generated_fields``, except that a claim stays bound to its volume, and that a status
    is kept if no controller would rebuild it.
    """
    desired = strip_generated_fields(obj)

    if "status" in obj and (is_finished_job(obj) or not is_status_rebuilt(kind)):
        desired["status"] = obj["status"]

    if is_claim(obj) and fields.text(obj, "spec", "volumeName"):
        annotated_class = fields.text(obj, "metadata", "annotations", "volume.beta.kubernetes.io/storage-class")
        if annotated_class:
            desired["spec"] = obj["spec"]
        else:
            # A claim without a class would get the default one, which its volume does not have.
            desired["spec"] = {"storageClassName": "", **obj["spec"]}

    return desired


def strip_generated_fields(obj: Object) -> Object:
    """Return a new object without the status and the other fields that the cluster has generated.

    Malformed parts are left for the API server to reject.
    """
    stripped = {key: value for key, value in obj.items() if key != "status"}

    metadata = obj.get("metadata")
    if isinstance(metadata, dict):
        stripped["metadata"] = _strip_metadata(metadata)
        if obj.get("kind") == "Job":
            stripped["metadata"] = _without_job_uid(stripped["metadata"])

    rule = _STRIP_RULES.get(f"{obj.get('apiVersion')} {obj.get('kind')}")
    spec = obj.get("spec")
    if rule is not None and isinstance(spec, dict):
        stripped["spec"] = rule(obj, spec)

    if is_account_token(obj):
        return _without_token(stripped)
    return stripped


def is_claim(obj: Object) -> bool:
    """Return whether the object is a PersistentVolumeClaim."""
    return obj.get("apiVersion") == "v1" and obj.get("kind") == "PersistentVolumeClaim"


def is_being_deleted(obj: Object | None) -> bool:
    """Return whether an object was deleted, or is a claim that a scale-down of its StatefulSet is about to delete.

    With ``whenScaled: Delete``, the controller makes each surplus pod the owner of its claims ``TEMPLATE-POD``.
    """
    owners = fields.items(obj, "metadata", "ownerReferences")
    endings = tuple(f"-{owner['name']}" for owner in owners if owner["kind"] == "Pod")

    is_bound_claim = bool(fields.text(obj, "spec", "volumeName"))
    goes_with_its_pod = is_bound_claim and fields.text(obj, "metadata", "name").endswith(endings)
    return goes_with_its_pod or bool(fields.at(obj, "metadata", "deletionTimestamp"))


def unbind_claim(obj: Object) -> Object:
    """Return a claim that gets a new volume. Other objects are returned as they are."""
    if not is_claim(obj):
        return obj
    return {**obj, "spec": _strip_claim(obj, fields.mapping(obj, "spec"))}


def without_cluster_ip(service: Object) -> Object:
    """Return a Service whose address the cluster assigns. A headless Service stays headless."""
    spec = fields.mapping(service, "spec")
    if spec.get("clusterIP") == "None":
        return service
    return {**service, "spec": _without(spec, _ADDRESS_FIELDS)}


def _without_token(secret: Object) -> Object:
    """Remove what the old cluster issued, so that the new cluster fills the Secret."""
    metadata = dict(fields.mapping(secret, "metadata"))
    metadata["annotations"] = _without(fields.mapping(metadata, "annotations"), ("kubernetes.io/service-account.uid",))

    if labels := fields.mapping(metadata, "labels"):
        token_labels = [key for key in labels if key.startswith("kubernetes.io/legacy-token-")]
        metadata["labels"] = _without(labels, token_labels)

    return {
        **_without(secret, ("immutable",)),
        "metadata": metadata,
        "data": _without(fields.mapping(secret, "data"), ("token", "ca.crt", "namespace")),
    }


def _strip_metadata(metadata: Mapping[str, Any]) -> dict[str, Any]:
    stripped = _without(metadata, _GENERATED_METADATA)

    annotations = stripped.get("annotations")
    if isinstance(annotations, dict) and not _GENERATED_ANNOTATIONS.isdisjoint(annotations):
        stripped["annotations"] = _without(annotations, _GENERATED_ANNOTATIONS)
        if not stripped["annotations"]:
            del stripped["annotations"]

    return stripped


def _without(mapping: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    dropped = frozenset(keys)
    return {key: value for key, value in mapping.items() if key not in dropped}


def _strip_claim(_: Object, spec: Mapping[str, Any]) -> dict[str, Any]:
    if not spec.get("volumeName"):
        return dict(spec)

    # The snapshot or claim that once filled the volume may no longer exist, and a new claim would wait for it.
    return _without(spec, ("volumeName", "dataSource", "dataSourceRef"))


def _strip_volume(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    claim = spec.get("claimRef")
    if not isinstance(claim, dict):
        return spec

    # The UID of the deleted claim keeps a released volume from being bound to a newer claim of the same name.
    if fields.text(obj, "status", "phase") in {"Released", "Failed"}:
        return spec

    return {**spec, "claimRef": _without(claim, _REFERENCE_IDENTITY)}


def _strip_job(_: Object, spec: dict[str, Any]) -> dict[str, Any]:
    if spec.get("manualSelector"):
        return spec

    # The generated selector contains the Job's UID, and so do the labels that it matches.
    stripped = _without(spec, ("selector",))
    template = spec.get("template")
    if isinstance(template, dict) and isinstance(template.get("metadata"), dict):
        stripped["template"] = {**template, "metadata": _without_job_uid(template["metadata"])}

    return stripped


def _without_job_uid(metadata: dict[str, Any]) -> dict[str, Any]:
    labels = metadata.get("labels")
    if not isinstance(labels, dict):
        return metadata
    return {**metadata, "labels": _without(labels, _JOB_UID_LABELS)}


def _strip_pod(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    # Admission derives the first three from the pod's classes. Ephemeral containers can only be added to a running pod.
    dropped = ["priority", "preemptionPolicy", "overhead", "ephemeralContainers"]
    if not was_set_by_client(obj, "nodeName"):
        dropped.append("nodeName")

    return _without(spec, dropped)


def _strip_definition(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    if not _has_name_conflict(obj):
        return spec

    # Another CRD has one of the requested names, so keep the names under which this one was served.
    return {**spec, "names": fields.mapping(obj, "status", "acceptedNames")}


def _strip_snapshot(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    content_name = fields.text(obj, "status", "boundVolumeSnapshotContentName")
    if not content_name:
        return spec

    # With its claim as the source, the controller would take a new snapshot under the old name.
    return {**spec, "source": {"volumeSnapshotContentName": content_name}}


def _strip_snapshot_content(obj: Object, spec: dict[str, Any]) -> dict[str, Any]:
    # The controller deletes a snapshot whose reference has the UID of a missing object.
    reference = _without(fields.mapping(spec, "volumeSnapshotRef"), _REFERENCE_IDENTITY)
    stripped = {**spec, "volumeSnapshotRef": reference}

    if handle := fields.text(obj, "status", "snapshotHandle"):
        stripped["source"] = {"snapshotHandle": handle}
    return stripped


_STRIP_RULES: Final[Mapping[str, Callable[[Object, dict[str, Any]], dict[str, Any]]]] = {
    "v1 PersistentVolumeClaim": _strip_claim,
    "v1 PersistentVolume": _strip_volume,
    "v1 Pod": _strip_pod,
    "batch/v1 Job": _strip_job,
    "apiextensions.k8s.io/v1 CustomResourceDefinition": _strip_definition,
    f"{SNAPSHOT_GROUP}/v1 VolumeSnapshot": _strip_snapshot,
    f"{SNAPSHOT_GROUP}/v1 VolumeSnapshotContent": _strip_snapshot_content,
}
"""By ``apiVersion`` and kind. Each rule takes an object and its spec, and returns the spec to apply."""


def is_generated_key(obj: Object) -> bool:
    """Return whether a program keeps a Secret under a random name, as sealed-secrets does with each of its keys.

    A new installation generates another one, and only the old one opens what was encrypted before.
    """
    has_random_name = bool(fields.text(obj, "metadata", "generateName"))
    return obj.get("kind") == "Secret" and has_random_name and not fields.items(obj, "metadata", "ownerReferences")
