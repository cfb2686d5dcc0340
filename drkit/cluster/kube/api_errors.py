"""Classify and describe the errors with which the API server rejects an object."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.object_diff import REMOVED, diff_objects
from drkit.common.errors import KubeRefused

DENIALS: Final = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY})
"""The statuses with which validation and admission control refuse an object."""
_MANAGER_CONFLICT: Final = "FieldManagerConflict"
_MANAGER: Final = re.compile(r'conflict with "([^"]*)"')
_TRANSIENT_DENIAL: Final = re.compile(
    # A terminating namespace, or a quota status or default service account that does not exist yet.
    r"because it is being terminated|status unknown for quota|error looking up service account"
)
_APPLY_LIMITATION: Final = re.compile(
    r"failed to create (typed|manager)|error decoding (YAML|patch)|too large|larger than max|unknown format"
)
"""Duplicate or missing list keys, unknown fields, objects near the size limit, and servers without apply."""
_IMMUTABLE: Final = re.compile(
    r"immutable|may not change|may not be changed|cannot change|updates to .* are forbidden|cannot be changed"
)
_REPLACEABLE: Final = frozenset(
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
    return (kind.group, kind.plural) in _REPLACEABLE


def is_transient(error: KubeRefused) -> bool:
    """Return whether a retry may succeed, for example once a dependency or a webhook backend exists."""
    if error.status == HTTPStatus.FORBIDDEN:
        return _TRANSIENT_DENIAL.search(error.server_message) is not None
    if error.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return not is_apply_limitation(error)
    return error.status in {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS}


def is_apply_limitation(error: KubeRefused) -> bool:
    """Return whether server-side apply refused an object that a plain create or update may accept."""
    return _APPLY_LIMITATION.search(error.server_message) is not None


def is_conflict(error: KubeRefused) -> bool:
    """Return whether the error is a conflict with other field managers."""
    return error.status == HTTPStatus.CONFLICT and any(cause.reason == _MANAGER_CONFLICT for cause in error.causes)


def describe_conflicts(error: KubeRefused) -> str:
    """Format the conflicts as ``kubectl-patch: .spec.replicas, .spec.paused; …``."""
    return "; ".join(f"{manager}: {', '.join(paths)}" for manager, paths in _fields_by_manager(error).items())


def conflicting_managers(error: KubeRefused) -> frozenset[str]:
    """Return the names of the field managers in a conflict."""
    return frozenset(_fields_by_manager(error))


def _fields_by_manager(error: KubeRefused) -> dict[str, list[str]]:
    fields: dict[str, list[str]] = {}
    for cause in error.causes:
        match = _MANAGER.match(cause.message)
        if cause.reason == _MANAGER_CONFLICT and match:
            fields.setdefault(match[1], []).append(cause.field)
    return fields


def is_immutable_error(error: KubeRefused) -> bool:
    """Return whether the request tried to change an immutable field."""
    return error.status == HTTPStatus.UNPROCESSABLE_ENTITY and any(
        _IMMUTABLE.search(cause.message) for cause in error.causes
    )


def changed_immutable_fields(error: KubeRefused, kind: Resource, live: Object, desired: Object) -> tuple[str, ...]:
    """Return the immutable fields that differ between the stripped live object and the desired one.

    The server often names only ``spec``, so the exact fields are found by comparing the objects.
    """
    changed = [
        change.path
        for difference in diff_objects([(kind, live)], [(kind, desired)])
        for change in difference.fields
        if change.change != REMOVED  # apply does not touch omitted fields
    ]
    paths: list[str] = []
    for cause in error.causes:
        if _IMMUTABLE.search(cause.message):
            paths += [path for path in changed if _is_below(path, cause.field)] or [cause.field]
    return tuple(dict.fromkeys(paths))


def _is_below(path: str, field: str) -> bool:
    return path == field or path.startswith((f"{field}.", f"{field}["))
