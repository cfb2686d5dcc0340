"""Return the fields that a restore has written to the managers that had them.

Server-side apply, which Helm 4 and Flux use, refuses to change a field of another manager, and does not remove one
(https://kubernetes.io/docs/reference/using-api/server-side-apply/). A restore writes as ``drkit``: every field of an
object that it applies.

``metadata.managedFields`` has an *entry* for each manager. Its ``fieldsV1`` is a tree of the fields that the manager
has, such as ``{"f:spec": {"f:replicas": {}}}``. This module turns these trees into sets of paths, to combine them.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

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
"""Such as ``("f:spec", "f:replicas")``."""


class _ManagerIdentity(NamedTuple):
    manager: str
    operation: str
    subresource: str
    api_version: str


def return_fields(api: KubeApi, objects: SpooledObjects) -> Mapping[ObjectEntry, str]:
    """Remove drkit from the field managers of the objects, and return the reason for each refusal. Idempotent.

    Raises:
        KubeUnreachable: the API server stayed unreachable.
    """

    def patch(entry: ObjectEntry) -> None:
        try:
            _restore_managers(api, entry.path, objects.load_raw(entry))
        except KubeRefused as error:
            raise ApplyRejected(error.reason, transient=api_errors.is_transient(error)) from error
        except RecursionError as error:
            raise ApplyRejected("nested too deeply", transient=False) from error

    written = list(_find_written(api, objects.entries))
    return apply_with_retries(written, patch, _STALL_SECONDS).failed


def patch_keeping_managers(api: KubeApi, path: str, obj: Object, patch: Object) -> None:
    """Apply a merge patch to a live object, and leave each field to the manager that has it now.

    If transient errors persist while the managers are restored, drkit keeps the patched fields.

    Args:
        obj: the object at ``path`` before the patch, with its ``managedFields``.

    Raises:
        KubeRefused: the API server refuses the patch, or permanently refuses the change of managers.
    """
    api.patch(path, patch)

    # If drkit was a manager even before the patch, a rebuild is under way, and will end with return_fields.
    if is_written_by_drkit(obj):
        return

    def try_return() -> bool:
        try:
            _restore_managers(api, path, obj)
        except KubeRefused as error:
            if not api_errors.is_transient(error):
                raise
            return False
        return True

    poll(try_return, seconds=_STALL_SECONDS)


def _restore_managers(api: KubeApi, path: str, original: Object) -> None:
    live = get_if_exists(api, path)
    if live is None or not is_written_by_drkit(live):
        return

    # An empty list would leave the managers as they are. One empty entry clears them.
    managers = restored_managers(original, live) or [{}]

    # With the version, the API server refuses the patch if another client has written to the object meanwhile.
    version = live["metadata"]["resourceVersion"]
    api.patch(path, {"metadata": {"managedFields": managers, "resourceVersion": version}})


def restored_managers(original: Object, live: Object) -> list[Object]:
    """Return the ``managedFields`` of a live object with the backup's managers in place of drkit.

    A field that another manager has taken from drkit stays with that manager.
    """
    live_entries = _managers(live)
    drkit_entries = [entry for entry in live_entries if entry["manager"] == FIELD_MANAGER]
    managers = {_identity(entry): entry for entry in live_entries if entry["manager"] != FIELD_MANAGER}

    taken_by_others = _field_paths(managers.values()) - _field_paths(drkit_entries)
    drkit_wrote_status = any(_is_status(entry) for entry in drkit_entries)

    for old_entry in _with_new_owner_uids(original, live):
        if old_entry["manager"] == FIELD_MANAGER:
            continue
        if _is_status(old_entry) and not drkit_wrote_status:
            continue

        identity = _identity(old_entry)
        live_entry = managers.get(identity, {})
        returned_paths = _field_paths([old_entry]) - taken_by_others
        paths = returned_paths | _field_paths([live_entry])
        if paths:
            managers[identity] = {**old_entry, **live_entry, "fieldsV1": _field_tree(paths)}

    return list(managers.values())


def _find_written(api: KubeApi, entries: Iterable[ObjectEntry]) -> Iterator[ObjectEntry]:
    """Yield the objects that have drkit among their field managers in the cluster."""
    by_kind: defaultdict[Resource, dict[tuple[str, str], ObjectEntry]] = defaultdict(dict)
    for entry in entries:
        by_kind[entry.kind][entry.namespace, entry.name] = entry

    for kind, by_name in by_kind.items():
        with suppress(KubeRefused):  # the comparison has already reported a kind that cannot be listed
            for live in list_if_served(api, kind.path):
                name = fields.namespaced_name(live)
                if name in by_name and is_written_by_drkit(live):
                    yield by_name[name]


def _managers(obj: Object) -> list[Object]:
    """Return the entries of ``managedFields``, each with the key ``manager``."""
    return [{"manager": "", **entry} for entry in fields.items(obj, "metadata", "managedFields")]


def is_written_by_drkit(live: Object) -> bool:
    """Return whether drkit manages a field of the object."""
    return any(entry["manager"] == FIELD_MANAGER for entry in _managers(live))


def _is_status(entry: Object) -> bool:
    return entry.get("subresource") == "status"


def _identity(entry: Object) -> _ManagerIdentity:
    """Tell entries apart as the API server does (apimachinery, managedfields: BuildManagerIdentifier)."""
    operation = fields.text(entry, "operation")
    return _ManagerIdentity(
        manager=fields.text(entry, "manager"),
        operation=operation,
        subresource=fields.text(entry, "subresource"),
        api_version="" if operation == "Apply" else fields.text(entry, "apiVersion"),
    )


def _with_new_owner_uids(original: Object, live: Object) -> list[Object]:
    """Return the original entries, updated where they name an owner reference by its UID, which a restore changes."""
    old_uids = _owner_uids(original)
    new_uids = _owner_uids(live)

    text = json.dumps(_managers(original))
    for owner in old_uids.keys() & new_uids.keys():
        text = text.replace(_owner_key(old_uids[owner]), _owner_key(new_uids[owner]))

    return list(json.loads(text))


def _owner_uids(obj: Object) -> dict[tuple[str, str], str]:
    owners = fields.items(obj, "metadata", "ownerReferences")
    return {(owner["kind"], owner["name"]): owner["uid"] for owner in owners}


def _owner_key(uid: str) -> str:
    """Return the key of an owner reference in ``fieldsV1``, quoted as it is in JSON text."""
    return json.dumps(f'k:{{"uid":"{uid}"}}')


def _field_paths(entries: Iterable[Object]) -> set[FieldPath]:
    paths: set[FieldPath] = set()
    for entry in entries:
        paths.update(_walk_tree(fields.mapping(entry, "fieldsV1"), parent=()))

    return paths


def _walk_tree(tree: Object, parent: FieldPath) -> Iterator[FieldPath]:
    for name, children in tree.items():
        path = parent if name == _ITSELF else (*parent, name)
        if children:
            yield from _walk_tree(children, path)
        else:
            yield path


def _field_tree(paths: Iterable[FieldPath]) -> Object:
    """Return the ``fieldsV1`` that has these paths."""
    tree: Object = {}

    # The longest paths go first, so that a field's children are in the tree when the field itself is added.
    for path in sorted(paths, key=len, reverse=True):
        subtree = tree
        for name in path:
            subtree = subtree.setdefault(name, {})
        if subtree:
            subtree[_ITSELF] = {}

    return tree
