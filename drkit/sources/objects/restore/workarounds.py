"""Workarounds for objects that an API server refuses to create exactly as the old cluster stored them.

Kubernetes checks an object only when it is written. So a cluster can hold objects that it would not accept again,
because a rule has become stricter or something that they refer to is gone.

A restore has three remedies. It applies the object without the refused fields. It makes an *exemption*, which lifts a
CRD's schema or a namespace's Pod Security level while the object is tried again. And it creates each LimitRange with
only its defaults until the pods exist. This module builds the objects and patches, and its callers write them.
"""

from __future__ import annotations

import copy
import re
from typing import Final, NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served
from drkit.cluster.kube.restorable import without_cluster_ip
from drkit.common.errors import KubeRefused
from drkit.sources.objects.restore.selection import ObjectEntry

_NODE_PORT: Final = re.compile(r"spec\.ports\[(?P<index>\d+)\]\.nodePort")
_POD_CONTROLLERS: Final = {
    "/api/v1": ("replicationcontrollers",),
    "/apis/apps/v1": ("replicasets", "statefulsets", "daemonsets"),
    "/apis/batch/v1": ("jobs", "cronjobs"),
}
_POD_SECURITY_LABEL: Final = "pod-security.kubernetes.io/enforce"
_PERMISSIVE_SCHEMA: Final = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
_DEFAULTING_FIELDS: Final = frozenset({"type", "default", "defaultRequest"})


class Restriction(NamedTuple):
    """A Namespace or CRD whose rules may have become stricter since an object was created."""

    kind: str
    name: str


class ExemptionPatches(NamedTuple):
    """The merge patches that switch the rules of a restriction off, and on again."""

    lift: Object
    reinstate: Object


def without_refused_fields(desired: Object, error: KubeRefused) -> Object:
    """Return a new object without those refused fields that it can work without.

    The result equals ``desired`` if there are none. The comparison after the restore reports the missing fields.
    """
    reduced = copy.deepcopy(desired)
    spec = fields.mapping(reduced, "spec")
    refused_paths = " ".join(cause.field for cause in error.causes)

    match desired.get("apiVersion"), desired.get("kind"):
        case "v1", "Service":
            for port in _NODE_PORT.finditer(refused_paths):
                index = int(port["index"])
                spec["ports"][index].pop("nodePort", None)

            if "healthCheckNodePort" in refused_paths or "HealthCheck NodePort" in error.server_message:
                spec.pop("healthCheckNodePort", None)
            if "spec.ipFamil" in refused_paths:  # the common prefix of both fields
                spec.pop("ipFamilies", None)
                spec.pop("ipFamilyPolicy", None)
            if "spec.clusterIP" in refused_paths:
                reduced = without_cluster_ip(reduced)

        case "v1", "Pod" if "no PriorityClass with name" in error.server_message:
            spec.pop("priorityClassName", None)

        case "networking.k8s.io/v1", "Ingress" if "kubernetes.io/ingress.class" in refused_paths:
            spec.pop("ingressClassName", None)

    return reduced


def find_restriction(api: KubeApi, refused: ObjectEntry, reason: str) -> Restriction | None:
    """Return what could be lifted for a refused object, or None if lifting it would be unsafe.

    Unless the API server's ``reason`` names Pod Security, that is the kind's CRD. The caller checks that it exists.
    """
    if "violates PodSecurity" not in reason:
        return Restriction("CustomResourceDefinition", refused.kind.full_name)

    # A controller would use the exemption to start pods that the old cluster never admitted.
    if _has_pod_controllers(api, refused.namespace):
        return None
    return Restriction("Namespace", refused.namespace)


def _has_pod_controllers(api: KubeApi, namespace: str) -> bool:
    for root, plurals in _POD_CONTROLLERS.items():
        for plural in plurals:
            controllers = list_if_served(api, f"{root}/namespaces/{namespace}/{plural}")
            if any(controllers):
                return True

    return False


def exemption_patches(restriction: Object) -> ExemptionPatches:
    """Return the patches that lift and reinstate a Namespace's Pod Security level or a CRD's schema."""
    if restriction["kind"] == "Namespace":
        level = fields.labels(restriction).get(_POD_SECURITY_LABEL)
        # The label is removed rather than overwritten: after a crash, applying the Namespace again reinstates it.
        return ExemptionPatches(
            lift={"metadata": {"labels": {_POD_SECURITY_LABEL: None}}},
            reinstate={"metadata": {"labels": {_POD_SECURITY_LABEL: level}}},
        )

    versions = fields.items(restriction, "spec", "versions")
    relaxed = copy.deepcopy(versions)
    for version in relaxed:
        version.update(schema=_PERMISSIVE_SCHEMA, selectableFields=[])
        # The scale subresource validates the number of replicas.
        fields.mapping(version, "subresources").pop("scale", None)

    return ExemptionPatches(lift={"spec": {"versions": relaxed}}, reinstate={"spec": {"versions": versions}})


def only_defaults(limit_range: Object) -> Object:
    """Return a LimitRange that gives containers their default resources, but has no minimum or maximum."""
    limits = []
    for limit in fields.items(limit_range, "spec", "limits"):
        if fields.text(limit, "type") == "Container":
            limits.append({key: value for key, value in limit.items() if key in _DEFAULTING_FIELDS})

    return {**limit_range, "spec": {"limits": limits}}
