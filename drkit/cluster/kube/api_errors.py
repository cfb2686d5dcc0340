"""Classify and describe the errors with which the API server rejects an object.

A restore uses this to decide whether to try again, to create the object without server-side apply, or to replace it.

The API server records which client, or *field manager*, has set each field. A *conflict* is its refusal to let
server-side apply change a field of another manager.
"""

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

# These patterns match the API server's messages, where the status alone does not tell the cases apart.
_CONFLICT_MESSAGE: Final = re.compile(r'conflict with "(?P<manager>[^"]*)"')
_TRANSIENT_DENIAL: Final = re.compile(
    r"because it is being terminated|status unknown for quota|error looking up service account"
)
"""A terminating namespace, or a quota status or default service account that does not exist yet."""
_APPLY_LIMITATION: Final = re.compile(
    r"failed to create (typed|manager)|error decoding (YAML|patch)|too large|larger than max|unknown format"
)
"""Duplicate or missing list keys, unknown fields, objects near the size limit, and API servers without apply."""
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
"""The group and plural of the resource types that have no state beyond their manifest."""


def may_replace(kind: Resource) -> bool:
    """Return whether an object may be deleted and recreated to change immutable fields."""
    return (kind.group, kind.plural) in _REPLACEABLE


def is_transient(error: KubeRefused) -> bool:
    """Return whether a retry may succeed, for example once a dependency or a webhook backend exists.

    Every 409 counts. After a server-side apply, test ``is_conflict`` first, because a retry does not resolve that.
    """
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
        match = _CONFLICT_MESSAGE.match(cause.message)
        if cause.reason == _MANAGER_CONFLICT and match:
            fields.setdefault(match["manager"], []).append(cause.field)

    return fields


def is_immutable_error(error: KubeRefused) -> bool:
    """Return whether the request tried to change an immutable field."""
    if error.status != HTTPStatus.UNPROCESSABLE_ENTITY:
        return False
    return any(_IMMUTABLE.search(cause.message) for cause in error.causes)


def changed_immutable_fields(error: KubeRefused, kind: Resource, live: Object, desired: Object) -> tuple[str, ...]:
    """Return the paths of the immutable fields that a request tried to change, such as ``spec.serviceName``.

    The API server often names only ``spec``, so the exact fields are found by comparing the objects. If that finds
    none, the result has the field that the API server has named.

    Args:
        live: the current object, without the fields that the cluster generates.
    """
    changed_paths: list[str] = []
    for difference in diff_objects([(kind, live)], [(kind, desired)]):
        # Server-side apply does not touch the fields that the desired object omits.
        changed_paths += [field.path for field in difference.fields if field.change != REMOVED]

    immutable_paths: list[str] = []
    for cause in error.causes:
        if _IMMUTABLE.search(cause.message):
            exact_paths = [path for path in changed_paths if _is_within(path, cause.field)]
            immutable_paths += exact_paths or [cause.field]

    return tuple(dict.fromkeys(immutable_paths))


def _is_within(path: str, field: str) -> bool:
    return path == field or path.startswith((f"{field}.", f"{field}["))
