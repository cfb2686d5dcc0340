"""Identify the objects that the target cluster manages itself, which a restore must not overwrite.

Unlike the rules in ``drkit.manifests.skip``, these depend on the target: k3s deploys ``server/manifests`` and its
packaged charts, and the API server creates the default RBAC objects. The backup may have another version of them.

k3s marks its objects with wrangler annotations (github.com/rancher/wrangler, pkg/apply), and its field managers are
named ``CONTROLLER@NODE`` (k3s, pkg/util/client.go: GetUserAgent). Helm marks the objects of a release with
``meta.helm.sh`` annotations.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from drkit.manifests.skip import is_packaged_chart

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.cluster.kube import Object, Resource

ADDONS: Final = ("k3s.cattle.io", "addons")
CHARTS: Final = ("helm.cattle.io", "helmcharts")
_OWN_GROUPS: Final = frozenset({"k3s.cattle.io", "helm.cattle.io"})
_DEFINITIONS: Final = ("apiextensions.k8s.io", "customresourcedefinitions")
_RIGHTS: Final = "rbac.authorization.k8s.io"
_K3S: Final = frozenset({"k3s", "k3s-supervisor", "k3s-cloud-controller-manager", "deploy", "helm-controller"})
_COUNTERS: Final = frozenset({"kube-controller-manager", "kube-scheduler", "kubelet"})
"""Field managers that also update objects they did not create."""
_RELEASE: Final = "helm.sh/release.v1"

Named = tuple[str, str]


@dataclass(frozen=True)
class Own:
    """The components that k3s has deployed in the target cluster."""

    addons: frozenset[Named] = field(default_factory=frozenset)
    """One Addon for each file in ``server/manifests``."""
    releases: frozenset[Named] = field(default_factory=frozenset)
    """Releases of packaged charts."""


def own(addons: Iterable[Object], charts: Iterable[Object]) -> Own:
    """Collect the components from Addon and HelmChart objects."""
    names = (_named(obj) for obj in addons)
    return Own(frozenset(names), frozenset(_release(obj) for obj in charts if is_packaged_chart(obj)))


def reason(kind: Resource, wish: Object, live: Object | None, there: Own) -> str:
    """Return why an object counts as cluster-managed, or an empty string if it should be restored."""
    annotations = _mapping(wish, "metadata", "annotations")
    if _owner(annotations, "Addon") in there.addons:
        return "deployed by k3s from server/manifests"
    if _owner(annotations, "HelmChart") in there.releases or _is_of_release(wish, annotations, there):
        return "installed by k3s with a packaged chart"
    if live is None:
        return ""
    if _is_k3s_own(kind, live):
        return "managed by k3s"
    if kind.group == _RIGHTS and _is_default(live) and _updates(annotations):
        return "managed by the API server"
    return ""


def _is_k3s_own(kind: Resource, live: Object) -> bool:
    group = _mapping(live, "spec").get("group")
    if (kind.group, kind.plural) == _DEFINITIONS and isinstance(group, str) and group in _OWN_GROUPS:
        return True
    managers = {
        str(entry.get("manager")).partition("@")[0]
        for entry in _list(_mapping(live, "metadata").get("managedFields"))
        if isinstance(entry, dict) and not entry.get("subresource")
    }
    creators = managers - _COUNTERS
    return bool(creators) and creators <= _K3S


def _is_default(live: Object) -> bool:
    return _mapping(live, "metadata", "labels").get("kubernetes.io/bootstrapping") == "rbac-defaults"


def _updates(annotations: Mapping[str, Any]) -> bool:
    return annotations.get("rbac.authorization.kubernetes.io/autoupdate") != "false"


def _owner(annotations: Mapping[str, Any], kind: str) -> Named | None:
    gvk = annotations.get("objectset.rio.cattle.io/owner-gvk")
    if not isinstance(gvk, str) or not gvk.endswith(f"Kind={kind}"):
        return None
    values = (annotations.get(f"objectset.rio.cattle.io/owner-{part}") for part in ("namespace", "name"))
    namespace, name = (str(value or "") for value in values)
    return namespace, name


def _is_of_release(wish: Object, annotations: Mapping[str, Any], there: Own) -> bool:
    annotated = tuple(str(annotations.get(f"meta.helm.sh/release-{part}") or "") for part in ("namespace", "name"))
    if annotated in there.releases:
        return True
    # The Secret that stores the release.
    metadata = _mapping(wish, "metadata")
    release = str(metadata.get("namespace")), str(_mapping(metadata, "labels").get("name"))
    return wish.get("type") == _RELEASE and release in there.releases


def _release(chart: Object) -> Named:
    namespace, name = _named(chart)
    target = _mapping(chart, "spec").get("targetNamespace")
    return (target if isinstance(target, str) and target else namespace), name


def _named(obj: Object) -> Named:
    metadata = _mapping(obj, "metadata")
    return str(metadata.get("namespace") or ""), str(metadata.get("name") or "")


def _mapping(obj: Mapping[str, Any], *keys: str) -> Mapping[str, Any]:
    value: Any = obj
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, dict) else {}


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []
