"""Rules for CloudNativePG: instances, replication, operator version and backup connections."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from drkit.audit import failure_paths, outage_model
from drkit.audit.audit_snapshot import BACKUPS, REPLICATION
from drkit.audit.outage_model import NODE_DOWN, FailureCase, ProbeTarget
from drkit.audit.predict import FAILURE_SECONDS, predict_outage
from drkit.audit.rules.failure_timing import SLOW_GRACE
from drkit.audit.rules.rule import (
    CNPG_API_VERSION,
    HIGH,
    LOW,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    object_patch,
    runbook_path,
    shell_command,
)
from drkit.audit.settings.postgres_timing import find_operator_deployment, instance_pods, read_operator_version
from drkit.audit.settings.timing_model import DatabaseTiming, TimingSettings, apply_overrides
from drkit.cluster.cnpg import synchronous_mode
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.drill.resolved_scenario import SQL_WRITE

_RUNBOOK: Final = runbook_path("postgres")
_OLDEST, _NEWEST = (1, 25), (1, 30)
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


def _clusters(context: RuleInput) -> Iterator[tuple[str, int, Object]]:
    for cluster in context.snapshot.objects("clusters.postgresql.cnpg.io"):
        count = int(fields.number(cluster, "spec", "instances") or 1)
        yield f"Cluster {fields.qualified_name(cluster)}", count, cluster


def _cluster_fix(cluster: Object, advice: str, spec: dict[str, Any]) -> Fix:
    return Fix(
        advice,
        object_patch(CNPG_API_VERSION, "Cluster", fields.namespace(cluster), fields.name(cluster), spec=spec),
        "apply",
    )


def _check_single_instance(context: RuleInput) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(context):
        if count == 1:
            yield Finding(
                subject,
                "one instance: when its node is lost, the database is down until the node is back",
                _cluster_fix(cluster, "run 2 instances or more", {"instances": 2}),
                data="everything since the last backup, if the volume is local",
            )


def _check_ready_instances(context: RuleInput) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(context):
        ready = fields.number(cluster, "status", "readyInstances")
        if ready is not None and ready < count:
            yield Finding(
                subject,
                f"only {int(ready)} of {count} instances are ready: one more failure may take the database down",
                Fix(
                    "inspect the Cluster and its pods, and check for a full disk", commands=_describe_commands(cluster)
                ),
                data="changes that are not replicated",
            )


def _check_asynchronous(context: RuleInput) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(context):
        if count > 1 and not synchronous_mode(cluster):
            spec = {"postgresql": {"synchronous": {"method": "any", "number": 1, "dataDurability": "preferred"}}}
            yield Finding(
                subject,
                "replication is asynchronous: losing the primary loses the latest commits",
                _cluster_fix(
                    cluster, "make commits wait for one replica; drills that allow no data loss need this", spec
                ),
                data="the most recently acknowledged commits",
            )


def _check_operator_version(context: RuleInput) -> Iterator[Finding]:
    version, operator = read_operator_version(context.snapshot), find_operator_deployment(context.snapshot)
    if operator is not None and version is not None and not _OLDEST <= version[:2] <= _NEWEST:
        installed, oldest, newest = (".".join(map(str, numbers)) for numbers in (version, _OLDEST, _NEWEST))
        yield Finding(
            f"Deployment {fields.qualified_name(operator)}",
            f"CloudNativePG {installed} runs here and drkit supports {oldest} to {newest}: a restore may fail",
            Fix(
                "use a supported version, or rehearse a restore with this one",
                commands=("drkit rehearse start --to <target> --for 4h",),
            ),
            lasting=True,
        )


def _check_barman_in_tree(context: RuleInput) -> Iterator[Finding]:
    for subject, _, cluster in _clusters(context):
        sections = [fields.at(cluster, "spec", "backup"), *fields.items(cluster, "spec", "externalClusters")]
        if any(fields.mapping(section, "barmanObjectStore") for section in sections):
            yield Finding(
                subject,
                "it uses barmanObjectStore, which CloudNativePG has announced to remove in 1.31",
                Fix("migrate to the Barman Cloud plugin (operator 1.26 or later) before you upgrade to 1.31"),
                data="CloudNativePG's own backups and WAL archive, from that upgrade on",
            )


def _check_primary_isolation(context: RuleInput) -> Iterator[Finding]:
    version = read_operator_version(context.snapshot)
    operator = find_operator_deployment(context.snapshot)
    for subject, count, cluster in _clusters(context):
        disabled = fields.at(cluster, "spec", "probes", "liveness", "isolationCheck", "enabled") is False
        outdated = version is not None and version < _ISOLATION_CHECK_SINCE
        if count > 1 and operator is not None and (disabled or outdated):
            reason = (
                "the isolation check is disabled" if disabled else "CloudNativePG before 1.27 has no isolation check"
            )
            yield Finding(
                subject,
                f"an isolated primary keeps committing for its open sessions ({reason})",
                _isolation_fix(cluster, version, outdated=outdated),
                data="commits on the isolated primary, once a replica is promoted",
            )


def _isolation_fix(cluster: Object, version: tuple[int, int, int] | None, *, outdated: bool) -> Fix:
    if outdated:
        advice = f"upgrade the operator from {'.'.join(map(str, version or ()))} to 1.27 or later"
        return Fix(f"{advice}, and leave the isolation check on")
    return _cluster_fix(cluster, "enable the check", {"probes": {"liveness": {"isolationCheck": {"enabled": True}}}})


def _describe_commands(cluster: Object) -> tuple[str, ...]:
    namespace_args = ("--namespace", fields.namespace(cluster))
    return (
        shell_command("kubectl", "describe", "clusters.postgresql.cnpg.io", fields.name(cluster), *namespace_args),
        shell_command(
            "kubectl", "describe", "pods", *namespace_args, "--selector", f"cnpg.io/cluster={fields.name(cluster)}"
        ),
    )


def _check_replication_lag(context: RuleInput) -> Iterator[Finding]:
    streaming = {(lag.database, lag.instance) for lag in context.snapshot.replication}
    for lag in context.snapshot.replication:
        if lag.seconds > _MAX_LAG_SECONDS or lag.size > _MAX_LAG_BYTES:
            message = f"{lag.seconds:.0f} s and {lag.size // 1024 // 1024} MiB behind its primary"
            yield _lag_finding(lag.database, lag.instance, message)
    for cluster in context.snapshot.objects("clusters.postgresql.cnpg.io"):
        database = fields.qualified_name(cluster)
        for pod in instance_pods(context.snapshot, cluster):
            # A disconnected replica stays ready: CloudNativePG only checks that it has connected once.
            if fields.labels(pod).get(_ROLE_LABEL) == _REPLICA and (database, fields.name(pod)) not in streaming:
                yield _lag_finding(database, fields.name(pod), "no longer streaming from its primary")


def _lag_finding(database: str, instance: str, message: str) -> Finding:
    argv = ("kubectl", "logs", instance, "--namespace", database.partition("/")[0], "--since", "1h")
    return Finding(
        f"{database}, {instance}",
        message,
        Fix("check the replica's disk, network and long-running queries", commands=(shell_command(*argv),)),
        data="changes that no replica has received",
    )


def _check_backup_through_pooler(context: RuleInput) -> Iterator[Finding]:
    backups = context.snapshot.backups
    poolers = {pooler.name for pooler in context.settings.poolers}
    for name, host, port in backups.connections if backups else ():
        if port == _PGBOUNCER_PORT or host.partition(".")[0] in poolers:
            yield Finding(
                f"database {name}",
                f"the connection string points at a pooler ({host}:{port}): a dump needs a dedicated session",
                Fix(
                    "use the primary's service instead, such as main-db-rw",
                    {"databases": [{"name": name, "dsn": {"env": "<variable with the new string>"}}]},
                    "drkit",
                ),
                data="a dump through a pooler in transaction mode may be inconsistent",
            )


def _check_instances_on_one_node(context: RuleInput) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(context):
        pods = instance_pods(context.snapshot, cluster)
        nodes = [fields.text(pod, "spec", "nodeName") for pod in pods]
        if count > 1 and len(nodes) > 1 and len(set(nodes)) == 1:
            spec = {"affinity": {"enablePodAntiAffinity": True, "podAntiAffinityType": "required"}}
            fix = _cluster_fix(
                cluster,
                "keep its instances on different nodes; a replica with a local volume only moves when it is recreated: "
                "recreate one at a time, and wait until all are ready again",
                spec,
            )
            replicas = (pod for pod in pods if fields.labels(pod).get(_ROLE_LABEL) == _REPLICA)
            yield Finding(
                subject,
                f"all {len(nodes)} instances are on {nodes[0]}",
                replace(fix, commands=tuple(map(_recreate_replica_command, replicas))),
                data="everything since the last backup, if volumes are local",
            )


def _recreate_replica_command(pod: Object) -> str:
    """Delete a replica and its volumes like ``kubectl cnpg destroy``, so that the operator replaces it.

    The selector includes the role, so nothing is deleted if the replica has been promoted in the meantime.
    """
    return shell_command(
        *("kubectl", "delete", "persistentvolumeclaims,pods", "--namespace", fields.namespace(pod)),
        *("--selector", f"cnpg.io/instanceName={fields.name(pod)},{_ROLE_LABEL}={_REPLICA}", "--wait=false"),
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
    AuditRule(
        "backup-through-pooler",
        HIGH,
        "A backup goes through a pooler",
        _RUNBOOK,
        _check_backup_through_pooler,
        (BACKUPS,),
    ),
)


def _most_on_one_node(database: DatabaseTiming) -> int:
    return max(map(database.nodes.count, database.nodes), default=1)


def _enough_instances(database: DatabaseTiming) -> int:
    """Count the primary, the standbys that a commit waits for, and one instance to lose."""
    return max(database.instances, database.standbys.number + 2)


def _check_writes_block(context: RuleInput) -> Iterator[Finding]:
    for database in context.settings.databases:
        if failure_paths.commits_block(database, _most_on_one_node(database)):
            count = _enough_instances(database)
            yield Finding(
                f"Cluster {database}",
                f"commits require {database.standbys.number} of {database.instances - 1} replicas:"
                " the loss of one node stops all writes until it is back",
                Fix(
                    f"run {count} instances on {count} nodes, or set dataDurability to preferred",
                    object_patch(
                        CNPG_API_VERSION, "Cluster", database.namespace, database.name, spec={"instances": count}
                    ),
                    "apply",
                ),
                lasting=True,
            )


def _check_writes_stall(context: RuleInput) -> Iterator[Finding]:
    settings = _with_real_operator(context.settings)
    if settings.loss.grace.value <= SLOW_GRACE:
        return
    stall = outage_model.node_timeout(settings.loss) + outage_model.STANDBY_REMOVED + outage_model.BACKLOG
    for database in settings.databases:
        lost = _most_on_one_node(database)
        survives = lost < database.instances and not failure_paths.commits_block(database, lost)
        if survives and failure_paths.commits_wait(database, lost):
            yield Finding(
                f"Cluster {database}",
                f"when a node is lost, commits wait {stall.low:.0f} to {stall.high:.0f} s, however early a replica is"
                " promoted: CloudNativePG keeps the lost instance as synchronous standby until the node's grace period"
                " ends, and waiting clients may use up all connection slots",
                Fix(
                    "; ".join(["choose one (the patch is the first)", *_describe_options(settings, database)]),
                    {"kube-controller-manager-arg": [f"node-monitor-grace-period={_SUGGESTED_GRACE}s"]},
                    "k3s",
                ),
                seconds=stall.high,
            )


def _with_real_operator(settings: TimingSettings) -> TimingSettings:
    """Drop the timing of the lab's stand-in: the finding describes what CloudNativePG does with this Cluster."""
    if settings.operator is None or not settings.operator.stand_in:
        return settings
    databases = tuple(replace(database, lease=None, lease_retry=None) for database in settings.databases)
    return replace(settings, operator=replace(settings.operator, stand_in=False), databases=databases)


