"""Failure paths for each kind of probe: HTTP and TCP, DNS, the Kubernetes API and PostgreSQL.

Two effects are not modeled. An ingress that retries on another pod shortens outages. An ingress that reaches its pods
through kube-proxy on other nodes has the same outage as the application.
"""

from __future__ import annotations

from drkit.audit import outage_model
from drkit.audit.outage_model import (
    DRAINED,
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    POOLER,
    RO,
    RW,
    TARGET_REMOVED,
    DurationRange,
    FailureCase,
    FailurePath,
    ProbeTarget,
    R,
    as_optional,
    until_reverted,
)
from drkit.audit.settings.timing_model import DatabaseTiming, PoolerTiming, TimingSettings, WorkloadTiming
from drkit.drill.resolved_scenario import SQL_WRITE
from drkit.drill.verdict import BALANCER, DETECTION, ENDPOINTS, PROMOTION, RECONNECTION, REPLICATION, RESCHEDULING

_TARGET_UPDATE = DurationRange(0, 1)
"""Time until a load balancer applies a change of its targets."""

_DELETION_DETECTED = DurationRange(0, 3)
_STAND_IN_SYNCHRONOUS = DurationRange(3, 12)
"""Time until Patroni stops waiting for a replica: ``wal_sender_timeout`` of 5 s plus one loop."""
_MIN_FAILOVER_INSTANCES = 2


def http_paths(settings: TimingSettings, target: ProbeTarget, failure: FailureCase) -> list[FailurePath]:
    """Return the failure paths of HTTP and TCP probes: load balancer to node, and node to pod."""
    backend = next((workload for workload in settings.workloads if str(workload) == target.workload), None)
    lookups = dns_lookup_paths(settings, failure) if backend is not None else []
    return [
        *_load_balancer_paths(settings, target, failure, backend),
        *_service_paths(settings, failure, backend),
        *lookups,
    ]


def _load_balancer_paths(
    settings: TimingSettings, target: ProbeTarget, failure: FailureCase, backend: WorkloadTiming | None
) -> list[FailurePath]:
    check = next((check for check in settings.checks if check.port == target.port), None)
    if check is None or failure.node not in check.targets:
        return []
    share = 1 / len(check.targets)
    if failure.kind == TARGET_REMOVED:
        return [FailurePath(((BALANCER, _TARGET_UPDATE),), share, round_robin=True)]
    if failure.kind == NODE_ISOLATED:
        return _isolated_target_paths(failure, backend, share)
    if failure.kind != NODE_DOWN:
        return []
    if share == 1:
        return [until_reverted(failure.duration, outage_model.refusing_target_time(check))]
    return [FailurePath(((BALANCER, outage_model.unresponsive_target_time(check)),), share, round_robin=True)]


def _isolated_target_paths(failure: FailureCase, backend: WorkloadTiming | None, share: float) -> list[FailurePath]:
    """Model an isolated target: it passes health checks but cannot forward requests to other nodes."""
    path = until_reverted(failure.duration, share=share, round_robin=True)
    if backend is None or set(backend.nodes) != {failure.node}:
        return [path]
    # The local pod still responds, unless it needs a database on another node.
    return [as_optional(path)] if backend.database_services else []


def _service_paths(
    settings: TimingSettings, failure: FailureCase, workload: WorkloadTiming | None
) -> list[FailurePath]:
    if workload is None or failure.kind == TARGET_REMOVED:
        return []
    if failure.kind == POD_DELETED:
        return [_pod_deletion_path(workload, all_pods=failure.all_pods)] if failure.pod_owner == str(workload) else []
    affected = sum(node == failure.node for node in workload.nodes)
    return [_node_loss_path(settings, failure, workload, affected / len(workload.nodes))] if affected else []


