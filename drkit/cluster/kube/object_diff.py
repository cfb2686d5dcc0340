"""Compare two manifest exports field by field, showing only public values."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from drkit.cluster.kube.api import Object, Resource
from drkit.common.disclosure.hidden_values import HIDDEN, show_on_request
from drkit.common.disclosure.object_values import is_public_value

ADDED = "added"
REMOVED = "removed"
CHANGED = "changed"
MAX_VALUE_LENGTH: Final = 80
_ABSENT: Final = object()
_PLAIN_KEY: Final = re.compile(r"[A-Za-z0-9_-]+\Z")

TypedObject = tuple[Resource, Object]


@dataclass(frozen=True)
class FieldChange:
    """A change of one field. ``before`` or ``after`` is empty if the field is absent on that side."""

    path: str
    change: str
    before: str = ""
    after: str = ""


@dataclass(frozen=True)
class ObjectChange:
    """An added, removed or changed object. Only changed objects have ``fields``."""

    kind: str
    """Such as ``apps/deployments``."""
    namespace: str
    name: str
    change: str
    fields: tuple[FieldChange, ...] = ()


def diff_objects(old: Iterable[TypedObject], new: Iterable[TypedObject]) -> tuple[ObjectChange, ...]:
    """Return all differences, sorted by kind, namespace and name. Keeps ``old`` in memory.

    ``apiVersion`` is ignored, because the preferred version may change with a cluster upgrade.
    """
    before = {_key(kind, obj): json.dumps(obj, separators=(",", ":")) for kind, obj in old}
    changes = []
    for kind, obj in new:
        key = _key(kind, obj)
        previous = before.pop(key, None)
        if previous is None:
            changes.append(ObjectChange(*key, ADDED))
        else:
            fields = _diff_fields(json.loads(previous), obj)
            if fields:
                changes.append(ObjectChange(*key, CHANGED, fields))
    changes += [ObjectChange(*key, REMOVED) for key in before]
    return tuple(sorted(changes, key=lambda change: (change.kind, change.namespace, change.name)))


def _key(kind: Resource, obj: Object) -> tuple[str, str, str]:
    metadata = obj.get("metadata") or {}
    kind_name = f"{kind.group}/{kind.plural}" if kind.group else kind.plural
    return kind_name, str(metadata.get("namespace", "")), str(metadata.get("name", ""))


def _diff_fields(old: Object, new: Object) -> tuple[FieldChange, ...]:
    changes: list[FieldChange] = []
    for path, before, after in _diff_leaves(old, new, ()):
        if path != (".apiVersion",):
            change = ADDED if before is _ABSENT else REMOVED if after is _ABSENT else CHANGED
            values = (_format_value(path, value) for value in (before, after))
            changes.append(FieldChange("".join(path).removeprefix("."), change, *values))
    return tuple(changes)


def _diff_leaves(old: Any, new: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any, Any]]:
    """Yield the differing leaves. Added and removed subtrees are expanded too, because only leaves are shown."""
    children = _children(old, new)
    if children is None:
        if type(old) is not type(new) or old != new:
            yield path, old, new
        return
    before, after = children
    for key in [*before, *(key for key in after if key not in before)]:
        yield from _diff_leaves(before.get(key, _ABSENT), after.get(key, _ABSENT), (*path, key))


def _children(old: Any, new: Any) -> tuple[Mapping[str, Any], Mapping[str, Any]] | None:
    """Return the children of both values by path segment, or ``None`` to compare the values as leaves."""
    present = [value for value in (old, new) if value is not _ABSENT]
    if all(isinstance(value, dict) for value in present) and any(present):
        return _mapping_children(old), _mapping_children(new)
    if all(isinstance(value, list) for value in present) and any(present):
        by_name = all(_have_unique_names(value) for value in present)
        return _list_children(old, by_name=by_name), _list_children(new, by_name=by_name)
    return None


def _mapping_children(value: Any) -> Mapping[str, Any]:
    if value is _ABSENT:
        return {}
    return {f".{key}" if _PLAIN_KEY.match(key) else f"[{json.dumps(key)}]": item for key, item in value.items()}


def _list_children(value: Any, *, by_name: bool) -> Mapping[str, Any]:
    if value is _ABSENT:
        return {}
    return {f"[name={item['name']}]" if by_name else f"[{number}]": item for number, item in enumerate(value)}


def _have_unique_names(value: Sequence[Any]) -> bool:
    names = [item.get("name") for item in value if isinstance(item, dict)]
    return len(names) == len(value) == len(set(map(str, names))) and all(isinstance(name, str) for name in names)


def _format_value(path: Sequence[str], value: Any) -> str:
    if value is _ABSENT:
        return ""
    text = json.dumps(value, ensure_ascii=False)
    keys = [part.removeprefix(".") for part in path if part.startswith((".", '["'))]
    if not is_public_value(keys, value):
        return show_on_request(f"{''.join(path)}: {text}", HIDDEN)
    return text if len(text) <= MAX_VALUE_LENGTH else text[: MAX_VALUE_LENGTH - 1] + "…"
