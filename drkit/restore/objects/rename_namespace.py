"""Rename namespaces in objects and in the fields that refer to them.

In built-in and custom resources alike, references are recognized by field name (``namespace``, ``secretNamespace``,
``matchNames``, …) or by content (the namespace name label, service account user names). Free text, such as environment
variables and ConfigMap data, is never changed; ``find_mentions`` reports likely references in it.
"""

from __future__ import annotations

import base64
import re
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.manifests import restorable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.cluster.kube.api import Object
    from drkit.cluster.manifests.apply_order import TypedObject

    NamespaceMap = Mapping[str, str]

_NAMESPACE_FIELD: Final = re.compile(r"namespace\Z|.*(Namespace|-namespace)\Z")
_NAMESPACE_LIST_FIELD: Final = re.compile(r"(namespaces|matchNames|.*Namespaces)\Z")
_NAME_LABEL: Final = "kubernetes.io/metadata.name"
_ACCOUNT: Final = re.compile(r"(system:serviceaccounts?:)([^:]+)(:.*)?\Z")
_REFERENCES: Final = frozenset(
    {
        "cert-manager.io/inject-ca-from",
        "cert-manager.io/inject-ca-from-secret",
        "nginx.ingress.kubernetes.io/auth-secret",
        "nginx.ingress.kubernetes.io/auth-tls-secret",
        "nginx.ingress.kubernetes.io/proxy-ssl-secret",
    }
)
"""Annotations whose value is NAMESPACE/NAME."""
_RELEASE: Final = "meta.helm.sh/release-namespace"
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_FREE_TEXT_FIELDS: Final = {"ConfigMap": ("data", "binaryData"), "Secret": ("data", "stringData")}


def rename_in_objects(objects: Iterable[TypedObject], names: NamespaceMap) -> Iterator[TypedObject]:
    """Yield all objects with their namespaces renamed. A copy never gets the original's volume or status."""
    for kind, obj in objects:
        if kind.kind == "PersistentVolume" and fields.text(obj, "spec", "claimRef", "namespace") in names:
            continue
        renamed = rename_in_object(obj, names)
        if fields.namespace(obj) in names:
            renamed = restorable.unbind_claim(renamed)
            if not restorable.is_status_rebuilt(kind):
                renamed.pop("status", None)  # it may identify an external resource of the original
        yield kind, renamed


def rename_in_object(obj: Object, names: NamespaceMap) -> Object:
    """Return a copy of an object with its namespaces renamed.

    In built-in and custom resources alike, references are recognized by field name (``namespace``, ``matchNames``, …)
    or by content (the namespace name label, service account user names). Free text, such as environment variables and
    ConfigMap data, is never changed; ``find_mentions`` reports likely references in it.
    """
    text_fields = _FREE_TEXT_FIELDS.get(str(obj.get("kind")), ()) if obj.get("apiVersion") == "v1" else ()
    result = {key: value if key in text_fields else _rename_in_field(key, value, names) for key, value in obj.items()}
    metadata = result.get("metadata")
    if isinstance(metadata, dict):
        result["metadata"] = _rename_in_metadata(obj, metadata, names)
    return result


def _rename_in_metadata(obj: Object, metadata: dict[str, Any], names: NamespaceMap) -> dict[str, Any]:
    result = dict(metadata)
    if (obj.get("apiVersion"), obj.get("kind")) == ("v1", "Namespace"):
        result["name"] = _new_name(result.get("name"), names)
    annotations = obj["metadata"].get("annotations")
    if isinstance(annotations, dict):
        updated = {key: _rename_in_annotation(key, value, names) for key, value in annotations.items()}
        if result != obj["metadata"]:
            # kubectl would read the old namespace from this annotation.
            updated.pop(_LAST_APPLIED, None)
        result["annotations"] = updated
    return result


def _rename_in_annotation(key: str, value: Any, names: NamespaceMap) -> Any:
    if key == _RELEASE:
        return _new_name(value, names)
    if key in _REFERENCES and isinstance(value, str):
        namespace, slash, name = value.partition("/")
        return f"{_new_name(namespace, names)}{slash}{name}"
    return value


def _rename_in_field(key: str, value: Any, names: NamespaceMap) -> Any:
    if isinstance(value, dict):
        return _rename_in_mapping(value, names)
    if isinstance(value, list):
        are_names = _NAMESPACE_LIST_FIELD.match(key) is not None
        return [
            _new_name(item, names) if are_names and isinstance(item, str) else _rename_in_field("", item, names)
            for item in value
        ]
    if not isinstance(value, str):
        return value
    if key == _NAME_LABEL or _NAMESPACE_FIELD.match(key):
        return _new_name(value, names)
    account = _ACCOUNT.match(value)
    return f"{account[1]}{_new_name(account[2], names)}{account[3] or ''}" if account else value


def _rename_in_mapping(value: dict[str, Any], names: NamespaceMap) -> dict[str, Any]:
    selected = value.get("values")
    if value.get("key") == _NAME_LABEL and isinstance(selected, list):
        return {**value, "values": [_new_name(item, names) for item in selected]}
    return {key: _rename_in_field(key, item, names) for key, item in value.items()}


def _new_name(name: Any, names: NamespaceMap) -> Any:
    return names.get(name, name) if isinstance(name, str) else name


def find_mentions(obj: Object, names: NamespaceMap) -> tuple[str, ...]:
    """Return the paths, such as ``data.url``, where a renamed object still seems to use an old name."""
    patterns = [_mention_pattern(old) for old in names]
    if not patterns:
        return ()
    pattern = re.compile("|".join(patterns))
    is_secret = (obj.get("apiVersion"), obj.get("kind")) == ("v1", "Secret")
    return tuple(
        path
        for path, text in _walk_strings(obj, "")
        if pattern.search(_decode_base64(text) if is_secret and path.startswith("data.") else text)
    )


def _mention_pattern(old: str) -> str:
    """Match a service's DNS name, a Traefik provider reference, or the value NAMESPACE/NAME."""
    name = re.escape(old)
    return rf"[\w-]\.{name}(?:\.svc\b|(?![\w.-]))|\b{name}-[\w-]+@kubernetescrd|\A{name}/[\w.-]+\Z"


def _walk_strings(value: Any, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _walk_strings(item, f"{path}.{key}" if path else str(key))
    elif isinstance(value, list):
        for number, item in enumerate(value):
            name = item.get("name") if isinstance(item, dict) else None
            yield from _walk_strings(item, f"{path}[{f'name={name}' if isinstance(name, str) else number}]")
    elif isinstance(value, str):
        yield path, value


def _decode_base64(text: str) -> str:
    try:
        return base64.b64decode(text, validate=True).decode(errors="replace")
    except ValueError:
        return ""
