"""Ways to restore objects that the old cluster held, but that an API server refuses to create as they are."""

from __future__ import annotations

import copy
import re
from typing import TYPE_CHECKING, Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import list_if_served
from drkit.cluster.manifests import restorable

if TYPE_CHECKING:
    from drkit.cluster.kube.api import KubeApi, Object
    from drkit.common.errors import KubeRefused
    from drkit.restore.objects.object_selection import ObjectEntry


_NODE_PORT: Final = re.compile(r"spec\.ports\[(\d+)\]\.nodePort")
_POD_CONTROLLERS: Final = {
    "/api/v1": ("replicationcontrollers",),
    "/apis/apps/v1": ("replicasets", "statefulsets", "daemonsets"),
    "/apis/batch/v1": ("jobs", "cronjobs"),
}
_ANY_OBJECT: Final = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}


def without_refused_fields(desired: Object, error: KubeRefused) -> Object:
    """Return a copy without those refused fields that the object can work without. The comparison reports them."""
    result = copy.deepcopy(desired)
    spec, refused = fields.mapping(result, "spec"), " ".join(cause.field for cause in error.causes)
    match desired.get("apiVersion"), desired.get("kind"):
        case "v1", "Service":
            for index in _NODE_PORT.findall(refused):
                spec["ports"][int(index)].pop("nodePort", None)
            if "healthCheckNodePort" in refused or "HealthCheck NodePort" in error.server_message:
                spec.pop("healthCheckNodePort", None)
            if "spec.ipFamil" in refused:
                spec.pop("ipFamilies", None)
                spec.pop("ipFamilyPolicy", None)
            if "spec.clusterIP" in refused:
                return restorable.without_cluster_ip(result)
        case "v1", "Pod" if "no PriorityClass with name" in error.server_message:
            spec.pop("priorityClassName", None)
        case "networking.k8s.io/v1", "Ingress" if "kubernetes.io/ingress.class" in refused:
            spec.pop("ingressClassName", None)
    return result


def keep_live_fields(api: KubeApi, entry: ObjectEntry, desired: Object, live: Object) -> Object:
    """Return ``desired`` with the fields of the existing object that must not change, above all volume bindings.

    Taking a volume from its claim could make the provisioner delete it. A retained volume that its claim has released
    since the backup is reserved for that claim again.
    """
    spec = fields.mapping(live, "spec")
    if entry.kind.kind == "Pod" and not spec.get("priorityClassName"):  # an earlier attempt may have dropped it
        return {**desired, "spec": {key: value for key, value in desired["spec"].items() if key != "priorityClassName"}}
    if restorable.is_claim(desired) and spec.get("volumeName"):
        binding = {key: spec.get(key) for key in ("volumeName", "storageClassName", "dataSource", "dataSourceRef")}
        merged = fields.mapping(desired, "spec") | binding
        return {**desired, "spec": {key: value for key, value in merged.items() if value is not None}}
    claim = fields.mapping(spec, "claimRef")
    if (entry.kind.group, entry.kind.kind) != ("", "PersistentVolume") or not claim:
        return desired
    backed_up = fields.mapping(desired, "spec", "claimRef")
    same_claim = "uid" not in backed_up and all(claim.get(key) == backed_up.get(key) for key in ("namespace", "name"))
    retained = spec.get("persistentVolumeReclaimPolicy") == "Retain"
    if same_claim and retained and fields.text(live, "status", "phase") == "Released":
        api.patch(entry.path, {"spec": {"claimRef": {"uid": None, "resourceVersion": None}}})
        return desired
    return {**desired, "spec": {**desired["spec"], "claimRef": claim}}


def find_restriction(api: KubeApi, refused: ObjectEntry, reason: str) -> tuple[str, str] | None:
    """Return the kind and name of the Namespace or CRD whose rules may have become stricter than an object."""
    if "violates PodSecurity" not in reason:
        return "CustomResourceDefinition", f"{refused.kind.plural}.{refused.kind.group}"
    # A controller would use the exemption to start pods that the old cluster never admitted.
    for root, plurals in _POD_CONTROLLERS.items():
        if any(any(list_if_served(api, f"{root}/namespaces/{refused.namespace}/{plural}")) for plural in plurals):
            return None
    return "Namespace", refused.namespace


def exemption_patches(restriction: Object) -> tuple[Object, Object]:
    """Return the patches that lift and reinstate a Namespace's Pod Security level or a CRD's schema."""
    if restriction["kind"] == "Namespace":
        label = "pod-security.kubernetes.io/enforce"
        level = fields.labels(restriction).get(label)
        # Removed rather than overwritten: after a crash, applying the Namespace again reinstates it.
        return {"metadata": {"labels": {label: None}}}, {"metadata": {"labels": {label: level}}}
    versions = fields.items(restriction, "spec", "versions")
    relaxed = [{**version, "schema": _ANY_OBJECT, "selectableFields": []} for version in versions]
    return {"spec": {"versions": relaxed}}, {"spec": {"versions": versions}}


def only_defaults(limit_range: Object) -> Object:
    """Return a LimitRange that gives containers their default resources, but has no minimum or maximum."""
    limits = [
        {key: value for key, value in limit.items() if key in {"type", "default", "defaultRequest"}}
        for limit in fields.items(limit_range, "spec", "limits")
        if fields.text(limit, "type") == "Container"
    ]
    return {**limit_range, "spec": {"limits": limits}}
