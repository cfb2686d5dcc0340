"""Recreating a CloudNativePG cluster whose volumes are lost.

A restored k3s datastore still has the old Cluster, with its pods and volumes. ``remove_old_cluster`` deletes them. It
needs only an API server, and runs before the scheduler, the controllers and the operator start. ``create_cluster`` runs
once the operator is up, and creates the *replacement*: a Cluster of the same name that starts without the old volumes.
Both are idempotent, because a ConfigMap, the *record*, holds the replacement's manifest in between.

A Cluster owns its Secrets, including the application's password, so deleting it would garbage-collect them
(https://kubernetes.io/docs/concepts/architecture/garbage-collection/). They are orphaned first and annotated with their
former owner, so that ``drkit.sources.objects.restore.owners`` can attach them to the new Cluster.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

from pydantic import Json

from drkit.cluster import cnpg
from drkit.cluster.cnpg import PostgresInstance
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    Operation,
    Resource,
    force_deletion,
    get_if_exists,
    list_items,
    perform_operation,
)
from drkit.cluster.kube.resources import CLAIMS, CLUSTERS, CONFIG_MAPS, PODS, SECRETS, VOLUMES
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.workloads.claims import PREVIOUS_FILES_LABEL
from drkit.common.errors import KubeRefused, KubeUnreachable, RestoreFailed
from drkit.common.values import Ref, Value
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.objects.restore.owners import FORMER_OWNERS
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.restore.cnpg_spec import RESTORE_ID_ANNOTATION, ReplacementCluster, build_replacement

_log = logging.getLogger(__name__)

_POLL_SECONDS = 0.25
PRIMARY_TIMEOUT_SECONDS = 900.0
"""Includes the time to pull the PostgreSQL image."""
_POD_ROLE_LABEL = "cnpg.io/podRole"
_GENERATED_SECRET_SUFFIXES = ("-app", "-superuser", "-ca", "-server", "-replication", "-pooler")


def remove_old_cluster(
    api: KubeApi,
    cluster: Ref,
    databases: Mapping[str, DumpDetails],
    restore_id: str,
    adapt: Callable[[Object], Object] | None = None,
) -> tuple[str, ...]:
    """Delete a Cluster and its volumes, keep its Secrets, and record the manifest of its replacement.

    Args:
        databases: the descriptor details of the cluster's backed-up databases, by name.
        adapt: changes the Cluster before its replacement is derived from it.

    Returns:
        Warnings about how the replacement differs from the original.

    Raises:
        RestoreFailed: neither the Cluster nor a record of it exists.
        KubeUnreachable: the API server does not respond.
        KubeRefused: the API server rejects a request.
    """
    path = CLUSTERS.object_path(cluster.namespace, cluster.name)
    existing = get_if_exists(api, path)
    record = get_if_exists(api, record_path(cluster))
    replacement = recorded_replacement(record, restore_id)

    if existing is not None and is_created_by(existing, restore_id):
        _log.info("keeping Cluster %s: an earlier attempt of this restore has created it", cluster)
        return replacement.warnings if replacement is not None else ()

    secrets = _list_in_namespace(api, SECRETS, cluster)
    if replacement is None:
        if existing is None:
            raise RestoreFailed(f"CloudNativePG cluster {cluster} not found, and its manifest was not recorded")
        original = adapt(existing) if adapt else existing
        replacement = build_replacement(original, secrets, databases, restore_id)

    dependents = find_dependents(
        cluster,
        existing,
        secrets,
        pods=_list_in_namespace(api, PODS, cluster),
        claims=_list_in_namespace(api, CLAIMS, cluster),
        volumes=list_items(api, VOLUMES.path),
        volume_names=recorded_volumes(record, restore_id),
    )
    for operation in plan_removal(cluster, existing, dependents, replacement, restore_id):
        perform_operation(api, operation)

    return replacement.warnings


def retire_cluster(api: KubeApi, cluster: Ref) -> list[str]:
    """Delete a Cluster beside a running operator, but not its Secrets or files. Return its PersistentVolumes.

    Raises:
        RestoreFailed: its instances do not stop.
    """
    dependents = find_dependents(
        cluster,
        existing=None,
        secrets=_list_in_namespace(api, SECRETS, cluster),
        pods=(),
        claims=_list_in_namespace(api, CLAIMS, cluster),
        volumes=list_items(api, VOLUMES.path),
    )

    volumes = [fields.name(volume) for volume in dependents.volumes]
    for name in volumes:
        marked = {"metadata": {"labels": {PREVIOUS_FILES_LABEL: "true"}}}
        api.patch(VOLUMES.object_path("", name), {**marked, "spec": {"persistentVolumeReclaimPolicy": "Retain"}})

    for operation in _orphan_secrets(cluster, dependents.secrets):
        perform_operation(api, operation)

    api.delete(CLUSTERS.object_path(*cluster))
    for claim in dependents.claims:
        api.delete(CLAIMS.object_path(*fields.namespaced_name(claim)))

    # A claim stays until its pod has ended. The replacement uses the same names.
    def check_removed() -> None:
        if find_cluster_claims(cluster, _list_in_namespace(api, CLAIMS, cluster)):
            raise NotReady

    hint = f"inspect them: kubectl get pods -n {cluster.namespace}"
    subject = f"the instances of {cluster} to stop"
    wait_for(subject, check_removed, seconds=PRIMARY_TIMEOUT_SECONDS, error=RestoreFailed, hint=hint)

    return volumes


def create_cluster(
    api: KubeApi, cluster: Ref, restore_id: str, replacement: ReplacementCluster | None = None
) -> PostgresInstance:
    """Create the replacement Cluster, wait for a ready primary, and then delete the record.

    Args:
        replacement: the manifest to apply. Defaults to the one that ``remove_old_cluster`` recorded.

    Raises:
        RestoreFailed: there is no manifest, another Cluster has the name, or no primary is ready in time.
    """

    def find_primary() -> PostgresInstance:
        try:
            _create_if_missing(api, cluster, restore_id, replacement)

            primary = cnpg.current_primary(api, cluster)
            if isinstance(primary, str):  # the reason why there is no primary
                raise NotReady(primary)

            api.delete(record_path(cluster))
        except KubeUnreachable as error:  # the API server may still be starting
            raise NotReady(error.message) from error

        return primary

    hint = f"inspect it: kubectl describe clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}"
    return wait_for(
        str(cluster),
        find_primary,
        seconds=PRIMARY_TIMEOUT_SECONDS,
        interval=_POLL_SECONDS,
        error=RestoreFailed,
        hint=hint,
    )


def _create_if_missing(api: KubeApi, cluster: Ref, restore_id: str, replacement: ReplacementCluster | None) -> None:
    """Create the Cluster unless this restore has done so. A transient failure raises ``NotReady``."""
    path = CLUSTERS.object_path(cluster.namespace, cluster.name)

    existing = get_if_exists(api, path)
    if existing is not None:
        if is_created_by(existing, restore_id):
            return
        if existing["metadata"].get("deletionTimestamp"):
            raise NotReady("the old Cluster is still being deleted")
        raise RestoreFailed(f"Cluster {cluster} exists and was not created by this restore", "delete or rename it")

    replacement = replacement or read_replacement(api, cluster, restore_id)
    if replacement is None:
        raise RestoreFailed(
            f"no manifest was recorded for Cluster {cluster}", "start again without --resume", explains_resume=True
        )

    try:
        api.apply(path, replacement.cluster, dry_run=False)
    except KubeRefused as error:
        # Expected while the operator starts: 404 until its CRD is installed, 5xx until its webhooks respond.
        if error.status == HTTPStatus.NOT_FOUND or error.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise NotReady(error.message) from error
        raise


def _list_in_namespace(api: KubeApi, kind: Resource, cluster: Ref) -> Sequence[Object]:
    return list_items(api, f"/api/v1/namespaces/{quote(cluster.namespace, safe='')}/{kind.plural}")


@dataclass(frozen=True)
class ClusterDependents:
    """The objects that belong to a CloudNativePG Cluster."""

    secrets: Sequence[Object]
    pods: Sequence[Object]
    claims: Sequence[Object]
    volumes: Sequence[Object]


def record_path(cluster: Ref) -> str:
    """Return the API path of the ConfigMap that records a Cluster's replacement."""
    return CONFIG_MAPS.object_path(cluster.namespace, f"drkit-recreated-{cluster.name}")


