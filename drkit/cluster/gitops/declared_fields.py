"""The fields of an object that come from Git, as opposed to those that the cluster or the user has set.

``metadata.managedFields`` has a tree of fields for each client. In it, ``f:NAME`` is a key of a mapping, and
``k:{"name":"web"}`` is the item of a list that has these values. The format is described at
https://kubernetes.io/docs/reference/using-api/server-side-apply/.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object

_MANAGERS: Final = frozenset(
    {"kustomize-controller", "helm-controller", "argocd-controller", "argocd-application-controller"}
)


def is_declared(obj: Object, path: tuple[str, ...]) -> bool:
    """Return whether Flux or Argo CD has set the field at a path such as ``("spec", "suspend")``."""
    keys = [f"f:{name}" for name in path]
    return any(fields.at(tree, *keys) is not None for tree in _declared_trees(obj))


def differ_in_declared_fields(old: Object, new: Object) -> bool:
    """Return whether two raw versions of an object differ in a field that Flux or Argo CD has set in either one.

    If neither version shows which fields those are, the answer is True.
    """
    trees = [*_declared_trees(old), *_declared_trees(new)]
    return not trees or any(_differ(tree, old, new) for tree in trees)


def _declared_trees(obj: Object) -> Iterator[Object]:
    for entry in fields.items(obj, "metadata", "managedFields"):
        if fields.text(entry, "manager") in _MANAGERS and not fields.text(entry, "subresource"):
            tree = fields.mapping(entry, "fieldsV1")
            yield {key: children for key, children in tree.items() if key != "f:status"}


def _differ(tree: Object, old: object, new: object) -> bool:
    if not tree:
        return old != new

    return any(_differ(fields.mapping(tree, key), _child(old, key), _child(new, key)) for key in tree)


def _child(value: object, key: str) -> object:
    """Return the part of a value that a key of the tree stands for, or None if it has no such part."""
    key_type, _, name = key.partition(":")
    items = value if isinstance(value, list) else []

    match key_type:
        case "f":
            return fields.at(value, name)
        case "k":
            identity = json.loads(name).items()
            return next((item for item in items if identity <= fields.mapping(item).items()), None)
        case "v":  # an item of a set, such as a finalizer
            return json.loads(name) in items
        case _:  # a dot stands for the existence of the value itself
            return value is not None
