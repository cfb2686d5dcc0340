"""Read-only collection of the cluster, backup and replication state that the safety checks need."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from drkit.cluster import lease
from drkit.cluster.kube.api import SUSPENDED_ANNOTATION, KubeApi, KubeClient
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.sql.pod_client import PodClient
from drkit.cluster.sql.session import StatementFailed
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.pods import BudgetView, PodView
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.findings import Finding
from drkit.common.text_format import first_lines
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.config.sections import DrillsConfig
from drkit.drill.cluster_health import health_problem, health_subject
from drkit.drill.faults.base import FaultAssessment
from drkit.drill.pod_spread import find_crowded
from drkit.drill.probes.database import InstanceAccess
from drkit.drill.refusals import BackupAge, BudgetStatus, Preconditions
from drkit.drill.resolved_scenario import Drill, RequestPath
from drkit.drill.snapshot import ClusterSnapshot
from drkit.providers.power_control import PowerControl
from drkit.vault.points import selection
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.model import Point

BACKUP_LIMIT = 26 * 3600.0
"""The default of ``drills.backup_limit`` in seconds: one day, plus two hours for the next backup."""
_MAX_LISTED = 3

_MAX_LAG_BYTES = 16 * 1024 * 1024
"""One WAL segment."""
_CATCH_UP_SECONDS = 20.0
_POLL_SECONDS = 1.0
_STREAMING_QUERY = f"""select application_name from pg_catalog.pg_stat_replication
 where state = 'streaming' and pg_catalog.pg_wal_lsn_diff(
 case when pg_catalog.pg_is_in_recovery() then pg_catalog.pg_last_wal_receive_lsn()
 else pg_catalog.pg_current_wal_lsn() end, flush_lsn) <= {_MAX_LAG_BYTES}"""  # noqa: S608 - a constant


def collect_preconditions(
    snapshot: ClusterSnapshot,
    drills: DrillsConfig,
    now: datetime,
    *,
    disposable: bool,
    api: KubeApi,
    read_catalog: Callable[[], Catalog],
    configured_sources: Collection[str] = (),
    holder: str = "",
) -> Preconditions:
    """Return the preconditions that do not depend on the scenario.

    Args:
        read_catalog: called only if the age of the backup is limited.
        configured_sources: the sources that must have a backup.
        holder: this process's lease identity, if it already holds the lease.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: access to the lease is denied.
    """
    current = lease.read_holder(api)
    limit = drills.backup_limit if drills.backup_limit is not None or disposable else BACKUP_LIMIT
    return Preconditions(
        now=now,
        disposable=disposable,
        allowed=tuple(drills.allow),
        members=tuple(snapshot.etcd_members),
        lease_holder=None if current is not None and current.holder == holder else current,
        hours=drills.hours,
        watchdog=_node_name(drills.watchdog or "", snapshot.nodes),
        backup=BackupAge() if limit is None else _read_backup_age(read_catalog, configured_sources, limit),
        budgets=tuple(budget_status(budget, snapshot.pods) for budget in snapshot.budgets),
        asynchronous=asynchronous_clusters(snapshot),
    )


def find_mismatched_servers(
    power: PowerControl | None, drill: Drill, assessments: Sequence[FaultAssessment], nodes: Iterable[NodeView]
) -> tuple[str, ...]:
    """Describe the targeted provider servers that share no address with the node of the same name.

    Raises:
        ProviderFailed: the provider does not respond.
    """
    addresses_by_node = {node.name: node.all_addresses for node in nodes}
    mismatches = []
    for injection, assessment in zip(drill.injections, assessments, strict=True):
        if power is None or assessment.obstacle or not assessment.needs_watchdog:
            continue
        node_addresses = addresses_by_node.get(injection.target, set())
        server_addresses = power.addresses(injection.target)
        if not is_same_machine(node_addresses, server_addresses):
            details = (
                f"{', '.join(sorted(server_addresses)) or 'none'}, "
                f"and the node {', '.join(sorted(node_addresses)) or 'none'}"
            )
            mismatches.append(f"{injection.target} of {power.name} has the addresses {details}")
    return tuple(mismatches)


def is_same_machine(node_addresses: Iterable[str], server_addresses: Iterable[str]) -> bool:
    """Return whether one of a node's addresses lies in a server's addresses or ranges."""
    ranges = [ip_network(address, strict=False) for address in server_addresses]
    return any(_in_ranges(address, ranges) for address in node_addresses)


def _in_ranges(text: str, ranges: Iterable[IPv4Network | IPv6Network]) -> bool:
    try:
        address = ip_address(text)
    except ValueError:  # a node's addresses include its host name
        return False
    return any(address in network for network in ranges)


def find_local_node(nodes: Mapping[str, Node], pods: Iterable[PodView], pod: str) -> str:
    """Return the node that drkit runs on, directly or in the pod ``pod``, or an empty string."""
    pod_nodes = (candidate.node for candidate in pods if pod and candidate.name == pod)
    return next((name for name, node in nodes.items() if isinstance(node, LocalNode)), "") or next(pod_nodes, "")


def unfinished_restores(cluster: ClusterView) -> tuple[str, ...]:
    """Describe a running or interrupted restore, detected by the workloads that it suspended."""
    owners = (*cluster.poolers, *cluster.workloads)
    suspended = [owner.subject for owner in owners if SUSPENDED_ANNOTATION in owner.annotations]
    names = ", ".join(first_lines(suspended, _MAX_LISTED))
    return (f"suspended until the remaining data is restored: {names}",) if suspended else ()


def find_missing_redundancy(cluster: ClusterView, paths: Collection[RequestPath]) -> tuple[str, ...]:
    """Describe the probed workloads whose pods share one node, and the databases that would lose every instance."""
    lost = {ref for path in paths for ref in path.databases if ref in path.lost}
    # Faults that follow each other may hit every instance without harm.
    alone = [view for view in cluster.postgres if view.ref in lost and len(set(cluster.nodes_of(view))) == 1]
    return (
        *find_crowded(cluster, {ref for path in paths for ref in path.workloads}),
        *(f"{health_subject(view)} has no instance on another node" for view in alone),
    )


def asynchronous_clusters(cluster: ClusterView) -> dict[Ref, str]:
    """Return the primary's node for each CloudNativePG cluster with asynchronous replicas."""
    nodes = {pod.ref: pod.node for pod in cluster.pods}
    return {
        database.ref: node
        for database in cluster.postgres
        if database.has_asynchronous_replicas and (node := nodes.get(Ref(database.namespace, database.current_primary)))
    }


