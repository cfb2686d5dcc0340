"""Return the fields that a restore has written to the managers that had them.

Server-side apply, which Helm 4 and Flux use, refuses to change a field of another manager, and does not remove one
(https://kubernetes.io/docs/reference/using-api/server-side-apply/). A restore writes as ``drkit``: every field of an
object that it applies, and the replicas of a workload that it suspends.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from drkit.cluster.kube import api_errors, fields
from drkit.cluster.kube.api import FIELD_MANAGER, KubeApi, Object, Resource, get_if_exists, list_if_served
from drkit.common.errors import KubeRefused
from drkit.common.waiting import poll
from drkit.sources.objects.restore.apply import apply_with_retries
from drkit.sources.objects.restore.apply_object import ApplyRejected
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects

_STALL_SECONDS: Final = 10.0
_ITSELF: Final = "."
"""In ``fieldsV1``, this key stands for a field that also has managed children."""

FieldPath = tuple[str, ...]


def return_fields(api: KubeApi, objects: SpooledObjects) -> Mapping[ObjectEntry, str]:
    """Remove drkit from the field managers of the objects, and return the reason for each refusal. Idempotent.

    Raises:
        KubeUnreachable: the API server stayed unreachable.
    """

    def patch(entry: ObjectEntry) -> None:
        try:
            _return_to(objects.load_raw(entry), api, entry.path)
        except KubeRefused as error:
            raise ApplyRejected(error.reason, transient=api_errors.is_transient(error)) from error
        except RecursionError as error:
            raise ApplyRejected("nested too deeply", transient=False) from error

    return apply_with_retries(list(_find_written(api, objects.entries)), patch, _STALL_SECONDS, lambda: None).failed


def patch_keeping_managers(api: KubeApi, path: str, obj: Object, patch: Object) -> None:
    """Apply a merge patch to a live object, and leave each field to the manager that has it now."""
    api.patch(path, patch)
    if _is_written_by_drkit(obj):  # a rebuild is under way, and ends with return_fields
        return

    def try_return() -> bool:
        try:
            _return_to(obj, api, path)
        except KubeRefused as error:
            if not api_errors.is_transient(error):
                raise
            return False
        return True

    poll(try_return, seconds=_STALL_SECONDS)


def _return_to(original: Object, api: KubeApi, path: str) -> None:
    live = get_if_exists(api, path)
    if live is not None and _is_written_by_drkit(live):
        # An empty list would leave the managers as they are.
        managers = restored_managers(original, live) or [{}]
        version = live["metadata"]["resourceVersion"]
        api.patch(path, {"metadata": {"managedFields": managers, "resourceVersion": version}})


def restored_managers(original: Object, live: Object) -> list[Object]:
    """Return the ``managedFields`` of a live object with the backup's managers in place of drkit.

    A field that another manager has taken from drkit stays with that manager.
    """
    own = [entry for entry in _managers(live) if entry["manager"] == FIELD_MANAGER]
    managers = {_identity(entry): entry for entry in _managers(live) if entry["manager"] != FIELD_MANAGER}
    taken = _field_paths(managers.values()) - _field_paths(own)
    for entry in _with_new_owner_uids(original, live):
        if entry["manager"] == FIELD_MANAGER or (_is_status(entry) and not any(map(_is_status, own))):
            continue
        current = managers.get(_identity(entry), {})
        if paths := (_field_paths([entry]) - taken) | _field_paths([current]):
            managers[_identity(entry)] = {**entry, **current, "fieldsV1": _field_tree(paths)}
    return list(managers.values())


def _find_written(api: KubeApi, entries: Iterable[ObjectEntry]) -> Iterator[ObjectEntry]:
    by_kind: defaultdict[Resource, dict[tuple[str, str], ObjectEntry]] = defaultdict(dict)
    for entry in entries:
        by_kind[entry.kind][entry.namespace, entry.name] = entry
    for kind, by_name in by_kind.items():
        with suppress(KubeRefused):  # the comparison has reported such a kind
            for live in filter(_is_written_by_drkit, list_if_served(api, kind.path)):
                if found := by_name.get((fields.namespace(live), fields.name(live))):
                    yield found


def _managers(obj: Object) -> list[Object]:
    return [{"manager": "", **entry} for entry in fields.items(obj, "metadata", "managedFields")]


def _is_written_by_drkit(live: Object) -> bool:
    return any(entry["manager"] == FIELD_MANAGER for entry in _managers(live))


def _is_status(entry: Object) -> bool:
    return entry.get("subresource") == "status"


def _identity(entry: Object) -> tuple[str, ...]:
    """Tell entries apart as the API server does (apimachinery, managedfields: BuildManagerIdentifier)."""
    version = "" if entry.get("operation") == "Apply" else fields.text(entry, "apiVersion")
    return (*(fields.text(entry, key) for key in ("manager", "operation", "subresource")), version)


def _with_new_owner_uids(original: Object, live: Object) -> list[Object]:
    """Return the original managers. They name an owner reference by its UID, which a restore changes."""
    old, new = (
        {(owner["kind"], owner["name"]): owner["uid"] for owner in fields.items(obj, "metadata", "ownerReferences")}
        for obj in (original, live)
    )

    def key(uid: str) -> str:
        return json.dumps(f'k:{{"uid":"{uid}"}}')

    text = json.dumps(_managers(original))
    for owner in old.keys() & new.keys():
        text = text.replace(key(old[owner]), key(new[owner]))
    return list(json.loads(text))


def _field_paths(entries: Iterable[Object]) -> set[FieldPath]:
    def walk(tree: Object, parent: FieldPath) -> Iterator[FieldPath]:
        for name, children in tree.items():
            path = parent if name == _ITSELF else (*parent, name)
            yield from walk(children, path) if children else [path]

    return {path for entry in entries for path in walk(fields.mapping(entry, "fieldsV1"), ())}


def _field_tree(paths: Iterable[FieldPath]) -> Object:
    tree: Object = {}
    for path in sorted(paths, key=len, reverse=True):
        node = tree
        for name in path:
            node = node.setdefault(name, {})
        if node:
            node[_ITSELF] = {}
    return tree
