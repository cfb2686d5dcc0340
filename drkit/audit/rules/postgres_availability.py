"""Rules for CloudNativePG: instances, replication, operator version and backup connections."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from drkit.audit.node_loss_timing import detection_range, grace_period
from drkit.audit.rules.base import (
    HIGH,
    LOW,
    MEDIUM,
    AuditFinding,
    AuditRule,
    Fix,
    runbook_path,
    shell_command,
    spec_fix,
)
from drkit.audit.rules.failure_timing import SLOW_GRACE
from drkit.audit.snapshot import REPLICATION, AuditSnapshot
from drkit.cluster.kube import fields
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import PostgresView
from drkit.cluster.views.workloads import NAME_LABEL, DeploymentView, WorkloadView
from drkit.common.values import Ref

_RUNBOOK: Final = runbook_path("postgres")
_OPERATOR_NAMES: Final = frozenset({"cloudnative-pg", "cnpg-controller-manager"})
_OLDEST = (1, 25)
_NEWEST = (1, 30)
"""The operator's releases that drkit supports."""
_ISOLATION_CHECK_SINCE: Final = (1, 27, 0)
"""The first release in which a primary detects its isolation (CloudNativePG: docs/src/instance_manager.md)."""
_MAX_LAG_SECONDS: Final = 10.0
_MAX_LAG_BYTES: Final = 16 * 1024 * 1024
"""One WAL segment."""
_PGBOUNCER_PORT: Final = 6432
_ROLE_LABEL: Final = "cnpg.io/instanceRole"
_REPLICA: Final = "replica"

_SUGGESTED_GRACE: Final = 20
_STANDBY_REMOVAL_SECONDS: Final = 9
"""From a standby that is not ready until commits no longer wait for it. An upper estimate, from operator 1.25.1."""


def is_operator(workload: WorkloadView) -> bool:
    """Return whether a workload is CloudNativePG's operator."""
    names = {workload.name, workload.labels.get(NAME_LABEL), workload.pod_labels.get(NAME_LABEL)}
    return isinstance(workload, DeploymentView) and bool(names & _OPERATOR_NAMES)


def _find_operator(snapshot: AuditSnapshot) -> tuple[WorkloadView | None, tuple[int, int, int] | None]:
    """Return the operator, and its version from the image's tag."""
    operator = next(filter(is_operator, snapshot.workloads), None)
    image = operator.containers[0].image if operator and operator.containers else ""
    return operator, fields.parse_version(image.partition("@")[0].rpartition(":")[2])


