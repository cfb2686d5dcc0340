"""The old nodes' interface names and addresses in the configuration of Canal, flannel, Calico and Cilium.

Examples are ``canal_iface``, flannel's ``--iface``, ``IP_AUTODETECTION_METHOD`` and ``k8sServiceHost``. They may be in
an object, in the values of a chart, or in a file in ``server/manifests`` that k3s applies again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served

_NAME = re.compile(r"canal|flannel|calico|cilium|^kubernetes-services-endpoint$")
_NAMESPACES = ("kube-system", "kube-flannel", "calico-system", "tigera-operator", "cilium")
_LIST_PATHS = {
    "ConfigMap": "/api/v1/namespaces/{}/configmaps",
    "DaemonSet": "/apis/apps/v1/namespaces/{}/daemonsets",
    "Deployment": "/apis/apps/v1/namespaces/{}/deployments",
    "HelmChart": "/apis/helm.cattle.io/v1/namespaces/{}/helmcharts",
    "HelmChartConfig": "/apis/helm.cattle.io/v1/namespaces/{}/helmchartconfigs",
}
_INSTALLATIONS = "/apis/operator.tigera.io/v1/installations"
_REWRITTEN_BY = "drkit.dev/network-restore"
"""A new address may be the old one of another node, so no object may be rewritten twice."""
_DOCUMENT_START = re.compile(r"(?m)^(?=---)")
_KIND_LINE = re.compile(r"""(?m)^kind:[ \t]*["']?(\w+)""")
_NAME_LINE = re.compile(r"""(?m)^metadata:.*(?:\n[ \t#].*)*?\bname:[ \t]*["']?([\w.-]+)""")

Replace = Callable[[str], str]


def interface_replacer(names: Mapping[str, str]) -> Replace:
    """Return a function that replaces complete interface names in a text."""
    if not names:
        return lambda text: text
    pattern = re.compile(rf"(?<![\w./-])({'|'.join(map(re.escape, names))})(?![\w./-])")
    return lambda text: pattern.sub(lambda match: names[match[0]], text)


def is_cni_object(obj: Object) -> bool:
    """Return whether an object configures a network plugin."""
    kind = fields.text(obj, "kind")
    if fields.api_group(obj) == "operator.tigera.io":
        return kind == "Installation"
    return kind in _LIST_PATHS and fields.namespace(obj) in _NAMESPACES and bool(_NAME.search(fields.name(obj)))


def cni_patch(obj: Object, replace: Replace, restore_id: str) -> Object:
    """Return the keys of a network plugin's object that have to change; empty if none."""
    if fields.text(obj, "metadata", "annotations", _REWRITTEN_BY) == restore_id:
        return {}
    content = {key: obj[key] for key in ("data", "spec") if key in obj}
    changed = _replace_strings(content, replace)
    return {} if changed == content else {**changed, "metadata": {"annotations": {_REWRITTEN_BY: restore_id}}}


def with_cni_patch(obj: Object, replace: Replace, restore_id: str) -> Object:
    """Return a network plugin's object for the new nodes."""
    patch = cni_patch(obj, replace, restore_id)
    if not patch:
        return obj
    annotations = fields.mapping(obj, "metadata", "annotations") | patch["metadata"]["annotations"]
    return {**obj, **patch, "metadata": {**obj["metadata"], "annotations": annotations}}


def _replace_strings(value: Any, replace: Replace) -> Any:
    if isinstance(value, dict):
        return {key: _replace_strings(item, replace) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace_strings(item, replace) for item in value]
    return replace(value) if isinstance(value, str) else value


def list_cni_objects(api: KubeApi) -> Iterator[tuple[str, Object]]:
    """Yield the path and the content of each object that configures a network plugin."""
    namespaces = {fields.name(namespace) for namespace in list_if_served(api, "/api/v1/namespaces")}
    for path in (path.format(name) for name in _NAMESPACES if name in namespaces for path in _LIST_PATHS.values()):
        objects = (obj for obj in list_if_served(api, path) if _NAME.search(fields.name(obj)))
        yield from ((f"{path}/{fields.name(obj)}", obj) for obj in objects)
    yield from ((f"{_INSTALLATIONS}/{fields.name(obj)}", obj) for obj in list_if_served(api, _INSTALLATIONS))


def rewrite_manifest_file(text: str, replace: Replace) -> str:
    """Rewrite the documents of a network plugin in a YAML file, and keep its comments and layout."""

    def rewrite(document: str) -> str:
        kind = _KIND_LINE.search(document)
        name = _NAME_LINE.search(document)
        is_named = kind and name and kind[1] in _LIST_PATHS and _NAME.search(name[1])
        return replace(document) if is_named or "operator.tigera.io/" in document else document

    return "".join(map(rewrite, _DOCUMENT_START.split(text)))