def _node_loss_path(
    settings: TimingSettings, failure: FailureCase, workload: WorkloadTiming, share: float
) -> FailurePath:
    """Model a workload that had ``share`` of its pods on the failed node."""
    if failure.kind == DRAINED:
        if share < 1:
            return FailurePath(((ENDPOINTS, outage_model.ENDPOINT_REMOVAL),), share)
        return FailurePath(((RESCHEDULING, outage_model.pod_ready_time(workload)),))
    detection = outage_model.node_detection_time(settings, failure.node)
    if detection is None:
        return until_reverted(failure.duration, outage_model.REBOOT, share)
    if share < 1:
        return FailurePath(((DETECTION, detection), (ENDPOINTS, outage_model.ENDPOINT_REMOVAL)), share)
    eviction = workload.eviction.value
    if eviction > failure.duration:
        # The node returns before its pods are evicted.
        return until_reverted(failure.duration, outage_model.REBOOT)
    return FailurePath(
        (
            (DETECTION, detection),
            (RESCHEDULING, DurationRange(eviction, eviction) + outage_model.pod_ready_time(workload)),
        )
    )


def _pod_deletion_path(workload: WorkloadTiming, *, all_pods: bool) -> FailurePath:
    """Model a deleted pod, which may exit before all nodes have removed its endpoint."""
    if len(workload.nodes) > 1 and not all_pods:
        return FailurePath(((ENDPOINTS, outage_model.ENDPOINT_REMOVAL),), 1 / len(workload.nodes))
    return FailurePath(
        ((ENDPOINTS, outage_model.ENDPOINT_REMOVAL), (RESCHEDULING, outage_model.pod_ready_time(workload)))
    )


def dns_paths(settings: TimingSettings, failure: FailureCase) -> list[FailurePath]:
    """Return the failure paths from an unaffected node to CoreDNS."""
    return _service_paths(settings, failure, find_coredns(settings))


def dns_lookup_paths(settings: TimingSettings, failure: FailureCase) -> list[FailurePath]:
    """Return the optional paths by which the loss of CoreDNS pods affects clients that resolve names.

    Clients with persistent connections are unaffected. Clients that resolve a name for each request hit the resolver
    timeout of 5 s (resolv.conf(5)) until the endpoints are removed. The settings do not show which kind a client is. If
    the only control-plane node is lost with a CoreDNS pod, that endpoint is never removed.
    """
    if failure.kind not in {POD_DELETED, NODE_DOWN}:
        return []
    return [as_optional(path) for path in dns_paths(settings, failure)]


def find_coredns(settings: TimingSettings) -> WorkloadTiming | None:
    """Return the CoreDNS workload, if there is one."""
    return next((workload for workload in settings.workloads if str(workload) == "kube-system/coredns"), None)


def kube_api_paths(settings: TimingSettings, target: ProbeTarget, failure: FailureCase) -> list[FailurePath]:
    """Return the failure paths of kube-api probes: API server and datastore."""
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED} or failure.node not in settings.servers:
        return []
    remaining = settings.etcd - 1
    without_quorum = settings.etcd > 1 and remaining < settings.etcd // 2 + 1
    server = target.server or settings.servers[0]
    if server == failure.node and (failure.kind == NODE_DOWN or settings.etcd > 1):
        return [until_reverted(failure.duration, outage_model.REBOOT)]
    if without_quorum:
        return [until_reverted(failure.duration, outage_model.etcd_election_time(settings))]
    return [FailurePath(((DETECTION, outage_model.etcd_election_time(settings)),))] if settings.etcd > 1 else []


def sql_paths(settings: TimingSettings, target: ProbeTarget, failure: FailureCase) -> list[FailurePath]:
    """Return the failure paths of SQL probes: pooler or service, server, and synchronous replication."""
    database = next((database for database in settings.databases if str(database) == target.database), None)
    if database is None:
        return []
    pooler = next(
        (pooler for pooler in settings.poolers if pooler.database == target.database and pooler.role == RW),
        None,
    )
    via_pooler = pooler if target.route == POOLER else None
    result: list[FailurePath] = []
    if via_pooler is not None:
        result = [*_pooler_paths(settings, via_pooler, failure), *dns_lookup_paths(settings, failure)]
        result += _pooler_dns_paths(settings, database, via_pooler, failure)
    if target.route in {RW, POOLER}:
        result += _primary_paths(settings, database, via_pooler, failure)
    else:
        result += _replica_paths(settings, database, target.route, failure)
    if target.kind == SQL_WRITE:
        result += _synchronous_paths(settings, database, via_pooler, failure)
    return result


