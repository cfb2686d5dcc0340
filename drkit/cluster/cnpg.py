"""Find CloudNativePG clusters and choose the instance to back up."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal
from typing import Literal
from urllib.parse import quote, urlencode

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served
from drkit.common.errors import KubeUnreachable, SourceFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll

ROOT = "/apis/postgresql.cnpg.io/v1"
CLUSTER_LABEL = "cnpg.io/cluster"
POOLER_LABEL = "cnpg.io/poolerName"
CONTAINER = "postgres"
WAIT_SECONDS = 120.0
"""How long to wait for a primary. A failover with default settings takes about a minute."""
_POLL_SECONDS = 1.0
_QUANTITY = re.compile(r"(\d{1,18}(?:\.\d{0,9})?)(|[kMGTPE]|[KMGTPE]i)")
_UNITS = "KMGTPE"

Role = Literal["primary", "replica"]


@dataclass(frozen=True)
class PostgresInstance:
    """A running PostgreSQL server. ``container_id`` changes with every restart."""

    cluster: Ref
    pod: str
    role: Role
    container_id: str


def list_clusters(kube: KubeApi) -> list[Ref]:
    """Return the clusters of all namespaces, or an empty list if CloudNativePG is not installed."""
    objects = list_if_served(kube, f"{ROOT}/clusters")
    return sorted(Ref(obj["metadata"]["namespace"], obj["metadata"]["name"]) for obj in objects)


def wait_for_instance(kube: KubeApi, cluster: Ref, preferred: Role) -> PostgresInstance:
    """Return the instance to back up, waiting through a failover or an API server restart.

    Raises:
        SourceFailed: the cluster does not exist, or had no primary within ``WAIT_SECONDS``.
    """

    def choose() -> PostgresInstance | SourceFailed:
        try:
            choice = _current_instance(kube, cluster, preferred)
        except KubeUnreachable as error:
            return error
        if isinstance(choice, PostgresInstance):
            return choice
        return SourceFailed(
            f"{cluster}: {choice}, after {WAIT_SECONDS:.0f} s of waiting",
            f"check its status: kubectl get clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}",
        )

    result = poll(
        choose, until=lambda choice: isinstance(choice, PostgresInstance), seconds=WAIT_SECONDS, interval=_POLL_SECONDS
    )
    if isinstance(result, SourceFailed):
        raise result
    return result


def current_primary(kube: KubeApi, cluster: Ref) -> PostgresInstance | str:
    """Return the primary, or the reason why there is none.

    Raises:
        SourceFailed: the cluster does not exist.
    """
    return _current_instance(kube, cluster, "primary")


def is_still_ready(kube: KubeApi, expected: PostgresInstance) -> bool:
    """Return whether the instance is still ready and has kept its role."""
    return expected in ready_instances(expected.cluster, *_get_cluster_and_pods(kube, expected.cluster))


def is_still_running(kube: KubeApi, expected: PostgresInstance) -> bool:
    """Return whether the instance still runs in its role, even if it is too busy for its readiness probe."""
    return expected in _instances(
        expected.cluster, *_get_cluster_and_pods(kube, expected.cluster), include_unready=True
    )


def _current_instance(kube: KubeApi, cluster: Ref, preferred: Role) -> PostgresInstance | str:
    return choose_instance(cluster, *_get_cluster_and_pods(kube, cluster), preferred)


def _get_cluster_and_pods(kube: KubeApi, cluster: Ref) -> tuple[Object, list[Object]]:
    namespace = quote(cluster.namespace, safe="")
    obj = get_if_exists(kube, f"{ROOT}/namespaces/{namespace}/clusters/{quote(cluster.name, safe='')}")
    if obj is None:
        raise SourceFailed(
            f"CloudNativePG cluster {cluster} not found", "fix `databases` in the configuration, or create the cluster"
        )
    query = urlencode({"labelSelector": f"{CLUSTER_LABEL}={cluster.name}"})
    pods: list[Object] = kube.get(f"/api/v1/namespaces/{namespace}/pods?{query}")["items"] or []
    return obj, pods


def ready_instances(cluster: Ref, cluster_object: Object, pods: Iterable[Object]) -> list[PostgresInstance]:
    """Return the ready instances sorted by name, without a primary that is being replaced."""
    return _instances(cluster, cluster_object, pods, include_unready=False)


def _instances(
    cluster: Ref, cluster_object: Object, pods: Iterable[Object], *, include_unready: bool
) -> list[PostgresInstance]:
    status = cluster_object.get("status") or {}
    primary, settled = status.get("currentPrimary"), status.get("targetPrimary") == status.get("currentPrimary")
    instance_names = status.get("instanceNames") or []
    container_ids = {
        pod["metadata"]["name"]: container
        for pod in pods
        if pod["metadata"]["name"] in instance_names
        and (container := _container_id(pod, include_unready=include_unready))
    }
    return [
        PostgresInstance(cluster, name, "primary" if name == primary else "replica", container)
        for name, container in sorted(container_ids.items())
        if name != primary or settled
    ]


def choose_instance(
    cluster: Ref, cluster_object: Object, pods: Iterable[Object], preferred: Role
) -> PostgresInstance | str:
    """Return an instance in the preferred role, else the primary, else the reason why there is none."""
    status = cluster_object.get("status") or {}
    primary, target = status.get("currentPrimary"), status.get("targetPrimary")
    if not primary:
        return "it has no primary yet"
    if target != primary:
        return f"its primary is changing from {primary} to {target}"
    ready = ready_instances(cluster, cluster_object, pods)
    candidates = [instance for role in (preferred, "primary") for instance in ready if instance.role == role]
    return candidates[0] if candidates else f"its primary {primary} is not ready"


def _container_id(pod: Object, *, include_unready: bool) -> str:
    """Return the id of the PostgreSQL container, or an empty string if the container is unusable."""
    if pod["metadata"].get("deletionTimestamp"):
        return ""
    containers = fields.items(pod, "status", "containerStatuses")
    server: Object = next((container for container in containers if container["name"] == CONTAINER), {})
    usable = server.get("ready") or (include_unready and "running" in (server.get("state") or {}))
    return str(server.get("containerID", "")) if usable else ""


def volume_bytes(cluster: Object, section: str = "storage") -> int | None:
    """Return the requested size of a Cluster's ``storage`` or ``walStorage``, or None if it is unknown."""
    storage = fields.mapping(cluster, "spec", section)
    requested = storage.get("size") or fields.at(storage, "pvcTemplate", "resources", "requests", "storage")
    quantity = _QUANTITY.fullmatch(str(requested or ""))
    if quantity is None:
        return None
    power = _UNITS.find(quantity[2][:1].upper()) + 1 if quantity[2] else 0
    return int(Decimal(quantity[1]) * (1024 if quantity[2].endswith("i") else 1000) ** power)
