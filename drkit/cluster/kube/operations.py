"""API requests as plain values, so that pure functions can decide which changes to make."""

from __future__ import annotations

from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Literal

from drkit.common.errors import KubeRefused

if TYPE_CHECKING:
    from drkit.cluster.kube.api import KubeApi, Object


@dataclass(frozen=True)
class Operation:
    """An idempotent API request as a plain value. Patching or deleting a missing object counts as success.

    Attributes:
        description: the object's kind and name, for messages.
        content: the object to apply, or the merge patch.
        uid: if set, a newer object with the same name is left unchanged.
    """

    verb: Literal["apply", "patch", "delete"]
    path: str
    description: str
    content: Object | None = None
    uid: str = ""


def perform_operation(api: KubeApi, operation: Operation) -> None:
    """Send an operation to the API server.

    Raises:
        KubeUnreachable: the API server does not respond.
        KubeRefused: the API server rejects the request.
    """
    content = operation.content or {}
    match operation.verb:
        case "apply":
            api.apply(operation.path, content, dry_run=False)
        case "delete":
            api.delete(operation.path, uid=operation.uid, grace=0)
        case "patch":
            patch_if_exists(api, operation.path, content, uid=operation.uid)


def patch_if_exists(api: KubeApi, path: str, content: Object, *, uid: str = "") -> bool:
    """Apply a merge patch and return whether the object (with ``uid``, if given) exists."""
    if uid:
        content = {**content, "metadata": {**content.get("metadata", {}), "uid": uid}}
    try:
        api.patch(path, content)
    except KubeRefused as error:
        # Without a uid, a conflict does not mean that the object was replaced, only that the patch failed.
        if error.status == HTTPStatus.NOT_FOUND or (uid and error.status == HTTPStatus.CONFLICT):
            return False
        raise
    return True
