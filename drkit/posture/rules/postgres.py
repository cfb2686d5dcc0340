"""Rules for CloudNativePG: instances, replication, operator version and backup connections."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.posture.reading.postgres import instances, operator_deployment, operator_version, synchronous
from drkit.posture.rules.rule import CNPG, HIGH, LOW, MEDIUM, Finding, Fix, Rule, Seen, applied, command, page
from drkit.posture.snapshot import BACKUPS, REPLICATION

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object

_RUNBOOK: Final = page("postgres")
_OLDEST, _NEWEST = (1, 25), (1, 30)
"""The operator's releases that drkit supports."""
_ISOLATING: Final = (1, 27, 0)
"""The first release in which a primary detects its isolation (CloudNativePG: docs/src/instance_manager.md)."""
_LATE: Final = 10.0
_FAR: Final = 16 * 1024 * 1024
"""One WAL segment."""
_PGBOUNCER: Final = 6432
_ROLE: Final = "cnpg.io/instanceRole"
_REPLICA: Final = "replica"


def _clusters(seen: Seen) -> Iterator[tuple[str, int, Object]]:
    for cluster in seen.snapshot.of("clusters.postgresql.cnpg.io"):
        count = int(fields.number(cluster, "spec", "instances") or 1)
        yield f"Cluster {fields.namespace(cluster)}/{fields.name(cluster)}", count, cluster


def _fix(cluster: Object, how: str, spec: dict[str, Any]) -> Fix:
    return Fix(how, applied(CNPG, "Cluster", fields.namespace(cluster), fields.name(cluster), spec=spec), "apply")


def _one(seen: Seen) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(seen):
        if count == 1:
            yield Finding(
                subject,
                "one instance: when its node is lost, the database is down until the node is back",
                _fix(cluster, "run 2 instances or more", {"instances": 2}),
                data="everything since the last backup, if the volume is local",
            )


def _missing(seen: Seen) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(seen):
        ready = fields.number(cluster, "status", "readyInstances")
        if ready is not None and ready < count:
            yield Finding(
                subject,
                f"only {int(ready)} of {count} instances are ready: one more failure may take the database down",
                Fix("inspect the Cluster and its pods, and check for a full disk", commands=_looked_at(cluster)),
                data="changes that are not replicated",
            )


def _asynchronous(seen: Seen) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(seen):
        if count > 1 and not synchronous(cluster):
            spec = {"postgresql": {"synchronous": {"method": "any", "number": 1, "dataDurability": "preferred"}}}
            yield Finding(
                subject,
                "replication is asynchronous: losing the primary loses the latest commits",
                _fix(cluster, "make commits wait for one replica; drills that allow no data loss need this", spec),
                data="the most recently acknowledged commits",
            )


def _unsupported(seen: Seen) -> Iterator[Finding]:
    version, operator = operator_version(seen.snapshot), operator_deployment(seen.snapshot)
    if operator is not None and version is not None and not _OLDEST <= version[:2] <= _NEWEST:
        installed, oldest, newest = (".".join(map(str, numbers)) for numbers in (version, _OLDEST, _NEWEST))
        yield Finding(
            f"Deployment {fields.namespace(operator)}/{fields.name(operator)}",
            f"CloudNativePG {installed} runs here and drkit supports {oldest} to {newest}: a restore may fail",
            Fix(
                "use a supported version, or rehearse a restore with this one",
                commands=("drkit restore --to <target> --rehearsal 4h",),
            ),
            lasting=True,
        )


def _barman_in_tree(seen: Seen) -> Iterator[Finding]:
    for subject, _, cluster in _clusters(seen):
        sections = [fields.at(cluster, "spec", "backup"), *fields.items(cluster, "spec", "externalClusters")]
        if any(fields.mapping(section, "barmanObjectStore") for section in sections):
            yield Finding(
                subject,
                "it uses barmanObjectStore, which CloudNativePG has announced to remove in 1.31",
                Fix("migrate to the Barman Cloud plugin (operator 1.26 or later) before you upgrade to 1.31"),
                data="CloudNativePG's own backups and WAL archive, from that upgrade on",
            )


def _isolated(seen: Seen) -> Iterator[Finding]:
    version = operator_version(seen.snapshot)
    operator = operator_deployment(seen.snapshot)
    for subject, count, cluster in _clusters(seen):
        disabled = fields.at(cluster, "spec", "probes", "liveness", "isolationCheck", "enabled") is False
        outdated = version is not None and version < _ISOLATING
        if count > 1 and operator is not None and (disabled or outdated):
            reason = "the isolation check is disabled" if disabled else "CloudNativePG before 1.27 has no isolation check"
            yield Finding(
                subject,
                f"an isolated primary keeps committing for its open sessions ({reason})",
                _checked(cluster, version, old=outdated),
                data="commits on the isolated primary, once a replica is promoted",
            )


