"""Settings of the CloudNativePG operator, clusters and poolers.

Sources in CloudNativePG: internal/cmd/manager/controller/cmd.go (operator lease), api/v1/cluster_types.go (delays),
pkg/management/postgres/webserver/client/remote/instance.go (status timeout), docs/src/failover.md (primary lease, since
1.30). For poolers: pgbouncer.org/config.html. The lab's stand-in uses Patroni's settings.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.cluster.cnpg import CLUSTER_LABEL, POOLER_LABEL
from drkit.config.times import length
from drkit.posture.reading.workloads import replicas, stays
from drkit.posture.settings import Database, Operator, Pooler, Setting, Standbys
from drkit.posture.snapshot import nodes_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cluster.kube import Object
    from drkit.posture.snapshot import Snapshot

STAND_IN: Final = "cnpg-stand-in"
_NAMES: Final = frozenset({"cloudnative-pg", STAND_IN})
_LEASED: Final = (1, 30, 0)
_STATUS: Final = Setting(2, "CloudNativePG's timeout for connecting to an instance")


def operator_deployment(snapshot: Snapshot) -> Object | None:
    """Return the operator's Deployment, or None if it is not installed."""
    for deployment in snapshot.of("deployments.apps"):
        names = {fields.labels(deployment).get("app.kubernetes.io/name"), fields.name(deployment)}
        if names & (_NAMES | {"cnpg-controller-manager"}):
            return deployment
    return None


def operator_version(snapshot: Snapshot) -> tuple[int, int, int] | None:
    """Return the operator's version from its image tag."""
    deployment = operator_deployment(snapshot)
    containers = fields.items(deployment, "spec", "template", "spec", "containers")
    # Ignore a digest after the tag.
    tagged = fields.text(containers[0], "image").partition("@")[0] if containers else ""
    return fields.version(tagged.rpartition(":")[2])


def operator(snapshot: Snapshot, eviction: Setting) -> Operator | None:
    """Return the operator's settings, or None if it is not installed."""
    deployment = operator_deployment(snapshot)
    if deployment is None:
        return None
    origin = f"Deployment {fields.namespace(deployment)}/{fields.name(deployment)}"
    pod = fields.mapping(deployment, "spec", "template", "spec")
    pods = snapshot.pods_of(fields.namespace(deployment), fields.mapping(deployment, "spec", "selector"))
    raw_args = [arg for container in fields.items(pod, "containers") for arg in fields.items(container, "args")]
    args = [arg for arg in raw_args if isinstance(arg, str)]
    lease = next((seconds for value in fields.options(args, "leader-lease-duration") if (seconds := _number(value))), None)
    return Operator(
        name=fields.name(deployment),
        stand_in=_is_stand_in(deployment),
        replicas=replicas("Deployment", deployment),
        nodes=nodes_of(pods),
        leader=_leader(snapshot, fields.namespace(deployment), pods),
        lease=Setting(15, "CloudNativePG's default of leader-lease-duration")
        if lease is None
        else Setting(lease, origin),
        retry=Setting(2, "controller-runtime's default"),
        eviction=stays(pod, origin, eviction),
    )


def _is_stand_in(deployment: Object | None) -> bool:
    return deployment is not None and STAND_IN in {
        fields.name(deployment),
        fields.labels(deployment).get("app.kubernetes.io/name"),
    }


def _number(written: str) -> float | None:
    return length(written)


def _leader(snapshot: Snapshot, namespace: str, pods: Sequence[Object]) -> str:
    """Return the node of the pod that holds a lease. The holder identity starts with the pod's name."""
    for lease in snapshot.of("leases.coordination.k8s.io"):
        holder = fields.text(lease, "spec", "holderIdentity")
        for pod in pods if fields.namespace(lease) == namespace else ():
            if holder == fields.name(pod) or holder.startswith(f"{fields.name(pod)}_"):
                return fields.text(pod, "spec", "nodeName")
    return ""


def databases(snapshot: Snapshot) -> tuple[Database, ...]:
    """Return the settings of all PostgreSQL clusters, sorted by namespace and name."""
    stand_in = _is_stand_in(operator_deployment(snapshot))
    version = operator_version(snapshot)
    leased = not stand_in and version is not None and version >= _LEASED
    result = [_database(snapshot, cluster, leased=leased, stand_in=stand_in) for cluster in _clusters(snapshot)]
    return tuple(sorted(result, key=lambda cluster: (cluster.namespace, cluster.name)))


def _clusters(snapshot: Snapshot) -> tuple[Object, ...]:
    return snapshot.of("clusters.postgresql.cnpg.io")