def build_record(cluster: Ref, replacement: ReplacementCluster, restore_id: str, volumes: Iterable[str] = ()) -> Object:
    """Return the ConfigMap that records a Cluster's replacement and the volumes to delete.

    The volumes could not be identified once their claims are deleted.
    """
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {
            "name": f"drkit-recreated-{cluster.name}",
            "namespace": cluster.namespace,
            "annotations": {RESTORE_ID_ANNOTATION: restore_id},
        },
        "data": {
            "cluster": json.dumps(replacement.cluster),
            "database": replacement.database,
            "owner": replacement.owner,
            "warnings": json.dumps(replacement.warnings),
            "volumes": json.dumps(sorted(volumes)),
        },
    }


class _RecordData(Value):
    """The data of the ConfigMap from ``build_record``. It can hold only strings, so other values are JSON text."""

    cluster: Json[Object]
    database: str
    owner: str
    warnings: Json[tuple[str, ...]]
    volumes: Json[frozenset[str]]


def read_replacement(api: KubeApi, cluster: Ref, restore_id: str) -> ReplacementCluster | None:
    """Return the replacement that ``remove_old_cluster`` recorded during this restore, if any."""
    return recorded_replacement(get_if_exists(api, record_path(cluster)), restore_id)


def recorded_replacement(record: Object | None, restore_id: str) -> ReplacementCluster | None:
    """Return the replacement in a record, or None unless this restore wrote the record."""
    if record is None or not is_created_by(record, restore_id):
        return None

    data = _RecordData.model_validate(record["data"])
    return ReplacementCluster(data.cluster, data.database, data.owner, data.warnings)


