"""The old nodes' interface names and addresses in the configuration of Canal, flannel, Calico and Cilium.

When a restore rebuilds the cluster on new machines, it replaces these values with those of the new nodes.

They are in settings such as ``canal_iface``, ``--iface``, ``IP_AUTODETECTION_METHOD`` and ``k8sServiceHost``: in
an object, in the values of a chart, or in a file in ``server/manifests`` that k3s applies again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served

_PLUGIN_NAME = re.compile(r"canal|flannel|calico|cilium|^kubernetes-services-endpoint$")
_NAMESPACES = ("kube-system", "kube-flannel", "calico-system", "tigera-operator", "cilium")
_LIST_PATHS = {
    "ConfigMap": "/api/v1/namespaces/{}/configmaps",
    "DaemonSet": "/apis/apps/v1/namespaces/{}/daemonsets",
    "Deployment": "/apis/apps/v1/namespaces/{}/deployments",
    "HelmChart": "/apis/helm.cattle.io/v1/namespaces/{}/helmcharts",
    "HelmChartConfig": "/apis/helm.cattle.io/v1/namespaces/{}/helmchartconfigs",
}
_INSTALLATIONS = "/apis/operator.tigera.io/v1/installations"
"""The resources that configure Calico's operator, Tigera."""
_REWRITTEN_BY = "drkit.dev/network-restore"
"""The annotation with the id of the restore that has rewritten an object.

A node's new address may be the old one of another node, so no object may be rewritten twice.
"""
_DOCUMENT_START = re.compile(r"(?m)^(?=---)")
_KIND_LINE = re.compile(r"""(?m)^kind:[ \t]*["']?(?P<kind>\w+)""")
_NAME_LINE = re.compile(r"""(?m)^metadata:.*(?:\n[ \t#].*)*?\bname:[ \t]*["']?(?P<name>[\w.-]+)""")
"""The first ``name:`` in the block below ``metadata:``."""

Replace = Callable[[str], str]
"""Returns a text with the new nodes' interface names or addresses in place of the old ones."""


def interface_replacer(names: Mapping[str, str]) -> Replace:
    """Return a function that replaces complete interface names: ``{"eth1": "enp7s0"}`` leaves ``eth10`` alone."""
    if not names:
        return lambda text: text

    any_old_name = "|".join(map(re.escape, names))
    pattern = re.compile(rf"(?<![\w./-])({any_old_name})(?![\w./-])")

    return lambda text: pattern.sub(lambda match: names[match.group()], text)


def is_cni_object(obj: Object) -> bool:
    """Return whether an object configures a network plugin."""
    kind = fields.text(obj, "kind")
    if fields.api_group(obj) == "operator.tigera.io":
        return kind == "Installation"

    return kind in _LIST_PATHS and fields.namespace(obj) in _NAMESPACES and bool(_PLUGIN_NAME.search(fields.name(obj)))


def cni_patch(obj: Object, replace: Replace, restore_id: str) -> Object:
    """Return the merge patch for a network plugin's object. Empty if nothing changes, or this restore has done it."""
    if fields.text(obj, "metadata", "annotations", _REWRITTEN_BY) == restore_id:
        return {}

    content = {key: obj[key] for key in ("data", "spec") if key in obj}
    changed = _replace_strings(content, replace)
    if changed == content:
        return {}

    return {**changed, "metadata": {"annotations": {_REWRITTEN_BY: restore_id}}}


def with_cni_patch(obj: Object, replace: Replace, restore_id: str) -> Object:
    """Return a backed-up object with ``cni_patch`` merged in, before it is applied. ``obj`` is not changed."""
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
    existing_namespaces = {fields.name(namespace) for namespace in list_if_served(api, "/api/v1/namespaces")}

    for namespace in _NAMESPACES:
        if namespace not in existing_namespaces:
            continue

        for template in _LIST_PATHS.values():
            path = template.format(namespace)
            for obj in list_if_served(api, path):
                if _PLUGIN_NAME.search(fields.name(obj)):
                    yield f"{path}/{fields.name(obj)}", obj

    for installation in list_if_served(api, _INSTALLATIONS):
        yield f"{_INSTALLATIONS}/{fields.name(installation)}", installation


def rewrite_manifest_file(text: str, replace: Replace) -> str:
    """Rewrite the documents of a network plugin in a YAML file, and keep its comments and layout."""
    documents = _DOCUMENT_START.split(text)
    return "".join(replace(document) if _is_cni_document(document) else document for document in documents)


def _is_cni_document(document: str) -> bool:
    if "operator.tigera.io/" in document:
        return True

    kind_line = _KIND_LINE.search(document)
    name_line = _NAME_LINE.search(document)
    if kind_line is None or name_line is None:
        return False

    return kind_line["kind"] in _LIST_PATHS and bool(_PLUGIN_NAME.search(name_line["name"]))
