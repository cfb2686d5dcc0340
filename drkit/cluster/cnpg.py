"""Find CloudNativePG clusters and choose the instance that a backup, restore or drill connects to.

A *cluster* here is a PostgreSQL cluster, and an *instance* is one of its pods. The cluster's status names a current
and a target primary. They differ during a failover or a switchover, and ``PostgresView.primary`` is then empty.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal
from typing import Literal
from urllib.parse import quote, urlencode

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import CLUSTER_LABEL, PostgresView
from drkit.common.errors import KubeUnreachable, SourceFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll

ROOT = "/apis/postgresql.cnpg.io/v1"
BARMAN_PLUGIN = "barman-cloud.cloudnative-pg.io"
CONTAINER = "postgres"
WAIT_SECONDS = 120.0
"""How long to wait for a primary. A failover with default settings takes about a minute."""
_POLL_SECONDS = 1.0

_QUANTITY = re.compile(r"(?P<number>\d{1,18}(?:\.\d{0,9})?)(?P<unit>|[kMGTPE]|[KMGTPE]i)")
"""A size in Kubernetes' notation, such as ``4096``, ``500M`` or ``1.5Gi``."""
_UNIT_POWERS = {"": 0, "k": 1, "K": 1, "M": 2, "G": 3, "T": 4, "P": 5, "E": 6}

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
    return sorted(view.ref for view in PostgresView.read_all(kube))


def wait_for_primary(kube: KubeApi, cluster: Ref) -> PostgresInstance:
    """Return the ready primary.

    This waits for up to ``WAIT_SECONDS``, through a failover or a restart of the API server.

    Raises:
        SourceFailed: the cluster does not exist, or still has no primary.
        KubeUnreachable: the API server still does not respond.
    """

    def choose() -> PostgresInstance | SourceFailed:
        """Return the instance, or the error to raise if this attempt is the last."""
        try:
            choice = current_primary(kube, cluster)
        except KubeUnreachable as error:  # a kind of SourceFailed; any other error ends the wait at once
            return error

        if isinstance(choice, PostgresInstance):
            return choice
        return SourceFailed(
            f"{cluster}: {choice}, after {WAIT_SECONDS:.0f} s of waiting",
            f"check its status: kubectl get clusters.postgresql.cnpg.io -n {cluster.namespace} {cluster.name}",
        )

    result = poll(
        choose,
        until=lambda choice: isinstance(choice, PostgresInstance),
        seconds=WAIT_SECONDS,
        interval=_POLL_SECONDS,
    )
    if isinstance(result, SourceFailed):
        raise result
    return result


def current_primary(kube: KubeApi, cluster: Ref) -> PostgresInstance | str:
    """Return the ready primary without waiting, or the reason why there is none, such as ``it has no primary yet``.

    Raises:
        SourceFailed: the cluster does not exist.
    """
    view, pods = _get_cluster_and_pods(kube, cluster)
    return choose_primary(cluster, view, pods)


def has_ready_instance(kube: KubeApi, cluster: Ref) -> bool:
    """Return whether any instance is ready, as one is during a failover.

    Raises:
        SourceFailed: the cluster does not exist.
    """
    view, pods = _get_cluster_and_pods(kube, cluster)
    return bool(ready_instances(cluster, view, pods))


def barman_archive(cluster: Object) -> str:
    """Return where a Cluster archives its WAL with Barman, built in or as a plugin; empty if it does not.

    An archive counts even while archiving fails, because it may have worked until after the last dump.
    """
    name = fields.name(cluster)
    if store := fields.mapping(cluster, "spec", "backup", "barmanObjectStore"):
        return f"{fields.text(store, 'destinationPath')}, server {fields.text(store, 'serverName') or name}"

    for plugin in fields.items(cluster, "spec", "plugins"):
        if plugin.get("name") == BARMAN_PLUGIN and plugin.get("enabled") is not False:
            server = fields.text(plugin, "parameters", "serverName") or name
            return f"ObjectStore {fields.text(plugin, 'parameters', 'barmanObjectName')}, server {server}"

    return ""