def recorded_volumes(record: Object | None, restore_id: str) -> frozenset[str]:
    """Return the names of the volumes that this restore recorded for deletion."""
    if record is None or not is_created_by(record, restore_id):
        return frozenset()
    return _RecordData.model_validate(record["data"]).volumes


def is_created_by(obj: Object, restore_id: str) -> bool:
    """Return whether the given restore created the object."""
    return fields.text(obj, "metadata", "annotations", RESTORE_ID_ANNOTATION) == restore_id


def find_dependents(
    cluster: Ref,
    existing: Object | None,
    secrets: Iterable[Object],
    pods: Iterable[Object],
    claims: Iterable[Object],
    volumes: Iterable[Object],
    volume_names: frozenset[str] = frozenset(),
) -> ClusterDependents:
    """Select the objects that belong to a cluster.

    Args:
        existing: the Cluster object, or None if it is already deleted.
        secrets: all Secrets of the cluster's namespace; likewise ``pods`` and ``claims``.
        volumes: all PersistentVolumes.
        volume_names: volumes that belong to the cluster even if their claims are already deleted.
    """
    secret_names = {f"{cluster.name}{suffix}" for suffix in _GENERATED_SECRET_SUFFIXES}
    secret_names.update(_find_secret_names(fields.at(existing, "spec")))

    cluster_claims = [claim for claim in claims if _is_claim_of(claim, cluster)]
    claim_refs = {Ref(cluster.namespace, fields.name(claim)) for claim in cluster_claims}

    return ClusterDependents(
        secrets=[secret for secret in secrets if fields.name(secret) in secret_names or _is_owned_by(secret, cluster)],
        pods=[pod for pod in pods if _is_instance(pod, cluster) or _is_owned_by(pod, cluster)],
        claims=cluster_claims,
        volumes=[
            volume for volume in volumes if _claim_ref(volume) in claim_refs or fields.name(volume) in volume_names
        ],
    )


