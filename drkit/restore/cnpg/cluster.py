"""Recreating a CloudNativePG cluster whose volumes are lost.

``remove_old_cluster`` needs only an API server. After a datastore restore it runs before the scheduler, the controllers
and the operator start. ``create_cluster`` runs once the operator is up. Both are idempotent: the new manifest is
recorded in a ConfigMap in between.

A Cluster owns its Secrets, including the application's password, so deleting it would garbage-collect them
(https://kubernetes.io/docs/concepts/architecture/garbage-collection/). They are orphaned first and annotated with their
former owner, so that ``drkit.restore.objects.owners`` can attach them to the new Cluster.
"""

from __future__ import annotations

import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from drkit import process
from drkit.cluster import cnpg
from drkit.errors import KubeRefused, KubeUnreachable, RestoreFailed
from drkit.restore.cnpg import removal
from drkit.restore.cnpg.remade import remake
from drkit.restore.operations import perform

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from drkit.cluster.cnpg import Instance, PostgresCluster
    from drkit.cluster.kube import Api, Object, Resource
    from drkit.restore.cnpg.remade import Remade

MAKE_SECONDS = 900.0
"""Includes the time to pull the PostgreSQL image."""
_LOOK_SECONDS = 1.0


def prepare(
    api: Api, cluster: PostgresCluster, databases: Mapping[str, Mapping[str, Any]], restore: str
) -> tuple[str, ...]:
    """Delete a Cluster and its volumes, keep its Secrets, and record the manifest of its replacement.

    Args:
        databases: the descriptor details of the cluster's backed-up databases, by name.

    Returns:
        Warnings about how the replacement differs from the original.

    Raises:
        RestoreFailed: neither the Cluster nor a record of it exists.
        KubeUnreachable: the API server does not respond.
        KubeRefused: the API server rejects a request.
    """
    path = removal.CLUSTERS.object_path(cluster.namespace, cluster.name)
    existing, record = _get(api, path), _get(api, removal.note_path(cluster))
    replacement = removal.noted(record, restore) if record is not None else None
    if existing is not None and removal.is_of(existing, restore):
        return replacement.warnings if replacement is not None else ()
    secrets = _all(api, removal.SECRETS, cluster)
    if replacement is None:
        if existing is None:
            raise RestoreFailed(f"CloudNativePG cluster {cluster} not found, and its manifest was not recorded")
        replacement = remake(existing, secrets, databases, restore)
    dependents = removal.belongings(
        cluster,
        existing,
        secrets,
        _all(api, removal.PODS, cluster),
        _all(api, removal.CLAIMS, cluster),
        [item for page in api.pages(removal.VOLUMES.path) for item in page["items"]],
        removal.noted_volumes(record, restore),
    )
    for operation in removal.operations(cluster, existing, dependents, replacement, restore):
        perform(api, operation)
    return replacement.warnings


def make(
    api: Api,
    cluster: PostgresCluster,
    restore: str,
    remade: Remade | None = None,
    *,
    seconds: float = MAKE_SECONDS,
    pause: Callable[[float], None] = process.pause,
) -> Instance:
    """Create the replacement Cluster and wait up to ``seconds`` for a ready primary.

    Args:
        replacement: the manifest to apply. Defaults to the one that ``remove_old_cluster`` recorded.

    Raises:
        RestoreFailed: there is no manifest, another Cluster has the name, or no primary is ready in time.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            reason = _applied(api, cluster, restore, remade)
            if not reason:
                primary = cnpg.primary_now(api, cluster)
                if not isinstance(primary, str):
                    api.delete(removal.note_path(cluster))
                    return primary
                reason = primary
        except KubeUnreachable as error:  # the API server may still be starting
            reason = error.message
        if time.monotonic() > deadline:
            raise RestoreFailed(
                f"{cluster}: {reason}, after {seconds:.0f} s of waiting",
                f"inspect it: kubectl describe clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}",
            )
        pause(_LOOK_SECONDS)


def _applied(api: Api, cluster: PostgresCluster, restore: str, remade: Remade | None) -> str:
    """Create the Cluster unless it exists. Return the reason of a transient failure, or an empty string."""
    path = removal.CLUSTERS.object_path(cluster.namespace, cluster.name)
    existing = _get(api, path)
    if existing is not None and removal.is_of(existing, restore):
        return ""
    if existing is not None:
        if existing["metadata"].get("deletionTimestamp"):
            return "the old Cluster is still being deleted"
        raise RestoreFailed(f"Cluster {cluster} exists and was not created by this restore", "delete or rename it")
    if remade is None:
        record = _get(api, removal.note_path(cluster))
        remade = removal.noted(record, restore) if record is not None else None
    if remade is None:
        raise RestoreFailed(f"no manifest was recorded for Cluster {cluster}", "start again without --resume")
    try:
        api.apply(path, remade.cluster, dry_run=False)
    except KubeRefused as error:
        # Expected while the operator starts: 404 until its CRD is installed, 5xx until its webhooks respond.
        if error.status < HTTPStatus.INTERNAL_SERVER_ERROR and error.status != HTTPStatus.NOT_FOUND:
            raise
        return error.message
    return ""


def _get(api: Api, path: str) -> Object | None:
    try:
        return api.get(path)
    except KubeRefused as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return None
        raise


def _all(api: Api, kind: Resource, cluster: PostgresCluster) -> list[Object]:
    root, _, plural = kind.path.rpartition("/")
    path = f"{root}/namespaces/{quote(cluster.namespace, safe='')}/{plural}"
    return [item for page in api.pages(path) for item in page["items"]]