def _pooler_paths(settings: TimingSettings, pooler: PoolerTiming, failure: FailureCase) -> list[FailurePath]:
    """Model pooler pods that keep receiving requests until their endpoints are removed."""
    if failure.kind == POD_DELETED and failure.pod_owner == str(pooler):
        share = 1 / max(1, len(pooler.nodes))
        return [_pooler_eviction_path(share)]
    affected = sum(node == failure.node for node in pooler.nodes)
    if not affected or failure.kind not in {NODE_DOWN, NODE_ISOLATED, DRAINED}:
        return []
    share = affected / len(pooler.nodes)
    if failure.kind == DRAINED:
        return [_pooler_eviction_path(share)]
    detection = outage_model.node_detection_time(settings, failure.node)
    if share == 1 or detection is None:
        return [until_reverted(failure.duration, outage_model.POD_START, share)]
    return [FailurePath(((DETECTION, detection), (ENDPOINTS, outage_model.ENDPOINT_REMOVAL)), share)]


def _pooler_eviction_path(share: float) -> FailurePath:
    duration = outage_model.ENDPOINT_REMOVAL if share < 1 else outage_model.POD_START
    return FailurePath(((ENDPOINTS, duration),), share)


def _primary_paths(
    settings: TimingSettings, database: DatabaseTiming, pooler: PoolerTiming | None, failure: FailureCase
) -> list[FailurePath]:
    affected = failure.pod_owner == str(database) if failure.kind == POD_DELETED else failure.node == database.primary
    if not affected or not (failure.node or failure.pod_owner):
        return []
    reconnection = reconnection_time(pooler)
    if failure.kind == POD_DELETED:
        promotion = outage_model.PRIMARY_DELETION if database.instances > 1 else outage_model.POD_START
        return [FailurePath(((DETECTION, _DELETION_DETECTED), (PROMOTION, promotion), (RECONNECTION, reconnection)))]
    if failure.kind == DRAINED:
        promotion = outage_model.SWITCHOVER if database.instances > 1 else outage_model.POD_START
        return [FailurePath(((PROMOTION, promotion), (RECONNECTION, reconnection)))]
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED}:
        return []
    detection = outage_model.failover_decision_time(settings, database, failure.node)
    if detection is None or database.instances < _MIN_FAILOVER_INSTANCES or set(database.nodes) == {failure.node}:
        return [until_reverted(failure.duration, outage_model.REBOOT + reconnection)]
    return [FailurePath(((DETECTION, detection), (PROMOTION, outage_model.PROMOTION), (RECONNECTION, reconnection)))]


def _pooler_dns_paths(
    settings: TimingSettings, database: DatabaseTiming, pooler: PoolerTiming, failure: FailureCase
) -> list[FailurePath]:
    """Model PgBouncer resolving the new primary after a CoreDNS pod was lost with the old one.

    Retries from the same port reach the same dead endpoint until it is removed, because of conntrack. The failed lookup
    is then cached. PgBouncer also caches addresses, so there may be no lookup at all (pgbouncer.org/config.html:
    ``dns_nxdomain_ttl``, ``dns_max_ttl``).
    """
    resolvers = find_coredns(settings)
    if resolvers is None or failure.kind not in {NODE_DOWN, NODE_ISOLATED} or failure.node != database.primary:
        return []
    detection = outage_model.node_detection_time(settings, failure.node)
    share = sum(node == failure.node for node in resolvers.nodes) / max(1, len(resolvers.nodes))
    if not share or detection is None:
        return []
    reconnection = DurationRange(0, pooler.nxdomain_ttl.value)
    steps = ((DETECTION, detection), (ENDPOINTS, outage_model.ENDPOINT_REMOVAL), (RECONNECTION, reconnection))
    return [as_optional(FailurePath(steps, share))]


