"""Type-safe accessors for the fields of Kubernetes objects.

Objects from a vault may have any shape, so a value of the wrong type counts as absent.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

from drkit.cluster.kube.api import Object

_VERSION = re.compile(r"v?(?P<major>\d+)\.(?P<minor>\d+)(?:\.(?P<patch>\d+))?")


def at(obj: Any, *path: str) -> Any:
    """Return the value at a path of keys, as in ``at(pod, "status", "phase")``, or ``None``."""
    for key in path:
        obj = obj.get(key) if isinstance(obj, dict) else None
    return obj


def text(obj: Any, *path: str) -> str:
    """Return the string at a path, or an empty string."""
    value = at(obj, *path)
    return value if isinstance(value, str) else ""


def mapping(obj: Any, *path: str) -> dict[str, Any]:
    """Return the mapping at a path, or an empty mapping."""
    value = at(obj, *path)
    return value if isinstance(value, dict) else {}


def items(obj: Any, *path: str) -> list[Any]:
    """Return the list at a path, or an empty list."""
    value = at(obj, *path)
    return value if isinstance(value, list) else []


def number(obj: Any, *path: str) -> float | None:
    """Return the finite number at a path, or ``None``."""
    value = at(obj, *path)
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        return None
    return float(value)


def integer(obj: Any, *path: str) -> int:
    """Return the integer at a path, or 0."""
    value = at(obj, *path)
    return value if isinstance(value, int) and not isinstance(value, bool) else 0


def strings(obj: Any, *path: str) -> dict[str, str]:
    """Return the string-valued entries of the mapping at a path."""
    return {key: value for key, value in mapping(obj, *path).items() if isinstance(value, str)}


def all_texts(value: object) -> Iterator[str]:
    """Yield the strings in a part of an object, at any depth."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from all_texts(list(value.values()))
    elif isinstance(value, list):
        for element in value:
            yield from all_texts(element)


def condition(obj: Any, kind: str) -> dict[str, Any]:
    """Return the status condition of a type such as ``Ready``, or an empty mapping."""
    conditions = items(obj, "status", "conditions")
    return next((entry for entry in conditions if text(entry, "type") == kind), {})


def has_condition(obj: Any, kind: str) -> bool:
    """Return whether a status condition is ``True``."""
    return condition(obj, kind).get("status") == "True"


def api_group(obj: Any) -> str:
    """Return the API group of an object or of a reference to one. The core group is empty."""
    group, _, _ = text(obj, "apiVersion").rpartition("/")
    return group


def name(obj: Object) -> str:
    """Return ``metadata.name``."""
    return text(obj, "metadata", "name")


def namespace(obj: Object) -> str:
    """Return ``metadata.namespace``, which is empty for cluster-scoped objects."""
    return text(obj, "metadata", "namespace")


def namespaced_name(obj: Object) -> tuple[str, str]:
    """Return the namespace and the name."""
    return namespace(obj), name(obj)


def qualified_name(obj: Object) -> str:
    """Return ``namespace/name``, or the name of a cluster-scoped object."""
    return f"{namespace(obj)}/{name(obj)}".removeprefix("/")


def creation_time(obj: Object) -> datetime:
    """Return when the API server has created an object, in UTC and in whole seconds."""
    return datetime.fromisoformat(obj["metadata"]["creationTimestamp"])


def labels(obj: Object) -> dict[str, str]:
    """Return ``metadata.labels``."""
    return strings(obj, "metadata", "labels")


def selector_matches(selector: Mapping[str, Any], object_labels: Mapping[str, str]) -> bool:
    """Return whether a LabelSelector matches the labels.

    An empty selector matches everything. An unknown operator matches nothing.
    """
    required_labels = mapping(selector, "matchLabels")
    if any(object_labels.get(key) != value for key, value in required_labels.items()):
        return False

    expressions = items(selector, "matchExpressions")
    return all(_expression_matches(expression, object_labels) for expression in expressions)


def _expression_matches(expression: Any, object_labels: Mapping[str, str]) -> bool:
    key = text(expression, "key")
    values = items(expression, "values")

    match text(expression, "operator"):
        case "In":
            return object_labels.get(key) in values
        case "NotIn":
            return object_labels.get(key) not in values
        case "Exists":
            return key in object_labels
        case "DoesNotExist":
            return key not in object_labels
        case _:
            return False


def parse_version(value: str) -> tuple[int, int, int] | None:
    """Return major, minor and patch of a version such as ``v1.34.4+k3s1``, or ``None`` if it is invalid."""
    match = _VERSION.match(value)
    if match is None:
        return None
    return int(match["major"]), int(match["minor"]), int(match["patch"] or 0)


def flag_values(argv: Iterable[str], flag: str) -> Iterator[str]:
    """Yield every value of a flag, given as ``--flag value`` or ``--flag=value``. Pass ``flag`` without the dashes."""
    words = iter(argv)
    for word in words:
        key, has_value, value = word.partition("=")
        if key == f"--{flag}":
            yield value if has_value else next(words, "")
