"""Type-safe accessors for the fields of Kubernetes objects.

Objects from a vault may have any shape, so a value of the wrong type counts as absent.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.cluster.kube import Object

_VERSION = re.compile(r"v?(\d+)\.(\d+)(?:\.(\d+))?")


def at(thing: Any, *path: str) -> Any:
    """Return the value at a path of keys, or ``None``."""
    for key in path:
        thing = thing.get(key) if isinstance(thing, dict) else None
    return thing


def text(thing: Any, *path: str) -> str:
    """Return the string at a path, or an empty string."""
    value = at(thing, *path)
    return value if isinstance(value, str) else ""


def mapping(thing: Any, *path: str) -> dict[str, Any]:
    """Return the mapping at a path, or an empty mapping."""
    value = at(thing, *path)
    return value if isinstance(value, dict) else {}


def items(thing: Any, *path: str) -> list[Any]:
    """Return the list at a path, or an empty list."""
    value = at(thing, *path)
    return value if isinstance(value, list) else []


def number(thing: Any, *path: str) -> float | None:
    """Return the finite number at a path, or ``None``."""
    value = at(thing, *path)
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        return None
    return float(value)


def whole(thing: Any, *path: str) -> int:
    """Return the integer at a path, or 0."""
    value = at(thing, *path)
    return value if isinstance(value, int) and not isinstance(value, bool) else 0


def strings(thing: Any, *path: str) -> dict[str, str]:
    """Return the string-valued entries of the mapping at a path."""
    return {key: value for key, value in mapping(thing, *path).items() if isinstance(value, str)}


def condition(obj: Any, kind: str) -> bool:
    """Return whether a status condition is ``True``."""
    conditions = items(obj, "status", "conditions")
    return any(text(entry, "type") == kind and text(entry, "status") == "True" for entry in conditions)


def name(obj: Object) -> str:
    """Return ``metadata.name``."""
    return text(obj, "metadata", "name")


def namespace(obj: Object) -> str:
    """Return ``metadata.namespace``, which is empty for cluster-scoped objects."""
    return text(obj, "metadata", "namespace")


def labels(obj: Object) -> dict[str, str]:
    """Return ``metadata.labels``."""
    return strings(obj, "metadata", "labels")


def selects(selector: Mapping[str, Any], chosen: Mapping[str, str]) -> bool:
    """Return whether a LabelSelector matches the labels."""
    if any(chosen.get(key) != value for key, value in mapping(selector, "matchLabels").items()):
        return False
    return all(_holds(expression, chosen) for expression in items(selector, "matchExpressions"))


def _holds(expression: Any, chosen: Mapping[str, str]) -> bool:
    key, values = text(expression, "key"), items(expression, "values")
    match text(expression, "operator"):
        case "In":
            return chosen.get(key) in values
        case "NotIn":
            return chosen.get(key) not in values
        case "Exists":
            return key in chosen
        case "DoesNotExist":
            return key not in chosen
        case _:
            return False


def version(written: str) -> tuple[int, int, int] | None:
    """Return major, minor and patch of a version such as ``v1.34.4+k3s1``, or ``None`` if it is invalid."""
    match = _VERSION.match(written)
    return None if match is None else (int(match[1]), int(match[2]), int(match[3] or 0))


def options(words: Iterable[str], flag: str) -> Iterator[str]:
    """Yield every value of a flag, given as ``--flag value`` or ``--flag=value``."""
    rest = iter(words)
    for word in rest:
        key, equals, value = word.partition("=")
        if key == f"--{flag}":
            yield value if equals else next(rest, "")
