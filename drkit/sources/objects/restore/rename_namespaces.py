"""Move objects to other namespaces, for ``--namespace OLD=NEW``.

In built-in and custom resources alike, references are recognized by field name (``namespace``, ``matchNames``, …) or by
content (the namespace name label, service account user names). Free text, such as environment variables and ConfigMap
data, is never changed. ``find_mentions`` reports likely references in it.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import TypedObject
from drkit.sources.objects.restore.isolation import is_volume_snapshot

NamespaceMap = Mapping[str, str]
"""The new name of each renamed namespace, by its old name."""

_NAMESPACE_FIELD: Final = re.compile(r"namespace\Z|.*(Namespace|-namespace)\Z")
"""The keys whose value is a namespace, such as ``targetNamespace``."""
_NAMESPACE_LIST_FIELD: Final = re.compile(r"(namespaces|matchNames|.*Namespaces)\Z")
_NAME_LABEL: Final = "kubernetes.io/metadata.name"
"""The label in which each Namespace has its own name, so that a label selector can choose it."""
_SERVICE_ACCOUNT_USER: Final = re.compile(r"(?P<prefix>system:serviceaccounts?:)(?P<namespace>[^:]+)(?P<rest>:.*)?\Z")
"""A user such as ``system:serviceaccount:shop:web``, or a group such as ``system:serviceaccounts:shop``."""

_REFERENCE_ANNOTATIONS: Final = frozenset(
    {
        "cert-manager.io/inject-ca-from",
        "cert-manager.io/inject-ca-from-secret",
        "nginx.ingress.kubernetes.io/auth-secret",
        "nginx.ingress.kubernetes.io/auth-tls-secret",
        "nginx.ingress.kubernetes.io/proxy-ssl-secret",
    }
)
"""Annotations whose value is NAMESPACE/NAME."""
_HELM_RELEASE_NAMESPACE: Final = "meta.helm.sh/release-namespace"
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_FREE_TEXT_FIELDS: Final = {"ConfigMap": ("data", "binaryData"), "Secret": ("data", "stringData")}


def rename_in_objects(objects: Iterable[TypedObject], names: NamespaceMap) -> Iterator[TypedObject]:
    """Yield all objects with their namespaces renamed.

    The originals may still be in use. So their volumes and volume snapshots are left out, a moved claim gets a new
    volume, and a status is dropped unless a controller is known to rebuild it.
    """
    for kind, obj in objects:
        if kind.kind == "PersistentVolume" and fields.text(obj, "spec", "claimRef", "namespace") in names:
            continue

        # A VolumeSnapshotContent is cluster-scoped, and refers to its VolumeSnapshot.
        snapshot_namespace = fields.namespace(obj) or fields.text(obj, "spec", "volumeSnapshotRef", "namespace")
        if snapshot_namespace in names and is_volume_snapshot(obj):
            continue

        renamed = rename_in_object(obj, names)
        if fields.namespace(obj) in names:
            renamed = restorable.unbind_claim(renamed)
            if not restorable.is_status_rebuilt(kind):
                renamed.pop("status", None)  # it may identify an external resource of the original

        yield kind, renamed


def rename_in_object(obj: Object, names: NamespaceMap) -> Object:
    """Return the object with its namespace, and its references to namespaces, renamed. The argument is not modified."""
    text_fields: tuple[str, ...] = ()
    if obj.get("apiVersion") == "v1":
        text_fields = _FREE_TEXT_FIELDS.get(str(obj.get("kind")), ())

    renamed = dict(obj)
    for key, value in obj.items():
        if key not in text_fields:
            renamed[key] = _rename_in_field(key, value, names)

    metadata = renamed.get("metadata")
    if isinstance(metadata, dict):
        renamed["metadata"] = _rename_in_metadata(obj, metadata, names)

    return renamed


def _rename_in_metadata(original: Object, metadata: dict[str, Any], names: NamespaceMap) -> dict[str, Any]:
    """Finish ``metadata``, to which the general rules of ``_rename_in_field`` have been applied."""
    renamed = dict(metadata)
    if (original.get("apiVersion"), original.get("kind")) == ("v1", "Namespace"):
        renamed["name"] = _new_name(renamed.get("name"), names)

    # The general rules do not hold for annotations, so these start again from the original.
    annotations = original["metadata"].get("annotations")
    if isinstance(annotations, dict):
        updated = {key: _rename_in_annotation(key, value, names) for key, value in annotations.items()}
        if renamed != original["metadata"]:
            # kubectl would read the old namespace from this annotation.
            updated.pop(_LAST_APPLIED, None)
        renamed["annotations"] = updated

    return renamed


def _rename_in_annotation(key: str, value: Any, names: NamespaceMap) -> Any:
    if key == _HELM_RELEASE_NAMESPACE:
        return _new_name(value, names)

    if key in _REFERENCE_ANNOTATIONS and isinstance(value, str):
        namespace, slash, name = value.partition("/")
        return f"{_new_name(namespace, names)}{slash}{name}"

    return value


def _rename_in_field(key: str, value: Any, names: NamespaceMap) -> Any:
    """Rename at any depth of a value. ``key`` is the name of its field, and empty for an item of a list."""
    if isinstance(value, dict):
        return _rename_in_mapping(value, names)
    if isinstance(value, list):
        return _rename_in_list(key, value, names)
    if isinstance(value, str):
        return _rename_in_string(key, value, names)
    return value


def _rename_in_mapping(mapping: dict[str, Any], names: NamespaceMap) -> dict[str, Any]:
    # An expression of a label selector, such as {key: kubernetes.io/metadata.name, operator: In, values: [shop]}.
    selected = mapping.get("values")
    if mapping.get("key") == _NAME_LABEL and isinstance(selected, list):
        return {**mapping, "values": [_new_name(name, names) for name in selected]}

    return {key: _rename_in_field(key, value, names) for key, value in mapping.items()}


def _rename_in_list(key: str, items: list[Any], names: NamespaceMap) -> list[Any]:
    lists_namespaces = _NAMESPACE_LIST_FIELD.match(key) is not None

    renamed = []
    for item in items:
        if lists_namespaces and isinstance(item, str):
            renamed.append(_new_name(item, names))
        else:
            renamed.append(_rename_in_field("", item, names))

    return renamed


def _rename_in_string(key: str, text: str, names: NamespaceMap) -> str:
    if key == _NAME_LABEL or _NAMESPACE_FIELD.match(key):
        return names.get(text, text)

    if account := _SERVICE_ACCOUNT_USER.match(text):
        namespace = _new_name(account["namespace"], names)
        return f"{account['prefix']}{namespace}{account['rest'] or ''}"

    return text


def _new_name(name: Any, names: NamespaceMap) -> Any:
    return names.get(name, name) if isinstance(name, str) else name


def find_mentions(obj: Object, names: NamespaceMap) -> tuple[str, ...]:
    """Return the paths, such as ``data.url``, where a renamed object still seems to use an old name."""
    if not names:
        return ()

    pattern = re.compile("|".join(_mention_pattern(old_name) for old_name in names))
    is_secret = (obj.get("apiVersion"), obj.get("kind")) == ("v1", "Secret")

    paths = []
    for path, value in _walk_strings(obj, ""):
        is_encoded = is_secret and path.startswith("data.")
        text = _decode_base64(value) if is_encoded else value
        if pattern.search(text):
            paths.append(path)

    return tuple(paths)


def _mention_pattern(namespace: str) -> str:
    """Match, for ``shop``: ``web.shop``, ``web.shop.svc``, ``shop-auth@kubernetescrd``, or the value ``shop/web``."""
    name = re.escape(namespace)

    service_dns_name = rf"[\w-]\.{name}(?:\.svc\b|(?![\w.-]))"
    traefik_reference = rf"\b{name}-[\w-]+@kubernetescrd"
    qualified_name = rf"\A{name}/[\w.-]+\Z"
    return f"{service_dns_name}|{traefik_reference}|{qualified_name}"


def _walk_strings(value: Any, path: str) -> Iterator[tuple[str, str]]:
    """Yield the path and text of each string. A path looks like ``spec.containers[name=web].args[0]``."""
    if isinstance(value, dict):
        for key, item in value.items():
            item_path = f"{path}.{key}" if path else str(key)
            yield from _walk_strings(item, item_path)

    elif isinstance(value, list):
        for index, item in enumerate(value):
            name = fields.at(item, "name")
            subscript = f"name={name}" if isinstance(name, str) else str(index)
            yield from _walk_strings(item, f"{path}[{subscript}]")

    elif isinstance(value, str):
        yield path, value


def _decode_base64(text: str) -> str:
    try:
        return base64.b64decode(text, validate=True).decode(errors="replace")
    except ValueError:
        return ""
