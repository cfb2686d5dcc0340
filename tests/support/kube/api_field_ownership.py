"""In-memory field ownership for server-side apply.

Maps are merged by key and lists of named elements by name. Other lists are atomic. This matches the API's schemas for
the fields that drkit patches.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

from drkit.cluster.kube.api import Object

Key = tuple[str, str, str]
Leaf = tuple[str, ...]
_IDENTITY = ({"apiVersion"}, {"kind"}, {"metadata", "name"}, {"metadata", "namespace"})


class FieldOwnership:
    """The leaf fields that each field manager owns, per object."""

    def __init__(self) -> None:
        self.owned: dict[Key, dict[str, set[Leaf]]] = {}

    def set(self, key: Key, manager: str, obj: Object) -> None:
        """Record ``manager`` as the owner of every field in ``obj``."""
        self.owned.setdefault(key, {})[manager] = {leaf for leaf, _ in _leaves(obj)}

    def apply(
        self, key: Key, live: Object | None, applied: Object, manager: str, force: bool, *, persist: bool
    ) -> Object | list[dict[str, str]]:
        """Return the merged object, or the causes of a conflict.

        Args:
            key: list path, namespace and name of the object.
            force: take ownership of conflicting fields.
            persist: record the new ownership; false for a dry run.
        """
        owned = {name: set(leaves) for name, leaves in self.owned.get(key, {}).items()}
        desired = dict(_leaves(applied))
        current = dict(_leaves(live)) if live else {}

        changed = {leaf for leaf, value in desired.items() if leaf not in current or current[leaf] != value}
        conflicts = {name: changed & leaves for name, leaves in owned.items() if name != manager and changed & leaves}
        if conflicts and not force:
            return [
                {"reason": "FieldManagerConflict", "message": f'conflict with "{name}"', "field": "." + ".".join(leaf)}
                for name, leaves in conflicts.items()
                for leaf in sorted(leaves)
            ]

        result = deepcopy(live) if live else {}
        for leaf in owned.get(manager, set()) - set(desired):
            if not any(leaf in leaves for name, leaves in owned.items() if name != manager):
                _remove(result, leaf)
        _merge(result, deepcopy(applied))

        if persist:
            for name, leaves in conflicts.items():
                owned[name] -= leaves
            self.owned[key] = {**owned, manager: set(desired)}
        return result


def _leaves(value: Any, path: Leaf = ()) -> Iterator[tuple[Leaf, Any]]:
    if isinstance(value, dict) and value:
        for name, item in value.items():
            yield from _leaves(item, (*path, name))
    elif _is_named(value):
        for item in value:
            yield from _leaves(item, (*path, f"[{item['name']}]"))
    elif set(path) not in _IDENTITY and path[-1:] != ("name",):
        yield path, value


def _is_named(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(item, dict) and "name" in item for item in value)


def _merge(target: dict[str, Any], applied: dict[str, Any]) -> None:
    for name, value in applied.items():
        existing = target.get(name)
        if isinstance(value, dict) and isinstance(existing, dict):
            _merge(existing, value)
        elif _is_named(value) and _is_named(existing):
            by_name = {item["name"]: item for item in existing or []}
            for item in value:
                if item["name"] in by_name:
                    _merge(by_name[item["name"]], item)
                else:
                    (existing or []).append(item)
        else:
            target[name] = value


def _remove(obj: Any, leaf: Leaf) -> None:
    *parents, last = leaf
    for part in parents:
        if isinstance(obj, list):
            obj = next((item for item in obj if f"[{item['name']}]" == part), {})
        else:
            obj = obj.get(part, {})
    if isinstance(obj, dict):
        obj.pop(last, None)
