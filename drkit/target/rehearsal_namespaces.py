"""The namespaces of a rehearsal inside a live cluster, which are deleted when it ends.

A rehearsal restores a namespace under a new name, beside the original. Two labels record its owner and its expiry in
the cluster itself, so any drkit process can delete it later. Nothing here deletes a namespace without the owner label.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.common.errors import TargetNotEmpty
from drkit.providers.base import REMOVED, ResourceResult

REHEARSAL_LABEL: Final = "drkit.dev/rehearsal"
"""Holds the restore id. A namespace with this label is deleted when it expires."""
EXPIRES_LABEL: Final = "drkit.dev/expires"
"""Holds the expiry as Unix time, because label values cannot contain colons."""
_NAMESPACES = "/api/v1/namespaces"


def namespace_labels(restore_id: str, expires: datetime) -> dict[str, str]:
    """Return the labels that say which rehearsal owns a namespace, and from when on it may be deleted."""
    return {REHEARSAL_LABEL: restore_id, EXPIRES_LABEL: f"{expires.timestamp():.0f}"}


def create_namespaces(api: KubeApi, names: Iterable[str], labels: Mapping[str, str]) -> None:
    """Create a rehearsal's namespaces, reusing those of an earlier attempt.

    Args:
        labels: must include those of ``namespace_labels``.

    Raises:
        TargetNotEmpty: a namespace exists and was not created by this rehearsal.
    """
    for name in names:
        path = f"{_NAMESPACES}/{name}"
        existing = get_if_exists(api, path)
        if existing is not None and fields.labels(existing).get(REHEARSAL_LABEL) != labels[REHEARSAL_LABEL]:
            raise TargetNotEmpty(
                f"namespace {name} exists and was not created by this rehearsal",
                "choose another name: --namespace OLD=NEW",
            )

        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": dict(labels)}}
        api.apply(path, namespace, dry_run=False)


def reap_namespaces(api: KubeApi, now: datetime) -> Iterator[ResourceResult]:
    """Delete the expired rehearsal namespaces with all their contents. Each is deleted as the caller iterates."""
    return _delete(api, expired_namespaces(_list_rehearsal_namespaces(api), now))


def delete_namespaces(api: KubeApi, restore_id: str) -> Iterator[ResourceResult]:
    """Delete the namespaces of one rehearsal with all their contents. Each is deleted as the caller iterates."""
    namespaces = _list_rehearsal_namespaces(api)
    owned = (namespace for namespace in namespaces if fields.labels(namespace).get(REHEARSAL_LABEL) == restore_id)
    return _delete(api, owned)


def expired_namespaces(namespaces: Iterable[Object], now: datetime) -> tuple[Object, ...]:
    """Return the expired rehearsal namespaces that are not already terminating."""
    return tuple(namespace for namespace in namespaces if _is_expired(namespace, now))


def _is_expired(namespace: Object, now: datetime) -> bool:
    metadata = namespace["metadata"]
    labels = metadata.get("labels") or {}
    if not labels.get(REHEARSAL_LABEL) or "deletionTimestamp" in metadata:
        return False

    expires: str = labels.get(EXPIRES_LABEL, "")
    is_unix_time = expires.isascii() and expires.isdigit()
    return is_unix_time and int(expires) <= now.timestamp()


def _list_rehearsal_namespaces(api: KubeApi) -> list[Object]:
    pages = api.pages(_NAMESPACES, selector=REHEARSAL_LABEL)
    return [namespace for page in pages for namespace in page["items"]]


def _delete(api: KubeApi, namespaces: Iterable[Object]) -> Iterator[ResourceResult]:
    for namespace in namespaces:
        name = namespace["metadata"]["name"]
        # The uid protects a newer namespace with the same name.
        if api.delete(f"{_NAMESPACES}/{name}", uid=namespace["metadata"]["uid"]):
            yield ResourceResult("namespace", name, REMOVED)
