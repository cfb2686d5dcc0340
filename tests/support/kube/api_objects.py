"""In-memory store of Kubernetes objects, with a change history for watches."""

from __future__ import annotations

import json
import threading
from copy import deepcopy
from typing import Any
from uuid import uuid4

import yaml

from drkit.cluster.kube.api import Object, Resource
from tests.support.kube.api_field_ownership import FieldOwnership

ApiResponse = tuple[int, str, Any]
"""Status, content type and document."""
JSON = "application/json"
APPLY = "application/apply-patch+yaml"


class MemoryObjects:
    """An object store whose resource version increases with every change."""

    def __init__(self) -> None:
        self.objects: dict[str, list[Object]] = {}
        """Objects by the list path of their kind."""
        self.resource_version = 1000
        self.lock = threading.Lock()
        """Held for the duration of a request, which makes requests atomic."""
        self.history: list[tuple[int, str, str, Object]] = []
        """Resource version, list path, event type and object of each change."""
        self.compacted_version = 0
        """Watches that start before this resource version fail as expired."""
        self.changed = threading.Condition(self.lock)
        self.fields: FieldOwnership | None = None
        """If None, an applied object replaces the existing one entirely."""

    def add(self, kind: Resource, *objects: Object) -> None:
        """Append objects without notifying watchers."""
        self.objects.setdefault(kind.path, []).extend(objects)

    def put(self, kind: Resource, obj: Object) -> None:
        """Create or replace an object and notify watchers."""
        with self.lock:
            self._store(kind.path, obj)

    def remove(self, kind: Resource, obj: Object) -> None:
        """Delete the object with this name and notify watchers."""
        with self.lock:
            self._discard(
                kind.path, next(stored for stored in self.objects[kind.path] if key_of(stored) == key_of(obj))
            )

    def changes_since(self, path: str, after: int) -> tuple[int, list[tuple[str, Object]]]:
        """Wait briefly for changes; return the current version and the events newer than ``after``."""
        with self.changed:
            self.changed.wait_for(lambda: self.resource_version > after, timeout=0.05)
            changes = [
                (event_type, obj) for version, at, event_type, obj in self.history if at == path and version > after
            ]
            return self.resource_version, changes

    def _store(self, path: str, obj: Object) -> None:
        existing = self.objects.setdefault(path, [])
        position = next((index for index, stored in enumerate(existing) if key_of(stored) == key_of(obj)), None)
        if position is None:
            existing.append(obj)
        else:
            existing[position] = obj
        self._record_change(path, "ADDED" if position is None else "MODIFIED", obj)

    def _discard(self, path: str, obj: Object) -> None:
        self.objects[path].remove(obj)
        self._record_change(path, "DELETED", obj)

    def _record_change(self, path: str, event_type: str, obj: Object) -> None:
        self.resource_version += 1
        obj["metadata"]["resourceVersion"] = str(self.resource_version)
        self.history.append((self.resource_version, path, event_type, deepcopy(obj)))
        self.changed.notify_all()

    def create(self, path: str, namespace: str | None, body: bytes) -> ApiResponse:
        """Create an object, or answer 409 if the name is taken."""
        obj: Object = json.loads(body)
        obj["metadata"] = {**obj["metadata"], "uid": str(uuid4())} | ({"namespace": namespace} if namespace else {})
        if any(key_of(stored) == key_of(obj) for stored in self.objects.get(path, [])):
            return 409, JSON, failure(409, f'"{obj["metadata"]["name"]}" already exists')
        self._store(path, obj)
        return 201, JSON, obj

    def apply(self, kind: Resource, key: tuple[str, str], query: dict[str, str], body: bytes) -> ApiResponse:
        """Perform a server-side apply, tracking field ownership if ``fields`` is set."""
        applied: Object = yaml.load(body, yaml.CSafeLoader)
        if key_of(applied) != key:
            return 400, JSON, failure(400, "the name of the object does not match the name on the URL")

        current = next((stored for stored in self.objects[kind.path] if key_of(stored) == key), None)
        if self.fields is not None:
            manager = query["fieldManager"]
            persist = query.get("dryRun") != "All"
            merged = self.fields.apply((kind.path, *key), current, applied, manager, "force" in query, persist=persist)
            if isinstance(merged, list):
                return 409, JSON, {**failure(409, "Apply failed with conflicts"), "details": {"causes": merged}}
            applied = merged

        applied["metadata"]["uid"] = current["metadata"].get("uid") if current else str(uuid4())
        if current and "resourceVersion" in current["metadata"]:
            applied["metadata"]["resourceVersion"] = current["metadata"]["resourceVersion"]

        if query.get("dryRun") != "All" and applied != current:  # a no-op keeps the resource version
            self._store(kind.path, applied)
        return 200 if current else 201, JSON, applied

    def delete(self, kind: Resource, current: Object, body: bytes) -> ApiResponse:
        """Delete an object if its UID matches the precondition."""
        uid = json.loads(body).get("preconditions", {}).get("uid")
        if uid not in {None, current["metadata"].get("uid")}:
            return 409, JSON, failure(409, "Precondition failed: UID in precondition")
        self._discard(kind.path, current)
        return 200, JSON, current

    def merge_into(self, kind: Resource, current: Object, query: dict[str, str], body: bytes) -> ApiResponse:
        """Apply a merge patch if UID and resource version match."""
        change: Object = json.loads(body)
        version = change.get("metadata", {}).pop("resourceVersion", None)
        if version not in {None, current["metadata"].get("resourceVersion")}:
            return 409, JSON, failure(409, "the object has been modified")
        if change.get("metadata", {}).get("uid") not in {None, current["metadata"].get("uid")}:
            return 409, JSON, failure(409, "Precondition failed: UID in precondition")

        if query.get("dryRun") == "All":
            merge(tried := deepcopy(current), change)
            return 200, JSON, tried

        merge(current, change)
        self._record_change(kind.path, "MODIFIED", current)
        return 200, JSON, current


def merge(target: dict[str, Any], change: dict[str, Any]) -> None:
    """Apply a JSON merge patch (RFC 7386) in place."""
    for name, value in change.items():
        if value is None:
            target.pop(name, None)
        elif isinstance(value, dict):
            if not isinstance(target.get(name), dict):
                target[name] = {}
            merge(target[name], value)
        else:
            target[name] = value


def key_of(obj: Object) -> tuple[str, str]:
    """Return the object's namespace and name."""
    return obj["metadata"].get("namespace", ""), obj["metadata"]["name"]


def failure(code: int, message: str) -> Any:
    """Return the Status document for a failed request."""
    return {"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "code": code}