def _check_single_instance(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for cluster in snapshot.postgres:
        if cluster.instances == 1:
            yield AuditFinding(
                subject=cluster.subject,
                message="one instance: when its node is lost, the database is down until the node is back",
                fix=spec_fix(cluster, "run 2 instances or more", {"instances": 2}),
                data="everything since the last backup, if the volume is local",
            )


def _check_ready_instances(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for cluster in snapshot.postgres:
        ready = cluster.ready_instances
        if ready is not None and ready < cluster.instances:
            yield AuditFinding(
                subject=cluster.subject,
                message=f"only {cluster.readiness} instances are ready: one more failure may take the database down",
                fix=Fix(
                    "inspect the Cluster and its pods, and check for a full disk", commands=_describe_commands(cluster)
                ),
                data="changes that are not replicated",
            )


def _check_asynchronous(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for cluster in snapshot.postgres:
        if cluster.has_asynchronous_replicas:
            spec = {"postgresql": {"synchronous": {"method": "any", "number": 1, "dataDurability": "preferred"}}}
            yield AuditFinding(
                subject=cluster.subject,
                message="replication is asynchronous: losing the primary loses the latest commits",
                fix=spec_fix(
                    cluster, "make commits wait for one replica; drills that allow no data loss need this", spec
                ),
                data="the most recently acknowledged commits",
            )


def _check_operator_version(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    operator, version = _find_operator(snapshot)
    if operator is not None and version is not None and not _OLDEST <= version[:2] <= _NEWEST:
        installed, oldest, newest = (".".join(map(str, numbers)) for numbers in (version, _OLDEST, _NEWEST))
        yield AuditFinding(
            subject=operator.subject,
            message=f"CloudNativePG {installed} runs here and drkit supports {oldest} to {newest}: a restore may fail",
            fix=Fix(
                "use a supported version, or rehearse a restore with this one",
                commands=("drkit rehearse --keep --to <target> --for 4h",),
            ),
            lasting=True,
        )


def _check_barman_in_tree(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for cluster in snapshot.postgres:
        if any(section and section.barman_object_store for section in (cluster.backup, *cluster.external_clusters)):
            yield AuditFinding(
                subject=cluster.subject,
                message="it uses barmanObjectStore, which CloudNativePG has announced to remove in 1.31",
                fix=Fix("migrate to the Barman Cloud plugin (operator 1.26 or later) before you upgrade to 1.31"),
                data="CloudNativePG's own backups and WAL archive, from that upgrade on",
            )


def _check_primary_isolation(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    operator, version = _find_operator(snapshot)
    for cluster in snapshot.postgres:
        disabled = not cluster.isolation_check
        outdated = version is not None and version < _ISOLATION_CHECK_SINCE
        if cluster.instances > 1 and operator is not None and (disabled or outdated):
            reason = (
                "the isolation check is disabled" if disabled else "CloudNativePG before 1.27 has no isolation check"
            )
            yield AuditFinding(
                subject=cluster.subject,
                message=f"an isolated primary keeps committing for its open sessions ({reason})",
                fix=_isolation_fix(cluster, version, outdated=outdated),
                data="commits on the isolated primary, once a replica is promoted",
            )


def _isolation_fix(cluster: PostgresView, version: tuple[int, int, int] | None, *, outdated: bool) -> Fix:
    if outdated:
        advice = f"upgrade the operator from {'.'.join(map(str, version or ()))} to 1.27 or later"
        return Fix(f"{advice}, and leave the isolation check on")
    return spec_fix(cluster, "enable the check", {"probes": {"liveness": {"isolationCheck": {"enabled": True}}}})


def _describe_commands(cluster: PostgresView) -> tuple[str, ...]:
    namespace_args = ("--namespace", cluster.namespace)
    return (
        shell_command("kubectl", "describe", "clusters.postgresql.cnpg.io", cluster.name, *namespace_args),
        shell_command("kubectl", "describe", "pods", *namespace_args, "--selector", f"cnpg.io/cluster={cluster.name}"),
    )


def _check_replication_lag(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    streaming = {(lag.database, lag.instance) for lag in snapshot.replication}
    for lag in snapshot.replication:
        if lag.seconds > _MAX_LAG_SECONDS or lag.size > _MAX_LAG_BYTES:
            message = f"{lag.seconds:.0f} s and {lag.size // 1024 // 1024} MiB behind its primary"
            yield _lag_finding(lag.database, lag.instance, message)
    for cluster in snapshot.postgres:
        for pod in snapshot.pods_of(cluster):
            # A disconnected replica stays ready: CloudNativePG only checks that it has connected once.
            if pod.labels.get(_ROLE_LABEL) == _REPLICA and (cluster.ref, pod.name) not in streaming:
                yield _lag_finding(cluster.ref, pod.name, "no longer streaming from its primary")


def _lag_finding(database: Ref, instance: str, message: str) -> AuditFinding:
    argv = ("kubectl", "logs", instance, "--namespace", database.namespace, "--since", "1h")
    return AuditFinding(
        subject=f"{database}, {instance}",
        message=message,
        fix=Fix("check the replica's disk, network and long-running queries", commands=(shell_command(*argv),)),
        data="changes that no replica has received",
    )


def _check_backup_through_pooler(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    poolers = {pooler.name for pooler in snapshot.poolers}
    for name, host, port in snapshot.connections:
        if port == _PGBOUNCER_PORT or host.partition(".")[0] in poolers:
            yield AuditFinding(
                subject=f"database {name}",
                message=f"the connection string points at a pooler ({host}:{port}): a dump needs a dedicated session",
                fix=Fix(
                    "use the primary's service instead, such as main-db-rw",
                    {"databases": [{"name": name, "dsn": {"env": "<variable with the new string>"}}]},
                    "drkit",
                ),
                data="a dump through a pooler in transaction mode may be inconsistent",
            )


def _check_instances_on_one_node(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for cluster in snapshot.postgres:
        pods = snapshot.pods_of(cluster)
        nodes = [pod.node for pod in pods]
        if cluster.instances > 1 and len(nodes) > 1 and len(set(nodes)) == 1:
            spec = {"affinity": {"enablePodAntiAffinity": True, "podAntiAffinityType": "required"}}
            fix = spec_fix(
                cluster,
                "keep its instances on different nodes; a replica with a local volume only moves when it is recreated: "
                "recreate one at a time, and wait until all are ready again",
                spec,
            )
            replicas = (pod for pod in pods if pod.labels.get(_ROLE_LABEL) == _REPLICA)
            yield AuditFinding(
                subject=cluster.subject,
                message=f"all {len(nodes)} instances are on {nodes[0]}",
                fix=replace(fix, commands=tuple(map(_recreate_replica_command, replicas))),
                data="everything since the last backup, if volumes are local",
            )


def _recreate_replica_command(pod: PodView) -> str:
    """Delete a replica and its volumes like ``kubectl cnpg destroy``, so that the operator replaces it.

    The selector includes the role, so nothing is deleted if the replica has been promoted in the meantime.
    """
    return shell_command(
        *("kubectl", "delete", "persistentvolumeclaims,pods", "--namespace", pod.namespace),
        *("--selector", f"cnpg.io/instanceName={pod.name},{_ROLE_LABEL}={_REPLICA}", "--wait=false"),
    )


RULES: Final = (
    AuditRule("postgres-one-instance", HIGH, "A PostgreSQL cluster has one instance", _RUNBOOK, _check_single_instance),
    AuditRule(
        "postgres-instances-on-one-node",
        HIGH,
        "All instances of PostgreSQL are on one node",
        _RUNBOOK,
        _check_instances_on_one_node,
    ),
    AuditRule(
        "postgres-instance-missing", HIGH, "A PostgreSQL instance is not ready", _RUNBOOK, _check_ready_instances
    ),
    AuditRule("postgres-asynchronous", MEDIUM, "Replication is asynchronous", _RUNBOOK, _check_asynchronous),
    AuditRule(
        "postgres-operator-version",
        LOW,
        "The version of CloudNativePG is not supported",
        _RUNBOOK,
        _check_operator_version,
    ),
    AuditRule(
        "postgres-barman-in-tree",
        LOW,
        "A Cluster uses the deprecated barmanObjectStore",
        _RUNBOOK,
        _check_barman_in_tree,
    ),
    AuditRule(
        "postgres-isolated-primary", MEDIUM, "An isolated primary keeps committing", _RUNBOOK, _check_primary_isolation
    ),
    AuditRule(
        "postgres-replication-lag", HIGH, "A replica is far behind", _RUNBOOK, _check_replication_lag, (REPLICATION,)
    ),
    AuditRule("backup-through-pooler", HIGH, "A backup goes through a pooler", _RUNBOOK, _check_backup_through_pooler),
)


def _most_on_one_node(snapshot: AuditSnapshot, database: PostgresView) -> int:
    return max(Counter(snapshot.nodes_of(database)).values(), default=1)


def _commits_block(database: PostgresView, lost: int) -> bool:
    """Return whether commits wait until one of ``lost`` dead instances is back."""
    surviving = max(0, database.instances - 1 - lost) + database.external_standbys
    return database.requires_standbys and surviving < database.awaited_standbys


def _commits_stall(database: PostgresView, lost: int) -> bool:
    """Return whether commits wait for one of ``lost`` dead instances, as long as Kubernetes counts these as ready."""
    replicas = database.instances - 1
    listed = replicas if database.max_standby_names is None else min(replicas, database.max_standby_names)
    dead = min(lost, listed)
    return dead > 0 and listed - dead + database.external_standbys < database.awaited_standbys


def _enough_instances(database: PostgresView) -> int:
    """Count the primary, the standbys that a commit waits for, and one instance to lose."""
    return max(database.instances, database.awaited_standbys + 2)


def _check_writes_block(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for database in snapshot.postgres:
        if _commits_block(database, _most_on_one_node(snapshot, database)):
            count = _enough_instances(database)
            advice = f"run {count} instances on {count} nodes, or set dataDurability to preferred"
            yield AuditFinding(
                subject=database.subject,
                message=f"commits require {database.awaited_standbys} of {database.instances - 1} replicas:"
                " the loss of one node stops all writes until it is back",
                fix=spec_fix(database, advice, {"instances": count}),
                lasting=True,
            )


def _check_writes_stall(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    grace = grace_period(snapshot).seconds
    if grace <= SLOW_GRACE:
        return
    shortest, longest = _stall_range(snapshot, grace)
    for database in snapshot.postgres:
        lost = _most_on_one_node(snapshot, database)
        if lost < database.instances and not _commits_block(database, lost) and _commits_stall(database, lost):
            yield AuditFinding(
                subject=database.subject,
                message=f"when a node is lost, commits wait {shortest:.0f} to {longest:.0f} s, however early a replica"
                " is promoted: CloudNativePG keeps the lost instance as synchronous standby until the node's grace"
                " period ends, and waiting clients may use up all connection slots",
                fix=Fix(
                    "; ".join(["choose one (the patch is the first)", *_describe_options(snapshot, database)]),
                    {"kube-controller-manager-arg": [f"node-monitor-grace-period={_SUGGESTED_GRACE}s"]},
                    "k3s",
                ),
                seconds=longest,
            )


def _stall_range(snapshot: AuditSnapshot, grace: float) -> tuple[float, float]:
    shortest, longest = detection_range(snapshot, grace)
    return shortest, longest + _STANDBY_REMOVAL_SECONDS


def _describe_options(snapshot: AuditSnapshot, database: PostgresView) -> Iterator[str]:
    shortest, longest = _stall_range(snapshot, _SUGGESTED_GRACE)
    yield (
        f"(1) a {_SUGGESTED_GRACE} s grace period: commits wait {shortest:.0f} to {longest:.0f} s,"
        " price: a node that hangs that long counts as lost"
    )
    count = _enough_instances(database)
    uncapped = "" if database.max_standby_names is None else " without maxStandbyNamesFromCluster"
    yield f"(2) {count} instances on {count} nodes{uncapped}: no wait, price: a node, memory and a volume for each"
    yield "(3) asynchronous replication: no wait, price: a failover loses the last acknowledged commits"


SYNCHRONOUS_RULES: Final = (
    AuditRule("postgres-writes-block", MEDIUM, "The loss of a replica stops writes", _RUNBOOK, _check_writes_block),
    AuditRule(
        "postgres-writes-stall", MEDIUM, "Commits wait until a node counts as lost", _RUNBOOK, _check_writes_stall
    ),
)
