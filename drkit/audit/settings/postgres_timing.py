"""Settings of the CloudNativePG operator, clusters and poolers.

Sources in CloudNativePG: internal/cmd/manager/controller/cmd.go (operator lease), api/v1/cluster_types.go (delays),
pkg/management/postgres/webserver/client/remote/instance.go (status timeout), docs/src/failover.md (primary lease, since
1.30). For poolers: pgbouncer.org/config.html. The lab's stand-in uses Patroni's settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from drkit.audit.audit_snapshot import AuditSnapshot, pod_nodes
from drkit.audit.settings.kubernetes_timing import desired_replicas, read_eviction
from drkit.audit.settings.timing_model import DatabaseTiming, OperatorTiming, PoolerTiming, Standbys, TimingValue
from drkit.cluster.cnpg import CLUSTER_LABEL, POOLER_LABEL, synchronous_mode
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common.config.time_formats import try_parse_duration

STAND_IN: Final = "cnpg-stand-in"
_OPERATOR_NAMES: Final = frozenset({"cloudnative-pg", STAND_IN})
_PRIMARY_LEASE_SINCE: Final = (1, 30, 0)
_STATUS_TIMEOUT: Final = TimingValue(2, "CloudNativePG's timeout for connecting to an instance")


def find_operator_deployment(snapshot: AuditSnapshot) -> Object | None:
    """Return the operator's Deployment, or None if it is not installed."""
    for deployment in snapshot.objects("deployments.apps"):
        names = {fields.labels(deployment).get("app.kubernetes.io/name"), fields.name(deployment)}
        if names & (_OPERATOR_NAMES | {"cnpg-controller-manager"}):
            return deployment
    return None


def read_operator_version(snapshot: AuditSnapshot) -> tuple[int, int, int] | None:
    """Return the operator's version from its image tag."""
    deployment = find_operator_deployment(snapshot)
    containers = fields.items(deployment, "spec", "template", "spec", "containers")
    # Ignore a digest after the tag.
    tagged = fields.text(containers[0], "image").partition("@")[0] if containers else ""
    return fields.parse_version(tagged.rpartition(":")[2])


def read_operator(snapshot: AuditSnapshot, eviction: TimingValue) -> OperatorTiming | None:
    """Return the operator's settings, or None if it is not installed."""
    deployment = find_operator_deployment(snapshot)
    if deployment is None:
        return None
    origin = f"Deployment {fields.qualified_name(deployment)}"
    pod = fields.mapping(deployment, "spec", "template", "spec")
    pods = snapshot.select_pods(fields.namespace(deployment), fields.mapping(deployment, "spec", "selector"))
    raw_args = [arg for container in fields.items(pod, "containers") for arg in fields.items(container, "args")]
    args = [arg for arg in raw_args if isinstance(arg, str)]
    lease = TimingValue(15, "CloudNativePG's default of leader-lease-duration")
    for value in fields.flag_values(args, "leader-lease-duration"):
        if seconds := try_parse_duration(value):
            lease = TimingValue(seconds, origin)
            break
    return OperatorTiming(
        name=fields.name(deployment),
        stand_in=_is_stand_in(deployment),
        replicas=desired_replicas("Deployment", deployment),
        nodes=pod_nodes(pods),
        leader=_leader_node(snapshot, fields.namespace(deployment), pods),
        lease=lease,
        retry=TimingValue(2, "controller-runtime's default"),
        eviction=read_eviction(pod, origin, eviction),
    )


def _is_stand_in(deployment: Object | None) -> bool:
    return deployment is not None and STAND_IN in {
        fields.name(deployment),
        fields.labels(deployment).get("app.kubernetes.io/name"),
    }


def _leader_node(snapshot: AuditSnapshot, namespace: str, pods: Sequence[Object]) -> str:
    """Return the node of the pod that holds a lease. The holder identity starts with the pod's name."""
    for lease in snapshot.objects("leases.coordination.k8s.io"):
        holder = fields.text(lease, "spec", "holderIdentity")
        for pod in pods if fields.namespace(lease) == namespace else ():
            if holder == fields.name(pod) or holder.startswith(f"{fields.name(pod)}_"):
                return fields.text(pod, "spec", "nodeName")
    return ""


def read_databases(snapshot: AuditSnapshot) -> tuple[DatabaseTiming, ...]:
    """Return the settings of all PostgreSQL clusters, sorted by namespace and name."""
    stand_in = _is_stand_in(find_operator_deployment(snapshot))
    version = read_operator_version(snapshot)
    leased = not stand_in and version is not None and version >= _PRIMARY_LEASE_SINCE
    clusters = snapshot.objects("clusters.postgresql.cnpg.io")
    result = [_read_database(snapshot, cluster, leased=leased, stand_in=stand_in) for cluster in clusters]
    return tuple(sorted(result, key=lambda cluster: (cluster.namespace, cluster.name)))