def reconnection_time(pooler: PoolerTiming | None) -> DurationRange:
    """Return the time from a promotion until clients write to the new primary.

    Clients of a service switch with their next connection. PgBouncer opens one server connection at a time: the pending
    attempt must fail, and a pause follows (pgbouncer.org/config.html: ``server_connect_timeout``,
    ``server_login_retry``).
    """
    if pooler is None:
        return outage_model.ENDPOINT_REMOVAL
    return outage_model.ENDPOINT_REMOVAL + DurationRange(0, pooler.connect_timeout.value + pooler.login_retry.value)


def _replica_paths(
    settings: TimingSettings, database: DatabaseTiming, route: str, failure: FailureCase
) -> list[FailurePath]:
    """Model the read services: ``ro`` selects only replicas, ``r`` also the primary."""
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED} or failure.node not in database.nodes:
        return []
    serving = [node for node in database.nodes if route == R or node != database.primary]
    if route == RO and failure.node == database.primary:
        # The promoted replica leaves the service. If it was the only replica, the service has no endpoints.
        return [] if len(serving) > 1 else [until_reverted(failure.duration, outage_model.REBOOT)]
    share = sum(node == failure.node for node in serving) / len(serving)
    detection = outage_model.node_detection_time(settings, failure.node)
    if share == 1 or detection is None:
        return [until_reverted(failure.duration, outage_model.REBOOT, share)]
    return [FailurePath(((DETECTION, detection), (ENDPOINTS, outage_model.ENDPOINT_REMOVAL)), share)]


def commits_wait(database: DatabaseTiming, lost: int) -> bool:
    """Return whether commits wait for one of ``lost`` dead instances, as long as Kubernetes counts these as ready."""
    standbys, replicas = database.standbys, database.instances - 1
    listed = replicas if standbys.listed is None else min(replicas, standbys.listed)
    dead = min(lost, listed)
    return bool(database.synchronous and dead) and listed - dead + standbys.external < standbys.number


def commits_block(database: DatabaseTiming, lost: int) -> bool:
    """Return whether commits wait until one of ``lost`` dead instances is back."""
    surviving = max(0, database.instances - 1 - lost) + database.standbys.external
    return database.synchronous == "required" and surviving < database.standbys.number


def _synchronous_paths(
    settings: TimingSettings, database: DatabaseTiming, pooler: PoolerTiming | None, failure: FailureCase
) -> list[FailurePath]:
    """Return the time in which commits wait for a standby on the failed node.

    CloudNativePG lists every instance whose pod is ready as a standby, and a pod is ready until its node counts as
    lost. So a newly promoted primary waits for the dead one (pkg/postgres/replication/explicit.go).
    """
    if failure.kind == POD_DELETED and failure.pod_owner == str(database) and commits_block(database, 1):
        return [FailurePath(((PROMOTION, outage_model.PRIMARY_DELETION), (REPLICATION, outage_model.POD_START)))]
    count = database.nodes.count(failure.node)
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED, DRAINED} or count in {0, len(database.nodes)}:
        return []
    waits = failure.kind != DRAINED and commits_wait(database, count)
    detection = outage_model.node_detection_time(settings, failure.node)
    if commits_block(database, count) or (waits and detection is None):
        return [until_reverted(failure.duration, outage_model.REBOOT)]
    if not waits or detection is None:
        return []
    if settings.operator is not None and settings.operator.stand_in:
        return [] if failure.node == database.primary else [FailurePath(((REPLICATION, _STAND_IN_SYNCHRONOUS),))]
    # PgBouncer pauses after a login that failed for lack of slots.
    reconnection = outage_model.BACKLOG + DurationRange(0, pooler.login_retry.value if pooler else 0)
    return [FailurePath(((REPLICATION, detection + outage_model.STANDBY_REMOVED), (RECONNECTION, reconnection)))]
