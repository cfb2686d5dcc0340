"""Classify and describe the errors with which the API server rejects an object.

The server quotes rejected values, which may be secret, so descriptions omit them.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from drkit.manifests.diff import REMOVED, compare

if TYPE_CHECKING:
    from drkit.cluster.kube import Object, Resource
    from drkit.errors import Cause, KubeRefused

_FORBIDDEN: Final = 403
_NOT_FOUND: Final = 404
_CONFLICT: Final = 409
_INVALID: Final = 422
_TOO_MANY: Final = 429
_SERVER: Final = 500
_OF_A_MANAGER: Final = "FieldManagerConflict"
_MANAGER: Final = re.compile(r'conflict with "([^"]*)"')
_PASSING: Final = re.compile(
    # A terminating namespace, or a quota status or default service account that does not exist yet.
    r"because it is being terminated|status unknown for quota|error looking up service account"
)
_NEVER: Final = "failed to create typed patch object"
"""The server reports a field that its version does not know with status 500."""
_UNCHANGEABLE: Final = re.compile(
    r"immutable|may not change|may not be changed|cannot change|updates to .* are forbidden|cannot be changed"
)
_QUOTES: Final = re.compile(r"(?:Invalid|Duplicate|Unsupported) value: ")
_REPLACED: Final = frozenset(
    {
        ("", "configmaps"),
        ("", "podtemplates"),
        ("", "secrets"),
        ("apps", "controllerrevisions"),
        ("networking.k8s.io", "ingressclasses"),
        ("node.k8s.io", "runtimeclasses"),
        ("rbac.authorization.k8s.io", "clusterrolebindings"),
        ("rbac.authorization.k8s.io", "rolebindings"),
        ("scheduling.k8s.io", "priorityclasses"),
        ("storage.k8s.io", "csidrivers"),
        ("storage.k8s.io", "storageclasses"),
        ("storage.k8s.io", "volumeattributesclasses"),
    }
)
"""Resource types that have no state beyond their manifest."""


def may_replace(kind: Resource) -> bool:
    """Return whether an object may be deleted and recreated to change immutable fields."""
    return (kind.group, kind.plural) in _REPLACED


def passes(error: KubeRefused) -> bool:
    """Return whether a retry may succeed, for example once a dependency or a webhook backend exists."""
    if error.status == _FORBIDDEN:
        return _PASSING.search(error.said) is not None
    if error.status >= _SERVER:
        return _NEVER not in error.said
    return error.status in {_NOT_FOUND, _CONFLICT, _TOO_MANY}


def is_conflict(error: KubeRefused) -> bool:
    """Return whether the error is a conflict with other field managers."""
    return error.status == _CONFLICT and any(cause.reason == _OF_A_MANAGER for cause in error.causes)


def owners(error: KubeRefused) -> str:
    """Format the conflicts as ``kubectl-patch: .spec.replicas, .spec.paused; …``."""
    return "; ".join(f"{manager}: {', '.join(paths)}" for manager, paths in _owned(error).items())


def owners_of(error: KubeRefused) -> frozenset[str]:
    """Return the names of the field managers in a conflict."""
    return frozenset(_owned(error))


def _owned(error: KubeRefused) -> dict[str, list[str]]:
    fields: dict[str, list[str]] = {}
    for cause in error.causes:
        match = _MANAGER.match(cause.message)
        if cause.reason == _OF_A_MANAGER and match:
            fields.setdefault(match[1], []).append(cause.field)
    return fields


def is_unchangeable(error: KubeRefused) -> bool:
    """Return whether the request tried to change an immutable field."""
    return error.status == _INVALID and any(_UNCHANGEABLE.search(cause.message) for cause in error.causes)


def unchangeable(error: KubeRefused, kind: Resource, live: Object, wish: Object) -> tuple[str, ...]:
    """Return the immutable fields that differ between the stripped live object and the desired one.

    The server often names only ``spec``, so the exact fields are found by comparing the objects.
    """
    changed = [
        change.path
        for difference in compare([(kind, live)], [(kind, wish)])
        for change in difference.fields
        if change.change != REMOVED  # apply does not touch omitted fields
    ]
    paths: list[str] = []
    for cause in error.causes:
        if _UNCHANGEABLE.search(cause.message):
            paths += [path for path in changed if _is_below(path, cause.field)] or [cause.field]
    return tuple(dict.fromkeys(paths))


def _is_below(path: str, field: str) -> bool:
    return path == field or path.startswith((f"{field}.", f"{field}["))


def text(error: KubeRefused) -> str:
    """Return the server's reasons without the quoted values."""
    reasons = [_said(cause) for cause in error.causes if cause.field]
    return "; ".join(reasons) or error.said


def _said(cause: Cause) -> str:
    message = cause.message.partition("\n")[0]
    # The reason follows the quoted value.
    reason = message.rpartition(": ")[2] if _QUOTES.match(message) else message
    return f"{cause.field}: {reason}"