def _read_database(snapshot: AuditSnapshot, cluster: Object, *, leased: bool, stand_in: bool) -> DatabaseTiming:
    namespace, name = fields.namespace(cluster), fields.name(cluster)
    origin = f"Cluster {namespace}/{name}"
    pods = instance_pods(snapshot, cluster)
    primary = fields.text(cluster, "status", "currentPrimary")
    lease = retry = None
    if stand_in:
        lease = TimingValue(20, "Patroni's ttl in the stand-in")
        retry = TimingValue(5, "Patroni's loop_wait in the stand-in")
    elif leased:
        configured = fields.mapping(cluster, "spec", "primaryLease")
        lease = _read_setting(configured, "leaseDurationSeconds", 15, origin)
        retry = _read_setting(configured, "retryPeriodSeconds", 2, origin)
    return DatabaseTiming(
        namespace=namespace,
        name=name,
        instances=int(fields.number(cluster, "spec", "instances") or 1),
        nodes=pod_nodes(pods),
        primary=next((fields.text(pod, "spec", "nodeName") for pod in pods if fields.name(pod) == primary), ""),
        failover_delay=_read_setting(fields.mapping(cluster, "spec"), "failoverDelay", 0, origin),
        status_timeout=_STATUS_TIMEOUT,
        lease=lease,
        lease_retry=retry,
        synchronous=synchronous_mode(cluster),
        standbys=_read_standbys(cluster),
    )


def _read_standbys(cluster: Object) -> Standbys:
    """Read the standby settings as CloudNativePG does (pkg/postgres/replication: explicit.go, legacy.go)."""
    configured = fields.mapping(cluster, "spec", "postgresql", "synchronous")
    legacy = max(fields.integer(cluster, "spec", key) for key in ("minSyncReplicas", "maxSyncReplicas"))
    listed = fields.number(configured, "maxStandbyNamesFromCluster")
    return Standbys(
        number=fields.integer(configured, "number") or legacy,
        listed=None if listed is None else int(listed),
        external=len(fields.items(configured, "standbyNamesPre")) + len(fields.items(configured, "standbyNamesPost")),
    )


def instance_pods(snapshot: AuditSnapshot, cluster: Object) -> list[Object]:
    """Return the pods that run PostgreSQL, without the bootstrap jobs that carry the same cluster label."""
    pods = snapshot.select_pods(fields.namespace(cluster), {"matchLabels": {CLUSTER_LABEL: fields.name(cluster)}})
    return [pod for pod in pods if fields.labels(pod).get("cnpg.io/podRole", "instance") == "instance"]


def _read_setting(spec: dict[str, Any], key: str, default: float, origin: str) -> TimingValue:
    value = fields.number(spec, key)
    if value is None:
        return TimingValue(default, f"CloudNativePG's default of {key}")
    return TimingValue(value, f"{origin}: {key}")


def read_poolers(snapshot: AuditSnapshot) -> tuple[PoolerTiming, ...]:
    """Return the settings of all poolers, sorted by namespace and name."""
    result = [_read_pooler(snapshot, pooler) for pooler in snapshot.objects("poolers.postgresql.cnpg.io")]
    return tuple(sorted(result, key=lambda pooler: (pooler.namespace, pooler.name)))


def _read_pooler(snapshot: AuditSnapshot, pooler: Object) -> PoolerTiming:
    namespace, name = fields.namespace(pooler), fields.name(pooler)
    parameters = fields.mapping(pooler, "spec", "pgbouncer", "parameters")

    def setting(key: str, default: float) -> TimingValue:
        value = try_parse_duration(fields.text(parameters, key))
        if value is None:
            return TimingValue(default, f"PgBouncer's default of {key}")
        return TimingValue(value, f"Pooler {name}")

    connect = setting("server_connect_timeout", 15)
    tcp_timeout = try_parse_duration(fields.text(parameters, "tcp_user_timeout"))  # milliseconds
    if tcp_timeout and tcp_timeout / 1000 < connect.value:
        connect = TimingValue(tcp_timeout / 1000, f"Pooler {name}: tcp_user_timeout")
    return PoolerTiming(
        namespace=namespace,
        name=name,
        database=f"{namespace}/{fields.text(pooler, 'spec', 'cluster', 'name')}",
        role=fields.text(pooler, "spec", "type") or "rw",
        nodes=pod_nodes(snapshot.select_pods(namespace, {"matchLabels": {POOLER_LABEL: name}})),
        connect_timeout=connect,
        login_retry=setting("server_login_retry", 15),
        nxdomain_ttl=setting("dns_nxdomain_ttl", 15),
    )