def find_cluster_claims(cluster: Ref, all_claims: Iterable[Object]) -> set[Ref]:
    """Return the namespace and name of each claim that belongs to the cluster."""
    in_namespace = (claim for claim in all_claims if fields.namespace(claim) == cluster.namespace)
    return {Ref(cluster.namespace, fields.name(claim)) for claim in in_namespace if _is_claim_of(claim, cluster)}


def _is_claim_of(claim: Object, cluster: Ref) -> bool:
    return _has_cluster_label(claim, cluster) or _is_owned_by(claim, cluster)


def _has_cluster_label(obj: Object, cluster: Ref) -> bool:
    return fields.labels(obj).get(CLUSTER_LABEL) == cluster.name


def _is_instance(pod: Object, cluster: Ref) -> bool:
    return _has_cluster_label(pod, cluster) and fields.labels(pod).get(_POD_ROLE_LABEL) != "pooler"


def _is_owner(reference: Mapping[str, Any], cluster: Ref) -> bool:
    # Compare names, because the Cluster with this uid may be deleted. An owner is always in the same namespace.
    group = fields.api_group(reference)
    return (group, reference.get("kind"), reference.get("name")) == (CLUSTERS.group, CLUSTERS.kind, cluster.name)


def _is_owned_by(obj: Object, cluster: Ref) -> bool:
    return any(_is_owner(reference, cluster) for reference in obj["metadata"].get("ownerReferences") or [])


def _find_secret_names(value: Any) -> Iterator[str]:
    """Yield possible Secret names: ``…Secret: x``, ``…secret: {name: x}``, ``…: {name: x, key: y}``."""
    if isinstance(value, list):
        for item in value:
            yield from _find_secret_names(item)

    if not isinstance(value, dict):
        return

    for key, item in value.items():
        if str(key).lower().endswith("secret"):
            name = item.get("name") if isinstance(item, dict) else item
            if name:
                yield str(name)

        if isinstance(item, dict) and {"name", "key"} <= item.keys():
            yield str(item["name"])

        yield from _find_secret_names(item)


def _claim_ref(volume: Object) -> Ref:
    reference = fields.mapping(volume, "spec", "claimRef")
    return Ref(str(reference.get("namespace", "")), str(reference.get("name", "")))


def plan_removal(
    cluster: Ref,
    existing: Object | None,
    dependents: ClusterDependents,
    replacement: ReplacementCluster,
    restore_id: str,
) -> list[Operation]:
    """Return the requests that remove a cluster, ordered so that an interruption loses nothing needed later."""
    volume_names = [fields.name(volume) for volume in dependents.volumes]
    record = build_record(cluster, replacement, restore_id, volume_names)

    operations = list(_orphan_secrets(cluster, dependents.secrets))
    operations.append(Operation("apply", record_path(cluster), f"ConfigMap for {cluster}", record))

    if existing is not None:
        operations += _force_delete(CLUSTERS, existing)
    for pod in dependents.pods:
        operations += _force_delete(PODS, pod)
    for volume in dependents.volumes:
        operations += _force_delete(VOLUMES, volume)
    for claim in dependents.claims:
        operations += _force_delete(CLAIMS, claim)

    return operations


def _orphan_secrets(cluster: Ref, secrets: Iterable[Object]) -> Iterator[Operation]:
    for secret in secrets:
        owners = secret["metadata"].get("ownerReferences") or []
        others = [owner for owner in owners if not _is_owner(owner, cluster)]

        if others != owners:
            former = json.dumps([owner for owner in owners if owner not in others])
            patch = {"metadata": {"ownerReferences": others or None, "annotations": {FORMER_OWNERS: former}}}
            path = SECRETS.object_path(fields.namespace(secret), fields.name(secret))
            yield Operation("patch", path, f"Secret {fields.qualified_name(secret)}", patch)


def _force_delete(kind: Resource, obj: Object) -> Iterator[Operation]:
    path = kind.object_path(fields.namespace(obj), fields.name(obj))
    return force_deletion(path, obj, f"{kind.kind} {fields.qualified_name(obj)}")