def _node_name(host: str, nodes: Iterable[NodeView]) -> str:
    """Return the name of the node with this address, or ``host`` if there is none."""
    return next((node.name for node in nodes if host in node.all_addresses), host)


def affected_hosts(drill: Drill, watchdog: str | None, nodes: Iterable[NodeView]) -> frozenset[str]:
    """Return the drill's targets, including the watchdog's configured name if it is one of them."""
    targets = {injection.target for injection in drill.injections}
    return frozenset(targets | {watchdog} if watchdog and _node_name(watchdog, nodes) in targets else targets)


def budget_status(budget: BudgetView, pods: Iterable[PodView]) -> BudgetStatus:
    """Return a PodDisruptionBudget with the number of its evictable pods on each node."""
    evictable = (pod for pod in pods if pod.node and pod.is_evictable and not pod.terminating)
    pods_by_node = Counter(pod.node for pod in evictable if budget.covers(pod.namespace, pod.labels))
    return BudgetStatus(budget.ref, budget.disruptions_allowed, pods_by_node)


def _read_backup_age(
    read_catalog: Callable[[], Catalog], configured_sources: Collection[str], limit: float
) -> BackupAge:
    try:
        return verified_backup_age(read_catalog(), limit, configured_sources)
    except DrkitError as error:
        return BackupAge(error=error.message, limit=limit)


def verified_backup_age(catalog: Catalog, limit: float | None, configured_sources: Collection[str] = ()) -> BackupAge:
    """Return the oldest among the newest verified backups of each source, since a drill risks them all.

    Databases and the cluster have separate recovery points. The current sources of a kind are therefore those that the
    newest point of that kind stored or failed to store.

    Args:
        configured_sources: the sources and database servers to back up, to detect those that never were.
    """
    kind_by_source = {source.name: source.kind for point in catalog.points for source in point.summary.sources}
    kinds = set(kind_by_source.values())
    missing = [name for name in configured_sources if not any(_belongs_to(stored, name) for stored in kind_by_source)]
    if missing or not kinds:
        reason = f"{min(missing)} is not in any recovery point" if kinds else "there is no recovery point"
        cause = f": {catalog.problems[0].message}" if catalog.problems else ""
        return BackupAge(error=reason + cause, limit=limit)
    times = []
    for name in sorted({name for kind in kinds for name in _current_sources(catalog.points, kind)}):
        verified = [point for point in catalog.points if name in point.verification_times()]
        newest = next((point for point in verified if _is_available(point, name)), None)
        if newest is None:
            reason = "is not in a reachable vault" if verified else "has no verified recovery point (drkit verify)"
            return BackupAge(error=f"{name} {reason}", limit=limit)
        times.append(newest.created)
    return BackupAge(min(times), limit=limit)


def _belongs_to(name: str, configured: str) -> bool:
    """Return whether a source is the configured one or a database of the configured server."""
    return name == configured or ("/" in configured and selection.belongs_to(name, configured))


def _is_available(point: Point, name: str) -> bool:
    return any(
        source.name == name and source.vault not in point.unreachable_vaults for source in point.complete_sources
    )


def _current_sources(points: Iterable[Point], kind: str) -> set[str]:
    """Return the sources of a kind in the newest point that has any."""
    for point in points:
        names = {source.name for source in point.summary.sources if source.kind == kind}
        if names:
            return names
    return set()


def replication_problems(kube: KubeClient, snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Yield a problem for each cluster with lagging replicas, skipping clusters that cannot be queried.

    CloudNativePG reports a replica as ready even if it has stopped replicating. A failover to it would lose every write
    since then.
    """
    for cluster in snapshot.databases:
        replicas = [name for name in snapshot.instances(cluster) if name != cluster.primary]
        if not cluster.primary or not replicas:
            continue
        try:
            lagging = lagging_replicas(PodClient(kube, cluster.namespace, cluster.primary, "postgres"), replicas)
        except (SourceFailed, StatementFailed):
            continue
        if lagging:
            message = (
                f"has replicas that lag behind {cluster.primary}: {', '.join(lagging)}; a failover would lose data"
            )
            yield health_problem(health_subject(cluster), message)


def lagging_replicas(primary: InstanceAccess, replicas: Sequence[str]) -> list[str]:
    """Return the replicas, by ``application_name``, that do not catch up in time.

    Raises:
        SourceFailed: the primary does not respond.
        StatementFailed: the query failed.
    """
    session = primary.connect()
    try:
        streaming = poll(
            lambda: {str(name) for (name,) in session.execute(_STREAMING_QUERY)},
            until=lambda names: names.issuperset(replicas),
            seconds=_CATCH_UP_SECONDS,
            interval=_POLL_SECONDS,
        )
        return [replica for replica in replicas if replica not in streaming]
    finally:
        session.close()
