"""Decide which objects were added to a namespace since the backup, and which of them an undo may delete.

An undo saves the manifest of an object before it deletes it. That is enough only if the object is no more than its
manifest. So the kinds that may be deleted are listed here, and every other kind is *kept*: it stays, and is named.

Helm stores each revision of a release in a Secret, and takes the highest one for the present state. The Secrets of
later revisions are added objects like any other, so Helm's history goes back together with the release's objects.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource, is_drkit_object
from drkit.cluster.kube.resources import TypedObject
from drkit.cluster.workloads.pod_specs import selects
from drkit.common.values import Ref
from drkit.sources.objects.restore.cluster_managed import K3sComponents, helm_release, managed_reason

_WITHOUT_DATA: Final = {
    "": {
        "ConfigMap",
        "Endpoints",
        "LimitRange",
        "Pod",
        "PodTemplate",
        "ReplicationController",
        "ResourceQuota",
        "Secret",
        "Service",
        "ServiceAccount",
    },
    "apps": {"ControllerRevision", "DaemonSet", "Deployment", "ReplicaSet", "StatefulSet"},
    "autoscaling": {"HorizontalPodAutoscaler"},
    "batch": {"CronJob", "Job"},
    "cilium.io": {"CiliumEndpoint", "CiliumNetworkPolicy"},
    "coordination.k8s.io": {"Lease"},
    "discovery.k8s.io": {"EndpointSlice"},
    "gateway.networking.k8s.io": {"GRPCRoute", "HTTPRoute", "ReferenceGrant", "TCPRoute", "TLSRoute", "UDPRoute"},
    "cert-manager.io": {"Certificate", "CertificateRequest"},
    "acme.cert-manager.io": {"Challenge", "Order"},
    "monitoring.coreos.com": {"PodMonitor", "Probe", "PrometheusRule", "ServiceMonitor"},
    "networking.k8s.io": {"Ingress", "NetworkPolicy"},
    "policy": {"PodDisruptionBudget"},
    "postgresql.cnpg.io": {"Pooler"},
    "rbac.authorization.k8s.io": {"Role", "RoleBinding"},
    "traefik.io": {"IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "Middleware"},
}
"""The kinds that are no more than their manifest, by API group."""

_INSTALLERS: Final = frozenset({("helm.toolkit.fluxcd.io", "HelmRelease"), ("helm.cattle.io", "HelmChart")})
_USED_BY_NAME: Final = frozenset({"ConfigMap", "Secret", "Service", "ServiceAccount"})

ObjectName = tuple[str, str, str]
"""The API group, the kind and the name of an object in a known namespace."""


@dataclass(frozen=True, kw_only=True)
class AddedObject:
    """A live object that the backup does not have."""

    kind: Resource
    obj: Object
    reason_to_keep: str = ""
    """Why it must not be deleted. Empty if it may be."""

    @property
    def uid(self) -> str:
        return _uid(self.obj)

    @property
    def path(self) -> str:
        return self.kind.object_path(*fields.namespaced_name(self.obj))

    def __str__(self) -> str:
        return f"{self.kind.kind} {fields.qualified_name(self.obj)}"


def object_name(kind: Resource, obj: Object) -> ObjectName:
    """Return what identifies an object within its namespace, in every API version."""
    return kind.group, kind.kind, fields.name(obj)


def find_added(
    live: Sequence[TypedObject],
    backed_up: Collection[ObjectName],
    backed_up_releases: Collection[str],
    api_backends: Collection[Ref] = (),
) -> list[AddedObject]:
    """Return the objects that a user or a deployment tool has added to a namespace, sorted by kind and name.

    Args:
        live: all raw objects of the namespace, with ``apiVersion`` and ``kind``.
        backed_up: those that the backup has, whether or not a restore would apply them.
        backed_up_releases: the names of the Helm releases that these belong to.
        api_backends: the Services of the cluster's webhooks and aggregated APIs, which the undo does not remove.
    """
    dependents: defaultdict[str, list[TypedObject]] = defaultdict(list)
    for kind, obj in live:
        for owner in fields.items(obj, "metadata", "ownerReferences"):
            dependents[fields.text(owner, "uid")].append((kind, obj))

    added = [
        AddedObject(kind=kind, obj=obj, reason_to_keep=_find_risk(kind, obj, dependents, backed_up))
        for kind, obj in live
        if object_name(kind, obj) not in backed_up and not _is_generated(kind, obj)
    ]
    added = [_keep_if_called(item, api_backends) for item in added]

    # What is kept for another object has needs of its own.
    while True:
        kept = [item for item in added if item.reason_to_keep]
        decided = [_keep_if_needed(item, kept, backed_up_releases, api_backends) for item in added]
        if decided == added:
            return sorted(decided, key=str)
        added = decided


def _is_generated(kind: Resource, obj: Object) -> bool:
    """Return whether the object comes and goes with a controller, or belongs to drkit."""
    has_owner = bool(fields.items(obj, "metadata", "ownerReferences"))
    is_lock = kind.kind == "Lease"
    is_default_account = kind.kind == "ServiceAccount" and fields.name(obj) == "default"
    # cert-manager does not make a Certificate the owner of its Secret.
    is_issued = bool(fields.text(obj, "metadata", "annotations", "cert-manager.io/certificate-name"))
    # The roles of cluster/rbac-databases.yaml have no labels. Without them, the next backup would fail.
    is_drkit_role = kind.group == "rbac.authorization.k8s.io" and fields.name(obj).startswith("drkit-")
    if has_owner or is_lock or is_default_account or is_issued or is_drkit_role or is_drkit_object(obj):
        return True

    return bool(restorable.skip_reason(obj, kind) or managed_reason(kind, obj, obj, K3sComponents()))


def _find_risk(
    kind: Resource, obj: Object, dependents: Mapping[str, Sequence[TypedObject]], backed_up: Collection[ObjectName]
) -> str:
    """Return what the deletion of an object could cost besides its manifest, or an empty string."""
    if not _is_without_data(kind):
        return "deleting it could delete data"
    if fields.text(obj, "spec", "persistentVolumeClaimRetentionPolicy", "whenDeleted") == "Delete":
        return "its claims would be deleted with it"
    if kind.kind == "Secret" and fields.text(obj, "metadata", "generateName"):
        return "a program has generated it, and may have encrypted data with it"
    if finalizers := fields.items(obj, "metadata", "finalizers"):
        return f"its finalizer {finalizers[0]} could delete more than the object"

    for dependent_kind, dependent in _all_dependents(obj, dependents):
        is_restored = object_name(dependent_kind, dependent) in backed_up
        if is_restored or not _is_without_data(dependent_kind):
            return f"{dependent_kind.kind} {fields.name(dependent)} would be deleted with it"

    return ""


def _is_without_data(kind: Resource) -> bool:
    return kind.kind in _WITHOUT_DATA.get(kind.group, ())


def _all_dependents(owner: Object, dependents: Mapping[str, Sequence[TypedObject]]) -> Iterator[TypedObject]:
    """Yield what the garbage collector would delete after an object. References may form a cycle."""
    pending = [_uid(owner)]
    seen = set(pending)

    while pending:
        for kind, obj in dependents.get(pending.pop(), ()):
            if _uid(obj) not in seen:
                seen.add(_uid(obj))
                pending.append(_uid(obj))
                yield kind, obj


def _is_api_backend(item: AddedObject, api_backends: Collection[Ref]) -> bool:
    return item.kind.kind == "Service" and fields.namespaced_name(item.obj) in api_backends


def _keep_if_called(item: AddedObject, api_backends: Collection[Ref]) -> AddedObject:
    if _is_api_backend(item, api_backends):
        return replace(item, reason_to_keep="the API server calls it, and could refuse requests without it")
    return item


def _keep_if_needed(
    item: AddedObject, kept: Sequence[AddedObject], backed_up_releases: Collection[str], api_backends: Collection[Ref]
) -> AddedObject:
    """Keep what a kept object depends on. A release that is installed again would get new passwords for its data."""
    if item.reason_to_keep:
        return item

    release = helm_release(item.obj)
    is_of_new_release = bool(release) and release not in backed_up_releases

    for other in kept:
        if is_of_new_release and release in {helm_release(other.obj), _installed_release(other)}:
            reason = f"it belongs to the same Helm release as {other}"
        elif item.kind.kind in _USED_BY_NAME and fields.name(item.obj) in fields.all_texts(other.obj.get("spec")):
            reason = f"{other} refers to it"
        elif _is_api_backend(other, api_backends) and selects(other.obj, item.obj):
            reason = f"the API server calls it through {other}"
        elif _shares_permissions(item, other):
            reason = f"{other} needs its permissions"
        else:
            continue

        return AddedObject(kind=item.kind, obj=item.obj, reason_to_keep=reason)

    return item


def _shares_permissions(item: AddedObject, kept: AddedObject) -> bool:
    """Return whether an object is the binding of a kept account, or the role of a kept binding."""
    if item.kind.kind == "RoleBinding":
        return any(_names(subject, kept) for subject in fields.items(item.obj, "subjects"))
    return _names(fields.mapping(kept.obj, "roleRef"), item)


def _names(reference: Object, item: AddedObject) -> bool:
    return reference.get("kind") == item.kind.kind and reference.get("name") == fields.name(item.obj)


def _installed_release(item: AddedObject) -> str:
    if (item.kind.group, item.kind.kind) not in _INSTALLERS:
        return ""
    return fields.text(item.obj, "spec", "releaseName") or fields.name(item.obj)


def _uid(obj: Object) -> str:
    return fields.text(obj, "metadata", "uid")
