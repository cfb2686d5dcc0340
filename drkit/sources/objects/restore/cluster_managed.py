"""Recognize the objects that the target cluster manages by itself.

k3s deploys ``server/manifests`` and its packaged charts, and the API server creates the default RBAC objects. The
backup may have another version of these objects, and must not overwrite them.

k3s marks its objects with wrangler annotations (github.com/rancher/wrangler, pkg/apply), and its field managers are
named ``CONTROLLER@NODE`` (k3s, pkg/util/client.go: GetUserAgent). Helm uses ``meta.helm.sh`` annotations.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.restorable import is_packaged_chart
from drkit.cluster.workloads.helm_charts import NamespacedName, chart_release

_K3S_GROUPS: Final = frozenset({"k3s.cattle.io", "helm.cattle.io"})
_DEFINITIONS: Final = ("apiextensions.k8s.io", "customresourcedefinitions")
_RBAC_GROUP: Final = "rbac.authorization.k8s.io"

_SHARED_NAMES: Final = frozenset({"deploy", "helm-controller"})
"""Other programs have these names too. Flux, for example, writes the objects of a HelmRelease as helm-controller."""
_K3S_MANAGERS: Final = _SHARED_NAMES | {"k3s", "k3s-supervisor", "k3s-cloud-controller-manager"}
_BOOKKEEPING_MANAGERS: Final = frozenset({"kube-controller-manager", "kube-scheduler", "kubelet"})
"""Field managers that also update objects they did not create."""
_SYSTEM_MANAGERS: Final = (
    _K3S_MANAGERS | _BOOKKEEPING_MANAGERS | {"kube-apiserver", "clusterrole-aggregation-controller", "helm"}
)

_HELM_RELEASE_TYPE: Final = "helm.sh/release.v1"
"""The type of the Secrets in which Helm stores a release."""


@dataclass(frozen=True)
class K3sComponents:
    """The components that k3s has deployed in the target cluster."""

    addons: frozenset[NamespacedName] = frozenset()
    """One Addon for each file in ``server/manifests``."""
    releases: frozenset[NamespacedName] = frozenset()
    """Releases of packaged charts."""


def parse_k3s_components(addons: Iterable[Object], charts: Iterable[Object]) -> K3sComponents:
    """Collect the components from Addon and HelmChart objects."""
    return K3sComponents(
        addons=frozenset(fields.namespaced_name(addon) for addon in addons),
        releases=frozenset(chart_release(chart) for chart in charts if is_packaged_chart(chart)),
    )


def managed_reason(
    kind: Resource, desired: Object, live: Object | None, components: K3sComponents, *, edited: bool = False
) -> str:
    """Return the reason why the target cluster manages an object, or an empty string if it should be restored.

    Args:
        desired: the object from the backup.
        live: the object in the target cluster, or None if it is missing.
        edited: whether a client other than Kubernetes, k3s and Helm had written to the backed-up object.
    """
    annotations = fields.mapping(desired, "metadata", "annotations")
    if _wrangler_owner(annotations, "Addon") in components.addons:
        return "deployed by k3s from server/manifests"

    chart = _wrangler_owner(annotations, "HelmChart")
    if chart in components.releases or _belongs_to_release(desired, annotations, components):
        return "installed by k3s with a packaged chart"

    # Edited default roles and bindings are restored: the API server keeps the rules and subjects that a user adds.
    if live is None or (edited and _is_default_rbac(live)):
        return ""

    if _is_managed_by_k3s(kind, live):
        return "managed by k3s"
    if kind.group == _RBAC_GROUP and _is_default_rbac(live) and _is_auto_updated(annotations):
        return "managed by the API server"
    return ""


def client_entries(obj: Object) -> list[Object]:
    """Return the ``managedFields`` of a raw object that belong to clients other than Kubernetes, k3s and Helm.

    Entries for the status are left out.
    """
    return [
        entry
        for entry in _manager_entries(obj)
        if entry.get("subresource") != "status" and _manager_name(entry) not in _SYSTEM_MANAGERS
    ]


def _is_managed_by_k3s(kind: Resource, live: Object) -> bool:
    """Return whether the object is one of k3s's CRDs, or only k3s has written it."""
    if (kind.group, kind.plural) == _DEFINITIONS and fields.text(live, "spec", "group") in _K3S_GROUPS:
        return True

    writers = [entry for entry in _manager_entries(live) if not entry.get("subresource")]
    creators = [entry for entry in writers if _manager_name(entry) not in _BOOKKEEPING_MANAGERS]
    return bool(creators) and all(_is_k3s(entry, live) for entry in creators)


def _is_k3s(entry: Object, live: Object) -> bool:
    """Return whether a field manager is k3s. A shared name counts only with a node, or on an object that k3s marks."""
    name = _manager_name(entry)
    if name not in _SHARED_NAMES:
        return name in _K3S_MANAGERS

    has_node = name != entry.get("manager")
    annotations = fields.mapping(live, "metadata", "annotations")
    return has_node or any(_wrangler_owner(annotations, kind) for kind in ("Addon", "HelmChart"))


def is_release_record(obj: Object) -> bool:
    """Return whether the object is a Secret in which Helm stores a revision of a release."""
    return obj.get("type") == _HELM_RELEASE_TYPE


def helm_release(obj: Object) -> str:
    """Return the name of the Helm release that an object belongs to or stores, or an empty string."""
    if is_release_record(obj):
        return fields.labels(obj).get("name", "")
    return fields.text(obj, "metadata", "annotations", "meta.helm.sh/release-name")


def _manager_entries(obj: Object) -> list[Object]:
    return [entry for entry in fields.items(obj, "metadata", "managedFields") if isinstance(entry, dict)]


def _manager_name(entry: Object) -> str:
    controller, _, _node = str(entry.get("manager")).partition("@")
    return controller


def _is_default_rbac(live: Object) -> bool:
    return fields.labels(live).get("kubernetes.io/bootstrapping") == "rbac-defaults"


def _is_auto_updated(annotations: Mapping[str, Any]) -> bool:
    return annotations.get("rbac.authorization.kubernetes.io/autoupdate") != "false"


def _wrangler_owner(annotations: Mapping[str, Any], kind: str) -> NamespacedName | None:
    """Return the object for which k3s has deployed this one, or None unless that owner is of the given kind."""
    owner_type = annotations.get("objectset.rio.cattle.io/owner-gvk")  # such as "k3s.cattle.io/v1, Kind=Addon"
    if not isinstance(owner_type, str) or not owner_type.endswith(f"Kind={kind}"):
        return None

    return _annotated_name(annotations, "objectset.rio.cattle.io/owner")


def _belongs_to_release(desired: Object, annotations: Mapping[str, Any], components: K3sComponents) -> bool:
    if _annotated_name(annotations, "meta.helm.sh/release") in components.releases:
        return True

    # The Secret that stores a release names it in a label.
    release = (fields.namespace(desired), fields.labels(desired).get("name", ""))
    return is_release_record(desired) and release in components.releases


def _annotated_name(annotations: Mapping[str, Any], prefix: str) -> NamespacedName:
    namespace = str(annotations.get(f"{prefix}-namespace") or "")
    name = str(annotations.get(f"{prefix}-name") or "")
    return namespace, name
