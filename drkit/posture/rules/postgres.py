"""PostgreSQL: replicas, what commits wait for, and how backups come to it. Pure."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields as look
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
"""Since then the primary checks whether it is cut off (CloudNativePG: docs/src/instance_manager.md)."""
_LATE: Final = 10.0
_FAR: Final = 16 * 1024 * 1024
"""A segment of WAL."""
_PGBOUNCER: Final = 6432
_ROLE: Final = "cnpg.io/instanceRole"
_REPLICA: Final = "replica"


def _clusters(seen: Seen) -> Iterator[tuple[str, int, Object]]:
    for each in seen.snapshot.of("clusters.postgresql.cnpg.io"):
        count = int(look.number(each, "spec", "instances") or 1)
        yield f"Cluster {look.namespace(each)}/{look.name(each)}", count, each


def _fix(cluster: Object, how: str, spec: dict[str, Any]) -> Fix:
    return Fix(how, applied(CNPG, "Cluster", look.namespace(cluster), look.name(cluster), spec=spec), "apply")


def _one(seen: Seen) -> Iterator[Finding]:
    for what, count, cluster in _clusters(seen):
        if count == 1:
            yield Finding(
                what,
                "one instance: when its node is lost, the database is away until the node is back",
                _fix(cluster, "run 2 instances or more", {"instances": 2}),
                data="all since the last backup, where the volume is a local one",
            )


def _missing(seen: Seen) -> Iterator[Finding]:
    for what, count, cluster in _clusters(seen):
        ready = look.number(cluster, "status", "readyInstances")
        if ready is not None and ready < count:
            yield Finding(
                what,
                f"of {count} instances {int(ready)} are ready: the next loss may be the database's",
                Fix("look at it and its pods; a full disk stops an instance too", commands=_looked_at(cluster)),
                data="what no other instance has",
            )


def _asynchronous(seen: Seen) -> Iterator[Finding]:
    for what, count, cluster in _clusters(seen):
        if count > 1 and not synchronous(cluster):
            wished = {"postgresql": {"synchronous": {"method": "any", "number": 1, "dataDurability": "preferred"}}}
            yield Finding(
                what,
                "commits wait for no replica: what was acknowledged last is lost with the primary",
                _fix(cluster, "have commits wait for one replica; a drill that promises no loss needs it", wished),
                data="commits that were acknowledged in the last moments",
            )


def _unsupported(seen: Seen) -> Iterator[Finding]:
    version, operator = operator_version(seen.snapshot), operator_deployment(seen.snapshot)
    if operator is not None and version is not None and not _OLDEST <= version[:2] <= _NEWEST:
        found, oldest, newest = (".".join(map(str, numbers)) for numbers in (version, _OLDEST, _NEWEST))
        yield Finding(
            f"Deployment {look.namespace(operator)}/{look.name(operator)}",
            f"CloudNativePG {found} runs here and drkit supports {oldest} to {newest}: a restore may fail",
            Fix(
                "use a supported version, or rehearse a restore with this one",
                commands=("drkit restore --to <target> --rehearsal 4h",),
            ),
            lasting=True,
        )


def _barman_in_tree(seen: Seen) -> Iterator[Finding]:
    for what, _, cluster in _clusters(seen):
        places = [look.at(cluster, "spec", "backup"), *look.items(cluster, "spec", "externalClusters")]
        if any(look.mapping(place, "barmanObjectStore") for place in places):
            yield Finding(
                what,
                "it uses barmanObjectStore, which CloudNativePG has announced to remove in 1.31",
                Fix("migrate to the Barman Cloud plugin (operator 1.26 or later) before you upgrade to 1.31"),
                data="CloudNativePG's own backups and WAL archive, from that upgrade on",
            )


def _isolated(seen: Seen) -> Iterator[Finding]:
    known = operator_version(seen.snapshot)
    operator = operator_deployment(seen.snapshot)
    for what, count, cluster in _clusters(seen):
        off = look.at(cluster, "spec", "probes", "liveness", "isolationCheck", "enabled") is False
        old = known is not None and known < _ISOLATING
        if count > 1 and operator is not None and (off or old):
            why = "its check is switched off" if off else "CloudNativePG before 1.27 has no check for it"
            yield Finding(
                what,
                f"a primary that is cut off goes on committing for its open sessions ({why})",
                _checked(cluster, known, old=old),
                data="what an isolated primary acknowledged, once another one is promoted",
            )


def _checked(cluster: Object, known: tuple[int, int, int] | None, *, old: bool) -> Fix:
    if old:
        how = f"upgrade the operator to 1.27 or later by what installed it ({'.'.join(map(str, known or ()))} is there)"
        return Fix(f"{how}, and leave the isolation check on")
    return _fix(cluster, "switch the check on", {"probes": {"liveness": {"isolationCheck": {"enabled": True}}}})


def _looked_at(cluster: Object) -> tuple[str, ...]:
    where = ("--namespace", look.namespace(cluster))
    return (
        command("kubectl", "describe", "clusters.postgresql.cnpg.io", look.name(cluster), *where),
        command("kubectl", "describe", "pods", *where, "--selector", f"cnpg.io/cluster={look.name(cluster)}"),
    )


def _lag(seen: Seen) -> Iterator[Finding]:
    heard = {(each.database, each.instance) for each in seen.snapshot.replication}
    for each in seen.snapshot.replication:
        if each.seconds > _LATE or each.size > _FAR:
            said = f"it is {each.seconds:.0f} s and {each.size // 1024 // 1024} MiB behind its primary"
            yield _behind(each.database, each.instance, said)
    for cluster in seen.snapshot.of("clusters.postgresql.cnpg.io"):
        database = f"{look.namespace(cluster)}/{look.name(cluster)}"
        for pod in instances(seen.snapshot, cluster):
            # Its pod is ready all the same: whether it ever was connected is all that CloudNativePG asks.
            if look.labels(pod).get(_ROLE) == _REPLICA and (database, look.name(pod)) not in heard:
                yield _behind(database, look.name(pod), "it receives nothing from its primary any more")


def _behind(database: str, instance: str, said: str) -> Finding:
    asked = ("kubectl", "logs", instance, "--namespace", database.partition("/")[0], "--since", "1h")
    return Finding(
        f"{database}, {instance}",
        said,
        Fix("see what slows it down: its disk, its network, or long queries on it", commands=(command(*asked),)),
        data="what it has not received, where nothing else has",
    )


def _pooled(seen: Seen) -> Iterator[Finding]:
    backups = seen.snapshot.backups
    poolers = {each.name for each in seen.settings.poolers}
    for name, host, port in backups.connections if backups else ():
        if port == _PGBOUNCER or host.partition(".")[0] in poolers:
            yield Finding(
                f"database {name}",
                f"its connection string leads through a pooler ({host}:{port}): a dump needs a session of its own",
                Fix(
                    "name the service of the primary instead, such as main-db-rw",
                    {"databases": [{"name": name, "dsn": {"env": "<variable with the new string>"}}]},
                    "drkit",
                ),
                data="a dump through a pooler in transaction mode may be inconsistent",
            )


def _pods(seen: Seen) -> Iterator[Finding]:
    for what, count, cluster in _clusters(seen):
        found = instances(seen.snapshot, cluster)
        nodes = [look.text(pod, "spec", "nodeName") for pod in found]
        if count > 1 and len(nodes) > 1 and len(set(nodes)) == 1:
            wished = {"affinity": {"enablePodAntiAffinity": True, "podAntiAffinityType": "required"}}
            fix = _fix(
                cluster,
                "keep its instances on different nodes; a replica stays where its local volume is until made anew: "
                "one after the other, each when all are ready again",
                wished,
            )
            replicas = (pod for pod in found if look.labels(pod).get(_ROLE) == _REPLICA)
            yield Finding(
                what,
                f"all {len(nodes)} instances are on {nodes[0]}",
                replace(fix, commands=tuple(map(_made_anew, replicas))),
                data="all since the last backup, where volumes are local",
            )


def _made_anew(pod: Object) -> str:
    """What takes a replica away with its volumes, as ``kubectl cnpg destroy`` does: the operator makes another one.

    Nothing is taken away where it has become the primary meanwhile: pods and claims both say their instance's role.
    """
    return command(
        *("kubectl", "delete", "persistentvolumeclaims,pods", "--namespace", look.namespace(pod)),
        *("--selector", f"cnpg.io/instanceName={look.name(pod)},{_ROLE}={_REPLICA}", "--wait=false"),
    )


RULES: Final = (
    Rule("postgres-one-instance", HIGH, "A PostgreSQL cluster has one instance", _RUNBOOK, _one),
    Rule("postgres-instances-on-one-node", HIGH, "All instances of PostgreSQL are on one node", _RUNBOOK, _pods),
    Rule("postgres-instance-missing", HIGH, "A PostgreSQL instance is not ready", _RUNBOOK, _missing),
    Rule("postgres-asynchronous", MEDIUM, "Commits wait for no replica", _RUNBOOK, _asynchronous),
    Rule("postgres-operator-version", LOW, "The version of CloudNativePG is not supported", _RUNBOOK, _unsupported),
    Rule("postgres-barman-in-tree", LOW, "A Cluster uses the deprecated barmanObjectStore", _RUNBOOK, _barman_in_tree),
    Rule("postgres-isolated-primary", MEDIUM, "A primary that is cut off goes on committing", _RUNBOOK, _isolated),
    Rule("postgres-replication-lag", HIGH, "A replica is far behind", _RUNBOOK, _lag, (REPLICATION,)),
    Rule("backup-through-pooler", HIGH, "A backup goes through a pooler", _RUNBOOK, _pooled, (BACKUPS,)),
)
