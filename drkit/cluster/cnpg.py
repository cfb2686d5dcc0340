"""Find CloudNativePG clusters and choose the instance to back up."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal
from urllib.parse import quote, urlencode

from drkit import process
from drkit.cluster.kube import get_if_there, list_if_served
from drkit.errors import KubeUnreachable, SourceFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from drkit.cluster.kube import Api, Object

ROOT = "/apis/postgresql.cnpg.io/v1"
CLUSTER_LABEL = "cnpg.io/cluster"
POOLER_LABEL = "cnpg.io/poolerName"
CONTAINER = "postgres"
WAIT_SECONDS = 120.0
"""How long to wait for a primary. A failover with default settings takes about a minute."""
_LOOK_SECONDS = 1.0
# Client errors, in the C locale, that indicate a server shutdown, restart or failover.
_LEFT = re.compile(
    r"terminating connection|server closed the connection|connection to server was lost|the connection was lost"
    r"|is shutting down|is starting up|in recovery mode|conflict with recovery|invalid snapshot identifier"
    r"|in a read-only transaction"  # the server was demoted, or its role is undecided
    r"|connection to server on socket \S+ failed: (No such file or directory|Connection refused)"
)

Role = Literal["primary", "replica"]


@dataclass(frozen=True, order=True)
class PostgresCluster:
    """The name of a CloudNativePG cluster."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True)
class Instance:
    """A running PostgreSQL server. ``container_id`` changes with every restart."""

    cluster: PostgresCluster
    pod: str
    role: Role
    container_id: str


def clusters(kube: Api) -> list[PostgresCluster]:
    """Return the clusters of all namespaces, or an empty list if CloudNativePG is not installed."""
    objects = list_if_served(kube, f"{ROOT}/clusters")
    return sorted(PostgresCluster(obj["metadata"]["namespace"], obj["metadata"]["name"]) for obj in objects)


def instance(
    kube: Api, cluster: PostgresCluster, wanted: Role, *, pause: Callable[[float], None] = process.pause
) -> Instance:
    """Return the instance to back up, waiting through a failover or an API server restart.

    Raises:
        SourceFailed: the cluster does not exist, or had no primary within ``WAIT_SECONDS``.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            choice = _now(kube, cluster, wanted)
        except KubeUnreachable:
            if time.monotonic() > deadline:
                raise
            choice = "the API server is unreachable"
        if isinstance(choice, Instance):
            return choice
        if time.monotonic() > deadline:
            raise SourceFailed(
                f"{cluster}: {choice}, after {WAIT_SECONDS:.0f} s of waiting",
                f"check its status: kubectl get clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}",
            )
        pause(_LOOK_SECONDS)


def primary_now(kube: Api, cluster: PostgresCluster) -> Instance | str:
    """Return the primary, or the reason why there is none.

    Raises:
        SourceFailed: the cluster does not exist.
    """
    return _now(kube, cluster, "primary")


def says_that_it_left(message: str) -> bool:
    """Return whether an error message indicates a server shutdown, restart or failover."""
    return _LEFT.search(message) is not None


def is_still(kube: Api, read: Instance) -> bool:
    """Return whether the instance is still ready and has kept its role."""
    return read in ready(read.cluster, *_asked(kube, read.cluster))


def runs_on(kube: Api, read: Instance) -> bool:
    """Return whether the instance still runs in its role, even if it is too busy for its readiness probe."""
    return read in _instances(read.cluster, *_asked(kube, read.cluster), busy=True)


def _now(kube: Api, cluster: PostgresCluster, wanted: Role) -> Instance | str:
    return choose(cluster, *_asked(kube, cluster), wanted)


def _asked(kube: Api, cluster: PostgresCluster) -> tuple[Object, list[Object]]:
    namespace = quote(cluster.namespace, safe="")
    obj = get_if_there(kube, f"{ROOT}/namespaces/{namespace}/clusters/{quote(cluster.name, safe='')}")
    if obj is None:
        raise SourceFailed(
            f"CloudNativePG cluster {cluster} not found", "fix `databases` in the configuration, or create the cluster"
        )
    query = urlencode({"labelSelector": f"{CLUSTER_LABEL}={cluster.name}"})
    pods: list[Object] = kube.get(f"/api/v1/namespaces/{namespace}/pods?{query}")["items"] or []
    return obj, pods


def ready(cluster: PostgresCluster, found: Object, pods: Iterable[Object]) -> list[Instance]:
    """Return the ready instances sorted by name, without a primary that is being replaced."""
    return _instances(cluster, found, pods, busy=False)


def _instances(cluster: PostgresCluster, found: Object, pods: Iterable[Object], *, busy: bool) -> list[Instance]:
    status = found.get("status") or {}
    primary, settled = status.get("currentPrimary"), status.get("targetPrimary") == status.get("currentPrimary")
    instance_names = status.get("instanceNames") or []
    container_ids = {
        pod["metadata"]["name"]: container
        for pod in pods
        if pod["metadata"]["name"] in instance_names and (container := _container_id(pod, busy=busy))
    }
    return [
        Instance(cluster, name, "primary" if name == primary else "replica", container)
        for name, container in sorted(container_ids.items())
        if name != primary or settled
    ]


def choose(cluster: PostgresCluster, found: Object, pods: Iterable[Object], wanted: Role) -> Instance | str:
    """Return an instance in the preferred role, else the primary, else the reason why there is none."""
    status = found.get("status") or {}
    primary, target = status.get("currentPrimary"), status.get("targetPrimary")
    if not primary:
        return "it has no primary yet"
    if target != primary:
        return f"its primary is changing from {primary} to {target}"
    readable = ready(cluster, found, pods)
    candidates = [item for item in readable if item.role == wanted] + [item for item in readable if item.role == "primary"]
    return candidates[0] if candidates else f"its primary {primary} is not ready"


def _container_id(pod: Object, *, busy: bool) -> str:
    """Return the id of the PostgreSQL container, or an empty string if the container is unusable."""
    if pod["metadata"].get("deletionTimestamp"):
        return ""
    containers = (pod.get("status") or {}).get("containerStatuses") or []
    server: Object = next((container for container in containers if container["name"] == CONTAINER), {})
    usable = server.get("ready") or (busy and "running" in (server.get("state") or {}))
    return str(server.get("containerID", "")) if usable else ""
