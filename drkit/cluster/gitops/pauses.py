"""Pausing one reconciler in its controller's own way, with a record of that on the object itself.

One patch writes both the pause and its record, so a kill cannot separate them. A pause without a record is the user's,
and drkit never ends it. A *held* pause outlasts the restore: only the user ends it.

- Flux skips an object with ``spec.suspend`` (``Reconcile`` of kustomize-controller and of helm-controller).
- Argo CD 2.7 and later skips an Application with the annotation ``skip-reconcile`` (``canProcessApp``). That only
  filters new events: a retry or a refresh that is already queued still syncs, minutes later. So drkit also cancels
  the current sync, and turns automated sync off. Before Argo CD 3.1, the API server drops that field from a patch.
- An ApplicationSet cannot be paused. It overwrites the annotations of its Applications, except those under
  ``preservedFields``, and updates and deletes them unless its policy forbids that (``applicationset_controller.go``).
  drkit sets both. The set's other Applications are still created and synced.
"""

from __future__ import annotations

import json
import shlex
from copy import deepcopy
from typing import Any, Final

from pydantic import ValidationError

from drkit.cluster.gitops.reconcilers import APPLICATION, APPLICATION_SET, Reconciler, reconciler_kind
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common.values import Value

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
AUTOMATED_SYNC: Final = ("spec", "syncPolicy", "automated", "enabled")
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
    values = _required_fields(obj)
    if fields.at(obj, "spec", "syncPolicy", "automated") is not None:
        values[AUTOMATED_SYNC] = False

    return values


def _required_fields(obj: Object) -> dict[FieldPath, Any]:
    """Return the fields by which a reconciler counts as paused."""
    kind = reconciler_kind(obj)
    if kind is APPLICATION:
        value = fields.text(obj, *_SKIP)
        return {_SKIP: value if value in _TRUE_IN_GO else "true"}

    if kind is APPLICATION_SET:
        preserved = fields.items(obj, *_PRESERVED)
        added = [name for name in (_SKIP_RECONCILE, PAUSED_ANNOTATION) if name not in preserved]
        return {_PRESERVED: [*preserved, *added], _SYNC_POLICY: "create-only"}

    return {_SUSPEND: True}


def is_paused(obj: Object) -> bool:
    """Return whether a reconciler is paused, by drkit or by the user."""
    return all(fields.at(obj, *path) == value for path, value in _required_fields(obj).items())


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


def needs_pause(reconciler: Reconciler) -> bool:
    """Return whether a reconciler would deploy by itself without a pause of drkit."""
    if is_paused(reconciler.document):
        return not is_paused_by_user(reconciler.document)
    return reconciler.acts_by_itself


def pausing_patch(obj: Object, pause: Pause) -> Object:
    """Return the merge patch that pauses a reconciler, or replaces the record of drkit's earlier pause."""
    patch = _as_patch(_pausing_values(obj, pause))
    if "operation" in obj:
        patch.update(operation=None, status={"operationState": None})

    return patch


def resuming_patch(obj: Object) -> Object:
    """Return the merge patch that ends drkit's pause."""
    return _as_patch(_resuming_values(obj))


def resume_command(reconciler: Reconciler) -> str:
    """Return the shell command that ends drkit's pause."""
    key = reconciler.key
    values = _resuming_values(reconciler.document)

    # Argo CD would go on with the reverted commit, which is in its cache.
    if reconciler.kind is APPLICATION:
        values["metadata", "annotations", REFRESH_ANNOTATION] = "normal"

    patch = json.dumps(_as_patch(values), separators=(",", ":"))
    name = f"{reconciler.kind.plural}.{key.group}/{key.name}"
    return shlex.join(["kubectl", "-n", key.namespace, "patch", name, "--type=merge", "-p", patch])


def with_pause(obj: Object, pause: Pause) -> Object:
    """Return a reconciler that is created paused. One that the user had paused is returned as it is."""
    if is_paused_by_user(obj):
        return obj

    # Nothing is queued for a new Application, and an apply fails on a field that the CRD does not have.
    values = _pausing_values(obj, pause)
    values.pop(AUTOMATED_SYNC, None)
    return _with_values(obj, values)


def without_pause(obj: Object) -> Object:
    """Return any object as it would be if drkit had never paused it."""
    has_record = reconciler_kind(obj) is not None and fields.at(obj, *_RECORD) is not None
    return _with_values(obj, _resuming_values(obj)) if has_record else obj


def with_live_pause(desired: Object, live: Object) -> Object:
    """Return any backed-up object with the pause of the live one, so that restoring it resumes nothing."""
    if reconciler_kind(desired) is None or not is_paused(live):
        return desired

    if pause := read_pause(live):
        paused = with_pause(desired, pause)
        keeps_sync_off = fields.at(live, *AUTOMATED_SYNC) is False and AUTOMATED_SYNC in paused_fields(desired)
        return _with_values(paused, {AUTOMATED_SYNC: False}) if keeps_sync_off else paused

    unpaused = without_pause(desired)
    return _with_values(unpaused, _required_fields(unpaused))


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
        value = child if child or name == "automated" else None  # an empty one turns automated sync on

    if value is None:
        parent.pop(name, None)
    else:
        parent[name] = value
