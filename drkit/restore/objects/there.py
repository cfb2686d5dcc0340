"""Index the live objects of a cluster."""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Final

from drkit.cluster.kube import get_if_there, list_if_served
from drkit.errors import KubeRefused
from drkit.manifests.strip import strip

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Api, Object, Resource
    from drkit.restore.objects.gather import Entry

_FEW: Final = 8
"""Up to this many objects of a kind are fetched individually instead of listed."""

Digest = bytes


def digest(obj: Object) -> Digest:
    """Return a digest that is independent of key order."""
    text = json.dumps(obj, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).digest()


def named(obj: Object, kind: Resource) -> Object:
    """Add ``apiVersion`` and ``kind``, which list items of built-in kinds omit."""
    return {**obj, "apiVersion": kind.api_version, "kind": kind.kind}


class There:
    """Digests of one phase's live objects, to skip unchanged ones cheaply. Thread-safe after ``refresh``."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._known: dict[Resource, dict[tuple[str, str], Digest]] = {}
        self._unknown: set[Resource] = set()

    def look(self, entries: Iterable[Entry]) -> None:
        """Replace the index with the live state of these entries."""
        names_by_kind: dict[Resource, set[tuple[str, str]]] = {}
        for entry in entries:
            names_by_kind.setdefault(entry.kind, set()).add((entry.namespace, entry.name))
        self._known, self._unknown = {}, set()
        for kind, names in names_by_kind.items():
            try:
                self._known[kind] = self._of(kind, names)
            except KubeRefused:
                # A conversion webhook may have no backend yet. These objects are fetched when they are applied.
                self._unknown.add(kind)

    def is_equal(self, entry: Entry, wish: Digest) -> bool:
        return self._known.get(entry.kind, {}).get((entry.namespace, entry.name)) == wish

    def may_have(self, entry: Entry) -> bool:
        """Return whether the object exists or its kind could not be listed."""
        return entry.kind in self._unknown or (entry.namespace, entry.name) in self._known.get(entry.kind, {})

    def _of(self, kind: Resource, names: set[tuple[str, str]]) -> dict[tuple[str, str], Digest]:
        digests: dict[tuple[str, str], Digest] = {}
        for obj in self._one_by_one(kind, names) if len(names) <= _FEW else list_if_served(self._api, kind.path):
            metadata = obj["metadata"]
            key = str(metadata.get("namespace") or ""), str(metadata.get("name") or "")
            if key in names:
                digests[key] = digest(strip(named(obj, kind)))
        return digests

    def _one_by_one(self, kind: Resource, names: set[tuple[str, str]]) -> Iterable[Object]:
        for namespace, name in sorted(names):
            try:
                obj = get_if_there(self._api, kind.object_path(namespace, name))
            except ValueError:
                continue  # the invalid name is reported when the object is applied
            if obj is not None:
                yield obj