def _database(snapshot: Snapshot, cluster: Object, *, leased: bool, stand_in: bool) -> Database:
    namespace, name = fields.namespace(cluster), fields.name(cluster)
    origin = f"Cluster {namespace}/{name}"
    pods = instances(snapshot, cluster)
    primary = fields.text(cluster, "status", "currentPrimary")
    lease = retry = None
    if stand_in:
        lease = Setting(20, "Patroni's ttl in the stand-in")
        retry = Setting(5, "Patroni's loop_wait in the stand-in")
    elif leased:
        configured = fields.mapping(cluster, "spec", "primaryLease")
        lease = _setting(configured, "leaseDurationSeconds", 15, origin)
        retry = _setting(configured, "retryPeriodSeconds", 2, origin)
    return Database(
        namespace=namespace,
        name=name,
        instances=int(fields.number(cluster, "spec", "instances") or 1),
        nodes=nodes_of(pods),
        primary=next((fields.text(pod, "spec", "nodeName") for pod in pods if fields.name(pod) == primary), ""),
        failover_delay=_setting(fields.mapping(cluster, "spec"), "failoverDelay", 0, origin),
        switchover_delay=_setting(fields.mapping(cluster, "spec"), "switchoverDelay", 3600, origin),
        status_timeout=_STATUS,
        lease=lease,
        lease_retry=retry,
        synchronous=synchronous(cluster),
        standbys=_standbys(cluster),
    )


def _standbys(cluster: Object) -> Standbys:
    """Read the standby settings as CloudNativePG does (pkg/postgres/replication: explicit.go, legacy.go)."""
    configured = fields.mapping(cluster, "spec", "postgresql", "synchronous")
    legacy = max(fields.whole(cluster, "spec", key) for key in ("minSyncReplicas", "maxSyncReplicas"))
    listed = fields.number(configured, "maxStandbyNamesFromCluster")
    return Standbys(
        number=fields.whole(configured, "number") or legacy,
        listed=None if listed is None else int(listed),
        external=len(fields.items(configured, "standbyNamesPre")) + len(fields.items(configured, "standbyNamesPost")),
    )


def synchronous(cluster: Object) -> str:
    """Return a Cluster's data durability, ``required`` or ``preferred``; empty for asynchronous replication.

    The legacy settings ``minSyncReplicas`` and ``maxSyncReplicas`` behave like ``preferred``.
    """
    if fields.number(cluster, "spec", "postgresql", "synchronous", "number"):
        return fields.text(cluster, "spec", "postgresql", "synchronous", "dataDurability") or "required"
    return "preferred" if _standbys(cluster).number else ""


def instances(snapshot: Snapshot, cluster: Object) -> list[Object]:
    """Return the pods that run PostgreSQL, without the bootstrap jobs that carry the same cluster label."""
    pods = snapshot.pods_of(fields.namespace(cluster), {"matchLabels": {CLUSTER_LABEL: fields.name(cluster)}})
    return [pod for pod in pods if fields.labels(pod).get("cnpg.io/podRole", "instance") == "instance"]


def _setting(given: dict[str, Any], key: str, default: float, where: str) -> Setting:
    value = fields.number(given, key)
    return Setting(default, f"CloudNativePG's default of {key}") if value is None else Setting(value, f"{where}: {key}")


def poolers(snapshot: Snapshot) -> tuple[Pooler, ...]:
    """Return the settings of all poolers, sorted by namespace and name."""
    result = [_pooler(snapshot, pooler) for pooler in snapshot.of("poolers.postgresql.cnpg.io")]
    return tuple(sorted(result, key=lambda pooler: (pooler.namespace, pooler.name)))


def _pooler(snapshot: Snapshot, pooler: Object) -> Pooler:
    namespace, name = fields.namespace(pooler), fields.name(pooler)
    parameters = fields.mapping(pooler, "spec", "pgbouncer", "parameters")

    def setting(key: str, default: float) -> Setting:
        value = _number(fields.text(parameters, key))
        return Setting(default, f"PgBouncer's default of {key}") if value is None else Setting(value, f"Pooler {name}")

    connect = setting("server_connect_timeout", 15)
    tcp_timeout = _number(fields.text(parameters, "tcp_user_timeout"))  # milliseconds
    if tcp_timeout and tcp_timeout / 1000 < connect.value:
        connect = Setting(tcp_timeout / 1000, f"Pooler {name}: tcp_user_timeout")
    return Pooler(
        namespace=namespace,
        name=name,
        database=f"{namespace}/{fields.text(pooler, 'spec', 'cluster', 'name')}",
        role=fields.text(pooler, "spec", "type") or "rw",
        nodes=nodes_of(snapshot.pods_of(namespace, {"matchLabels": {POOLER_LABEL: name}})),
        connect_timeout=connect,
        login_retry=setting("server_login_retry", 15),
        unresolved=setting("dns_nxdomain_ttl", 15),
    )