def _checked(cluster: Object, known: tuple[int, int, int] | None, *, old: bool) -> Fix:
    if old:
        advice = f"upgrade the operator from {'.'.join(map(str, known or ()))} to 1.27 or later"
        return Fix(f"{advice}, and leave the isolation check on")
    return _fix(cluster, "enable the check", {"probes": {"liveness": {"isolationCheck": {"enabled": True}}}})


def _looked_at(cluster: Object) -> tuple[str, ...]:
    namespace_args = ("--namespace", fields.namespace(cluster))
    return (
        command("kubectl", "describe", "clusters.postgresql.cnpg.io", fields.name(cluster), *namespace_args),
        command("kubectl", "describe", "pods", *namespace_args, "--selector", f"cnpg.io/cluster={fields.name(cluster)}"),
    )


def _lag(seen: Seen) -> Iterator[Finding]:
    streaming = {(lag.database, lag.instance) for lag in seen.snapshot.replication}
    for lag in seen.snapshot.replication:
        if lag.seconds > _LATE or lag.size > _FAR:
            message = f"{lag.seconds:.0f} s and {lag.size // 1024 // 1024} MiB behind its primary"
            yield _behind(lag.database, lag.instance, message)
    for cluster in seen.snapshot.of("clusters.postgresql.cnpg.io"):
        database = f"{fields.namespace(cluster)}/{fields.name(cluster)}"
        for pod in instances(seen.snapshot, cluster):
            # A disconnected replica stays ready: CloudNativePG only checks that it has connected once.
            if fields.labels(pod).get(_ROLE) == _REPLICA and (database, fields.name(pod)) not in streaming:
                yield _behind(database, fields.name(pod), "no longer streaming from its primary")


def _behind(database: str, instance: str, said: str) -> Finding:
    argv = ("kubectl", "logs", instance, "--namespace", database.partition("/")[0], "--since", "1h")
    return Finding(
        f"{database}, {instance}",
        said,
        Fix("check the replica's disk, network and long-running queries", commands=(command(*argv),)),
        data="changes that no replica has received",
    )


def _pooled(seen: Seen) -> Iterator[Finding]:
    backups = seen.snapshot.backups
    poolers = {pooler.name for pooler in seen.settings.poolers}
    for name, host, port in backups.connections if backups else ():
        if port == _PGBOUNCER or host.partition(".")[0] in poolers:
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


def _pods(seen: Seen) -> Iterator[Finding]:
    for subject, count, cluster in _clusters(seen):
        pods = instances(seen.snapshot, cluster)
        nodes = [fields.text(pod, "spec", "nodeName") for pod in pods]
        if count > 1 and len(nodes) > 1 and len(set(nodes)) == 1:
            spec = {"affinity": {"enablePodAntiAffinity": True, "podAntiAffinityType": "required"}}
            fix = _fix(
                cluster,
                "keep its instances on different nodes; a replica with a local volume only moves when it is recreated: "
                "recreate one at a time, and wait until all are ready again",
                spec,
            )
            replicas = (pod for pod in pods if fields.labels(pod).get(_ROLE) == _REPLICA)
            yield Finding(
                subject,
                f"all {len(nodes)} instances are on {nodes[0]}",
                replace(fix, commands=tuple(map(_made_anew, replicas))),
                data="everything since the last backup, if volumes are local",
            )


def _made_anew(pod: Object) -> str:
    """Delete a replica and its volumes like ``kubectl cnpg destroy``, so that the operator replaces it.

    The selector includes the role, so nothing is deleted if the replica has been promoted in the meantime.
    """
    return command(
        *("kubectl", "delete", "persistentvolumeclaims,pods", "--namespace", fields.namespace(pod)),
        *("--selector", f"cnpg.io/instanceName={fields.name(pod)},{_ROLE}={_REPLICA}", "--wait=false"),
    )


RULES: Final = (
    Rule("postgres-one-instance", HIGH, "A PostgreSQL cluster has one instance", _RUNBOOK, _one),
    Rule("postgres-instances-on-one-node", HIGH, "All instances of PostgreSQL are on one node", _RUNBOOK, _pods),
    Rule("postgres-instance-missing", HIGH, "A PostgreSQL instance is not ready", _RUNBOOK, _missing),
    Rule("postgres-asynchronous", MEDIUM, "Replication is asynchronous", _RUNBOOK, _asynchronous),
    Rule("postgres-operator-version", LOW, "The version of CloudNativePG is not supported", _RUNBOOK, _unsupported),
    Rule("postgres-barman-in-tree", LOW, "A Cluster uses the deprecated barmanObjectStore", _RUNBOOK, _barman_in_tree),
    Rule("postgres-isolated-primary", MEDIUM, "An isolated primary keeps committing", _RUNBOOK, _isolated),
    Rule("postgres-replication-lag", HIGH, "A replica is far behind", _RUNBOOK, _lag, (REPLICATION,)),
    Rule("backup-through-pooler", HIGH, "A backup goes through a pooler", _RUNBOOK, _pooled, (BACKUPS,)),
)