def _describe_options(settings: TimingSettings, database: DatabaseTiming) -> Iterator[str]:
    sooner = _describe_outages(apply_overrides(settings, f"node.grace={_SUGGESTED_GRACE}s"), database)
    yield f"(1) a {_SUGGESTED_GRACE} s grace period{sooner}, price: a node that hangs that long counts as lost"
    count = _enough_instances(database)
    standbys = replace(database.standbys, listed=None)
    spread = replace(database, instances=count, nodes=tuple(dict.fromkeys(database.nodes)), standbys=standbys)
    uncapped = "" if database.standbys.listed is None else " without maxStandbyNamesFromCluster"
    yield (
        f"(2) {count} instances on {count} nodes{uncapped}{_describe_outages(settings, spread)},"
        " price: a node, memory and a volume for each"
    )
    asynchronous = _describe_outages(settings, replace(database, synchronous=""))
    yield f"(3) asynchronous replication{asynchronous}, price: a failover loses the last acknowledged commits"


def _describe_outages(settings: TimingSettings, database: DatabaseTiming) -> str:
    replica = next((node for node in database.nodes if node != database.primary), "")
    if not replica or not database.primary:
        return ""
    changed, spans = replace(settings, databases=(database,)), []
    for node in (database.primary, replica):
        prediction = predict_outage(
            changed,
            ProbeTarget(SQL_WRITE, database=str(database)),
            FailureCase(NODE_DOWN, node=node, duration=FAILURE_SECONDS),
        )
        low, high = prediction.seconds - prediction.error, prediction.seconds + prediction.error
        if prediction.lasting:
            spans.append("until it is back")
        else:
            spans.append(f"{low:.0f} to {high:.0f} s" if high else "0 s")
    return f": without the primary's node writes stop {spans[0]}, without a replica's {spans[1]}"


SYNCHRONOUS_RULES: Final = (
    AuditRule("postgres-writes-block", MEDIUM, "The loss of a replica stops writes", _RUNBOOK, _check_writes_block),
    AuditRule(
        "postgres-writes-stall", MEDIUM, "Commits wait until a node counts as lost", _RUNBOOK, _check_writes_stall
    ),
)
