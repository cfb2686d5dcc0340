"""Compare two sets of Kubernetes objects field by field, showing only public values.

This serves to compare two backups, a backup with a cluster, and an object with its patched version. A value is *public*
if its field is known to hold no secret, such as an image. Any other value appears as ``<hidden>``.

A field's path, such as ``spec.containers[name=web].image``, is made of these *segments*:

- ``.key`` for a key of a mapping, or ``["example.com/key"]`` if the key has special characters.
- ``[name=web]`` for an item of a list whose items have unique names. The order of such a list is ignored.
- ``[0]`` for an item of any other list.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from drkit.cluster.kube.api import Object, Resource
from drkit.common.disclosure.hidden_values import HIDDEN, show_on_request
from drkit.common.disclosure.object_values import is_public_value
from drkit.common.values import Ref

ADDED = "added"
REMOVED = "removed"
CHANGED = "changed"

MAX_VALUE_LENGTH: Final = 80
_ABSENT: Final = object()
"""Stands for a missing field, because ``None`` is a value in JSON."""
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

    @property
    def label(self) -> str:
        return f"{self.kind} {Ref(self.namespace, self.name)}"


class _ObjectKey(NamedTuple):
    kind: str
    namespace: str
    name: str


class _Difference(NamedTuple):
    """A leaf with different values. One of them may be ``_ABSENT``."""

    segments: tuple[str, ...]
    before: Any
    after: Any


def diff_objects(old: Iterable[TypedObject], new: Iterable[TypedObject]) -> tuple[ObjectChange, ...]:
    """Return all differences, sorted by kind, namespace and name.

    ``old`` is kept in memory as JSON text, and ``new`` is read one object at a time.
    ``apiVersion`` is ignored, because the preferred version may change with a cluster upgrade.
    """
    unmatched = {_object_key(kind, obj): json.dumps(obj, separators=(",", ":")) for kind, obj in old}

    changes = []
    for kind, obj in new:
        key = _object_key(kind, obj)
        old_json = unmatched.pop(key, None)
        if old_json is None:
            changes.append(ObjectChange(*key, ADDED))
        elif fields := _diff_fields(json.loads(old_json), obj):
            changes.append(ObjectChange(*key, CHANGED, fields))

    changes += [ObjectChange(*key, REMOVED) for key in unmatched]
    return tuple(sorted(changes, key=lambda change: (change.kind, change.namespace, change.name)))


def _object_key(kind: Resource, obj: Object) -> _ObjectKey:
    metadata = obj.get("metadata") or {}
    return _ObjectKey(
        kind=f"{kind.group}/{kind.plural}" if kind.group else kind.plural,
        namespace=str(metadata.get("namespace", "")),
        name=str(metadata.get("name", "")),
    )


def _diff_fields(old: Object, new: Object) -> tuple[FieldChange, ...]:
    changes: list[FieldChange] = []
    for segments, before, after in _diff_leaves(old, new, ()):
        if segments == (".apiVersion",):
            continue

        if before is _ABSENT:
            change = ADDED
        elif after is _ABSENT:
            change = REMOVED
        else:
            change = CHANGED

        path = "".join(segments).removeprefix(".")
        changes.append(FieldChange(path, change, _format_value(segments, before), _format_value(segments, after)))

    return tuple(changes)


def _diff_leaves(old: Any, new: Any, segments: tuple[str, ...]) -> Iterator[_Difference]:
    """Yield the differing leaves. Added and removed subtrees are expanded too, because only leaves are shown."""
    children = _children(old, new)
    if children is None:
        if type(old) is not type(new) or old != new:  # in Python, 1 equals True
            yield _Difference(segments, old, new)
        return

    before, after = children
    added = [segment for segment in after if segment not in before]
    for segment in (*before, *added):
        yield from _diff_leaves(before.get(segment, _ABSENT), after.get(segment, _ABSENT), (*segments, segment))


def _children(old: Any, new: Any) -> tuple[Mapping[str, Any], Mapping[str, Any]] | None:
    """Return the children of both values by segment, or ``None`` to compare the values as leaves."""
    present = [value for value in (old, new) if value is not _ABSENT]
    if not any(present):  # an added or removed empty collection has no child that could show the change
        return None

    if all(isinstance(value, dict) for value in present):
        return _mapping_children(old), _mapping_children(new)

    if all(isinstance(value, list) for value in present):
        by_name = all(_have_unique_names(value) for value in present)
        return _list_children(old, by_name=by_name), _list_children(new, by_name=by_name)

    return None


def _mapping_children(value: Any) -> Mapping[str, Any]:
    if value is _ABSENT:
        return {}

    children = {}
    for key, child in value.items():
        segment = f".{key}" if _PLAIN_KEY.match(key) else f"[{json.dumps(key)}]"
        children[segment] = child
    return children


def _list_children(value: Any, *, by_name: bool) -> Mapping[str, Any]:
    if value is _ABSENT:
        return {}
    if by_name:
        return {f"[name={item['name']}]": item for item in value}
    return {f"[{index}]": item for index, item in enumerate(value)}


def _have_unique_names(items: Sequence[Any]) -> bool:
    names = [item.get("name") for item in items if isinstance(item, dict)]
    distinct_names = {name for name in names if isinstance(name, str)}
    return len(distinct_names) == len(items)


def _format_value(segments: Sequence[str], value: Any) -> str:
    """Return the value as shortened JSON, or a placeholder if it is not public.

    With ``DRKIT_SHOW_VALUES=1``, a hidden value is also printed to stderr.
    """
    if value is _ABSENT:
        return ""

    text = json.dumps(value, ensure_ascii=False)
    mapping_keys = [segment.removeprefix(".") for segment in segments if segment.startswith((".", '["'))]
    if not is_public_value(mapping_keys, value):
        return show_on_request(f"{''.join(segments)}: {text}", HIDDEN)

    if len(text) > MAX_VALUE_LENGTH:
        return text[: MAX_VALUE_LENGTH - 1] + "…"
    return text


def replacing_patch(current: Any, desired: Any) -> Any:
    """Return the merge patch that turns one value into another.

    A merge patch removes a key only if it names the key. So from ``{"a": 1}`` to ``{"b": 2}``, the patch is
    ``{"a": None, "b": 2}``.
    """
    if not isinstance(current, dict) or not isinstance(desired, dict):
        return desired
    return {key: replacing_patch(current.get(key), desired.get(key)) for key in current | desired}
