"""Identify the objects that the target cluster manages itself, which a restore must not overwrite.

Unlike the rules in ``drkit.cluster.manifests.restorable``, these depend on the target: k3s deploys its manifests and
packaged charts, and the API server creates the default RBAC objects. The backup may have another version of them.

k3s marks its objects with wrangler annotations (github.com/rancher/wrangler, pkg/apply), and its field managers are
named ``CONTROLLER@NODE`` (k3s, pkg/util/client.go: GetUserAgent). Helm marks the objects of a release with
``meta.helm.sh`` annotations.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.manifests.restorable import is_packaged_chart

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.cluster.kube.api import Object, Resource


ADDONS: Final = ("k3s.cattle.io", "addons")
CHARTS: Final = ("helm.cattle.io", "helmcharts")
_K3S_GROUPS: Final = frozenset({"k3s.cattle.io", "helm.cattle.io"})
_DEFINITIONS: Final = ("apiextensions.k8s.io", "customresourcedefinitions")
_RBAC_GROUP: Final = "rbac.authorization.k8s.io"
_K3S_MANAGERS: Final = frozenset({"k3s", "k3s-supervisor", "k3s-cloud-controller-manager", "deploy", "helm-controller"})
_BOOKKEEPING_MANAGERS: Final = frozenset({"kube-controller-manager", "kube-scheduler", "kubelet"})
"""Field managers that also update objects they did not create."""
_SYSTEM_MANAGERS: Final = (
    _K3S_MANAGERS | _BOOKKEEPING_MANAGERS | {"kube-apiserver", "clusterrole-aggregation-controller", "helm"}
)
_HELM_RELEASE_TYPE: Final = "helm.sh/release.v1"

NamespacedName = tuple[str, str]


@dataclass(frozen=True)
class K3sComponents:
    """The components that k3s has deployed in the target cluster."""

    addons: frozenset[NamespacedName] = frozenset()
    """One Addon for each file in ``server/manifests``."""
    releases: frozenset[NamespacedName] = frozenset()
    """Releases of packaged charts."""


def parse_k3s_components(addons: Iterable[Object], charts: Iterable[Object]) -> K3sComponents:
    """Collect the components from Addon and HelmChart objects."""
    names = ((fields.namespace(obj), fields.name(obj)) for obj in addons)
    return K3sComponents(frozenset(names), frozenset(_release_name(obj) for obj in charts if is_packaged_chart(obj)))


def was_edited(obj: Object) -> bool:
    """Return whether a client other than Kubernetes and k3s has set fields of a raw object."""
    return any(
        str(entry.get("manager")).partition("@")[0] not in _SYSTEM_MANAGERS
        for entry in fields.items(obj, "metadata", "managedFields")
        if isinstance(entry, dict) and entry.get("subresource") != "status"
    )


def managed_reason(
    kind: Resource, desired: Object, live: Object | None, components: K3sComponents, *, edited: bool = False
) -> str:
    """Return the reason why the target cluster manages an object, or an empty string if it should be restored.

    k3s deploys ``server/manifests`` and its packaged charts, and the API server creates the default RBAC objects. The
    backup may have another version of these objects, and must not overwrite them.

    k3s marks its objects with wrangler annotations (github.com/rancher/wrangler, pkg/apply), and its field managers are
    named ``CONTROLLER@NODE`` (k3s, pkg/util/client.go: GetUserAgent). Helm uses ``meta.helm.sh`` annotations.
    """
    annotations = fields.mapping(desired, "metadata", "annotations")
    if _wrangler_owner(annotations, "Addon") in components.addons:
        return "deployed by k3s from server/manifests"
    chart = _wrangler_owner(annotations, "HelmChart")
    if chart in components.releases or _belongs_to_release(desired, annotations, components):
        return "installed by k3s with a packaged chart"
    # The API server keeps the rules and subjects that a user adds to its default roles and bindings.
    if live is None or (edited and _is_default_rbac(live)):
        return ""
    if _is_managed_by_k3s(kind, live):
        return "managed by k3s"
    if kind.group == _RBAC_GROUP and _is_default_rbac(live) and _is_auto_updated(annotations):
        return "managed by the API server"
    return ""


def _is_managed_by_k3s(kind: Resource, live: Object) -> bool:
    if (kind.group, kind.plural) == _DEFINITIONS and fields.text(live, "spec", "group") in _K3S_GROUPS:
        return True
    managers = {
        str(entry.get("manager")).partition("@")[0]
        for entry in fields.items(live, "metadata", "managedFields")
        if isinstance(entry, dict) and not entry.get("subresource")
    }
    creators = managers - _BOOKKEEPING_MANAGERS
    return bool(creators) and creators <= _K3S_MANAGERS


def _is_default_rbac(live: Object) -> bool:
    return fields.labels(live).get("kubernetes.io/bootstrapping") == "rbac-defaults"


def _is_auto_updated(annotations: Mapping[str, Any]) -> bool:
    return annotations.get("rbac.authorization.kubernetes.io/autoupdate") != "false"


def _wrangler_owner(annotations: Mapping[str, Any], kind: str) -> NamespacedName | None:
    gvk = annotations.get("objectset.rio.cattle.io/owner-gvk")
    if not isinstance(gvk, str) or not gvk.endswith(f"Kind={kind}"):
        return None
    values = (annotations.get(f"objectset.rio.cattle.io/owner-{part}") for part in ("namespace", "name"))
    namespace, name = (str(value or "") for value in values)
    return namespace, name


def _belongs_to_release(desired: Object, annotations: Mapping[str, Any], components: K3sComponents) -> bool:
    annotated = tuple(str(annotations.get(f"meta.helm.sh/release-{part}") or "") for part in ("namespace", "name"))
    if annotated in components.releases:
        return True
    # The Secret that stores the release.
    release = fields.namespace(desired), fields.labels(desired).get("name", "")
    return desired.get("type") == _HELM_RELEASE_TYPE and release in components.releases


def _release_name(chart: Object) -> NamespacedName:
    return fields.text(chart, "spec", "targetNamespace") or fields.namespace(chart), fields.name(chart)
