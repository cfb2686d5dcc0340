"""Pausing one reconciler in its controller's own way, with a record of that on the object itself.

One patch writes both the pause and its record, so a kill cannot separate them. A pause without a record is the user's,
and drkit never ends it. A *held* pause outlasts the restore: only the user ends it.

- Flux skips an object with ``spec.suspend`` (``Reconcile`` of kustomize-controller and of helm-controller).
- Argo CD 2.7 and later skips an Application with the annotation ``skip-reconcile`` (``canProcessApp``).
- An ApplicationSet cannot be paused. It overwrites the annotations of its Applications, except those under
  ``preservedFields``, and deletes Applications unless its policy forbids that (``applicationset_controller.go``).
  drkit sets both, so the set's other Applications are still created, updated and synced.
"""

from __future__ import annotations

import json
import shlex
from copy import deepcopy
from typing import Any, Final

from pydantic import ValidationError

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common.values import Value
from drkit.sources.objects.gitops.reconcilers import APPLICATION, APPLICATION_SET, Reconciler, reconciler_kind

PAUSED_ANNOTATION: Final = "drkit.dev/paused"
"""Has the ``Pause`` as JSON."""
REFRESH_ANNOTATION: Final = "argocd.argoproj.io/refresh"
"""Makes Argo CD ask the repository for the newest revision, instead of its cache."""
_SKIP_RECONCILE: Final = "argocd.argoproj.io/skip-reconcile"
_TRUE_IN_GO: Final = frozenset({"1", "t", "T", "true", "True", "TRUE"})
"""The texts that ``strconv.ParseBool`` takes for true."""

FieldPath = tuple[str, ...]

_RECORD: Final = ("metadata", "annotations", PAUSED_ANNOTATION)
_SUSPEND: Final = ("spec", "suspend")
_SKIP: Final = ("metadata", "annotations", _SKIP_RECONCILE)
_PRESERVED: Final = ("spec", "preservedFields", "annotations")
_SYNC_POLICY: Final = ("spec", "syncPolicy", "applicationsSync")


class Pause(Value):
    """Why drkit has paused a reconciler."""

    namespaces: tuple[str, ...] = ()
    """The namespaces whose restore has not ended yet. ``-`` stands for objects without a namespace."""
    hold: str = ""
    """Why the pause outlasts the restore, and what to do in Git. Empty if it ends with the restore."""
    is_provisional: bool = False
    """Whether a rebuild has yet to decide on the hold."""
    previous: dict[str, Any] = {}
    """The earlier value of each field that the pause has replaced, by the last key of the field's path."""


def paused_fields(obj: Object) -> dict[FieldPath, Any]:
    """Return the fields that pause a reconciler, each with the value that does so."""
    kind = reconciler_kind(obj)
    if kind is APPLICATION:
        value = fields.text(obj, *_SKIP)
        return {_SKIP: value if value in _TRUE_IN_GO else "true"}

    if kind is APPLICATION_SET:
        preserved = fields.items(obj, *_PRESERVED)
        added = [name for name in (_SKIP_RECONCILE, PAUSED_ANNOTATION) if name not in preserved]
        only_creates = fields.text(obj, *_SYNC_POLICY) in {"create-only", "create-delete"}
        return {_PRESERVED: [*preserved, *added], _SYNC_POLICY: "create-only" if only_creates else "create-update"}

    return {_SUSPEND: True}


def is_paused(obj: Object) -> bool:
    """Return whether a reconciler is paused, by drkit or by the user."""
    return all(fields.at(obj, *path) == value for path, value in paused_fields(obj).items())


def read_pause(obj: Object) -> Pause | None:
    """Return drkit's pause of a reconciler. A record that ``flux resume`` has left behind does not count."""
    if not is_paused(obj):
        return None

    try:
        return Pause.model_validate_json(fields.text(obj, *_RECORD))
    except ValidationError:
        return None


def is_paused_by_user(obj: Object) -> bool:
    """Return whether a reconciler is paused, and not by drkit."""
    return is_paused(obj) and read_pause(obj) is None


def pausing_patch(obj: Object, pause: Pause) -> Object:
    """Return the merge patch that pauses a reconciler, or replaces the record of drkit's earlier pause."""
    return _as_patch(_pausing_values(obj, pause))


def resuming_patch(obj: Object) -> Object:
    """Return the merge patch that ends drkit's pause."""
    return _as_patch(_resuming_values(obj))


def resume_command(reconciler: Reconciler) -> str:
    """Return the shell command that ends drkit's pause."""
    key = reconciler.key
    values = _resuming_values(reconciler.document)

    # Argo CD would go on with the reverted commit: from its cache, or in a sync that the pause has interrupted.
    if reconciler.kind is APPLICATION:
        values["metadata", "annotations", REFRESH_ANNOTATION] = "normal"
        if "operation" in reconciler.document:
            values.update({("operation",): None, ("status", "operationState"): None})

    patch = json.dumps(_as_patch(values), separators=(",", ":"))
    name = f"{reconciler.kind.plural}.{key.group}/{key.name}"
    return shlex.join(["kubectl", "-n", key.namespace, "patch", name, "--type=merge", "-p", patch])


def with_pause(obj: Object, pause: Pause) -> Object:
    """Return a reconciler that is created paused. One that the user had paused is returned as it is."""
    return obj if is_paused_by_user(obj) else _with_values(obj, _pausing_values(obj, pause))


def without_pause(obj: Object) -> Object:
    """Return any object as it would be if drkit had never paused it."""
    has_record = reconciler_kind(obj) is not None and fields.at(obj, *_RECORD) is not None
    return _with_values(obj, _resuming_values(obj)) if has_record else obj


def with_live_pause(desired: Object, live: Object) -> Object:
    """Return any backed-up object with the pause of the live one, so that restoring it resumes nothing."""
    if reconciler_kind(desired) is None or not is_paused(live):
        return desired

    if pause := read_pause(live):
        return with_pause(desired, pause)

    unpaused = without_pause(desired)
    return _with_values(unpaused, paused_fields(unpaused))


def _pausing_values(obj: Object, pause: Pause) -> dict[FieldPath, Any]:
    original = without_pause(obj)
    values = paused_fields(original)

    previous = {path[-1]: fields.at(original, *path) for path in values if fields.at(original, *path) is not None}
    record = pause.replace(previous=previous).model_dump_json(exclude_defaults=True)
    return {**values, _RECORD: record}


def _resuming_values(obj: Object) -> dict[FieldPath, Any]:
    """Return None for each field to remove. The record is untrusted, so it cannot name other fields."""
    pause = read_pause(obj)
    if pause is None:
        return {_RECORD: None}

    previous = {path: pause.previous.get(path[-1]) for path in paused_fields(obj)}
    return {**previous, _RECORD: None}


def _as_patch(values: dict[FieldPath, Any]) -> Object:
    patch: Object = {}
    for (*parents, name), value in values.items():
        parent = patch
        for key in parents:
            parent = parent.setdefault(key, {})
        parent[name] = value

    return patch


def _with_values(obj: Object, values: dict[FieldPath, Any]) -> Object:
    changed = deepcopy(obj)
    for path, value in values.items():
        _set_field(changed, path, value)

    return changed


def _set_field(parent: Object, path: FieldPath, value: object) -> None:
    """Set a field. None removes it, and each mapping that it leaves empty."""
    name, *below = path
    if below:
        child = fields.mapping(parent, name)
        _set_field(child, tuple(below), value)
        value = child or None

    if value is None:
        parent.pop(name, None)
    else:
        parent[name] = value