def is_still_ready(kube: KubeApi, expected: PostgresInstance) -> bool:
    """Return whether the instance is still ready, has kept its role, and has not restarted.

    Raises:
        SourceFailed: the cluster does not exist.
    """
    view, pods = _get_cluster_and_pods(kube, expected.cluster)
    return expected in ready_instances(expected.cluster, view, pods)


def is_still_running(kube: KubeApi, expected: PostgresInstance) -> bool:
    """Return whether the instance still runs in its role, even if it is too busy for its readiness probe.

    Raises:
        SourceFailed: the cluster does not exist.
    """
    view, pods = _get_cluster_and_pods(kube, expected.cluster)
    return expected in _instances(expected.cluster, view, pods, include_unready=True)


def _get_cluster_and_pods(kube: KubeApi, cluster: Ref) -> tuple[PostgresView, list[PodView]]:
    namespace = quote(cluster.namespace, safe="")
    name = quote(cluster.name, safe="")

    obj = get_if_exists(kube, f"{ROOT}/namespaces/{namespace}/clusters/{name}")
    if obj is None:
        raise SourceFailed(
            f"CloudNativePG cluster {cluster} not found", "fix `databases` in the configuration, or create the cluster"
        )

    query = urlencode({"labelSelector": f"{CLUSTER_LABEL}={cluster.name}"})
    pods: list[Object] = kube.get(f"/api/v1/namespaces/{namespace}/pods?{query}")["items"] or []
    return PostgresView.of(obj), [PodView.of(pod) for pod in pods]


def choose_primary(cluster: Ref, view: PostgresView, pods: Iterable[PodView]) -> PostgresInstance | str:
    """Return the ready primary, or the reason why there is none."""
    primary = view.current_primary
    target = view.target_primary
    if not primary:
        return "it has no primary yet"
    if target == "pending":  # the operator's marker, not a pod
        return f"its primary {primary} has failed, and no replica is chosen yet"
    if target != primary:
        return f"its primary is changing from {primary} to {target}"

    for instance in ready_instances(cluster, view, pods):
        if instance.role == "primary":
            return instance

    return f"its primary {primary} is not ready"


def ready_instances(cluster: Ref, view: PostgresView, pods: Iterable[PodView]) -> list[PostgresInstance]:
    """Return the ready instances sorted by name, without a primary that is being replaced."""
    return _instances(cluster, view, pods, include_unready=False)


def _instances(
    cluster: Ref, view: PostgresView, pods: Iterable[PodView], *, include_unready: bool
) -> list[PostgresInstance]:
    instances = []
    for pod in sorted(pods, key=lambda pod: pod.name):
        if pod.name not in view.instance_names:
            continue

        role: Role = "primary" if pod.name == view.current_primary else "replica"
        is_being_replaced = role == "primary" and not view.primary
        if is_being_replaced:
            continue

        container_id = _container_id(pod, include_unready=include_unready)
        if container_id:
            instances.append(PostgresInstance(cluster, pod.name, role, container_id))

    return instances


def _container_id(pod: PodView, *, include_unready: bool) -> str:
    """Return the id of the PostgreSQL container, or an empty string if the container is unusable."""
    postgres = next((container for container in pod.containers if container.name == CONTAINER), None)
    if postgres is None or pod.terminating:
        return ""

    is_usable = postgres.ready or (include_unready and postgres.running is not None)
    return postgres.id if is_usable else ""


def volume_bytes(cluster: Object, section: str = "storage") -> int | None:
    """Return the requested size of a Cluster's ``storage`` or ``walStorage``, or None if it is unknown."""
    storage = fields.mapping(cluster, "spec", section)
    requested = storage.get("size") or fields.at(storage, "pvcTemplate", "resources", "requests", "storage")

    quantity = _QUANTITY.fullmatch(str(requested or ""))
    if quantity is None:
        return None

    unit = quantity["unit"]
    base = 1024 if unit.endswith("i") else 1000
    power = _UNIT_POWERS[unit.removesuffix("i")]
    return int(Decimal(quantity["number"]) * base**power)
