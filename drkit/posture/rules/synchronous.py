"""Rules for commits that wait for a standby on a lost node."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from drkit.drill.values import SQL_WRITE
from drkit.posture import predict_sql, windows
from drkit.posture.outlook import LASTS
from drkit.posture.paths import NODE_DOWN, Failure, Target
from drkit.posture.predict import predict
from drkit.posture.rules.rule import CNPG, MEDIUM, Finding, Fix, Rule, Seen, applied, page
from drkit.posture.rules.timing import SLOW_GRACE
from drkit.posture.whatif import what_if

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.posture.settings import Database, Settings

_GRACE: Final = 20


def _most_on_one_node(database: Database) -> int:
    return max(map(database.nodes.count, database.nodes), default=1)


def _enough_instances(database: Database) -> int:
    """Count the primary, the standbys that a commit waits for, and one instance to lose."""
    return max(database.instances, database.standbys.number + 2)


def _blocks(seen: Seen) -> Iterator[Finding]:
    for database in seen.settings.databases:
        if predict_sql.commits_block(database, _most_on_one_node(database)):
            count = _enough_instances(database)
            yield Finding(
                f"Cluster {database}",
                f"commits require {database.standbys.number} of {database.instances - 1} replicas:"
                " the loss of one node stops all writes until it is back",
                Fix(
                    f"run {count} instances on {count} nodes, or set dataDurability to preferred",
                    applied(CNPG, "Cluster", database.namespace, database.name, spec={"instances": count}),
                    "apply",
                ),
                lasting=True,
            )


def _stalls(seen: Seen) -> Iterator[Finding]:
    settings = _with_real_operator(seen.settings)
    if settings.loss.grace.value <= SLOW_GRACE:
        return
    stall = windows.node_lost(settings.loss) + windows.STANDBY_REMOVED + windows.BACKLOG
    for database in settings.databases:
        lost = _most_on_one_node(database)
        survives = lost < database.instances and not predict_sql.commits_block(database, lost)
        if survives and predict_sql.commits_wait(database, lost):
            yield Finding(
                f"Cluster {database}",
                f"when a node is lost, commits wait {stall.low:.0f} to {stall.high:.0f} s, however early a replica is"
                " promoted: CloudNativePG keeps the lost instance as synchronous standby until the node's grace period"
                " ends, and waiting clients may use up all connection slots",
                Fix(
                    "; ".join(["choose one (the patch is the first)", *_choices(settings, database)]),
                    {"kube-controller-manager-arg": [f"node-monitor-grace-period={_GRACE}s"]},
                    "k3s",
                ),
                seconds=stall.high,
            )


def _with_real_operator(settings: Settings) -> Settings:
    """Drop the timing of the lab's stand-in: the finding describes what CloudNativePG does with this Cluster."""
    if settings.operator is None or not settings.operator.stand_in:
        return settings
    databases = tuple(replace(database, lease=None, lease_retry=None) for database in settings.databases)
    return replace(settings, operator=replace(settings.operator, stand_in=False), databases=databases)


def _choices(settings: Settings, database: Database) -> Iterator[str]:
    sooner = _windows(what_if(settings, f"node.grace={_GRACE}s"), database)
    yield f"(1) a {_GRACE} s grace period{sooner}, price: a node that hangs that long counts as lost"
    count = _enough_instances(database)
    standbys = replace(database.standbys, listed=None)
    spread = replace(database, instances=count, nodes=tuple(dict.fromkeys(database.nodes)), standbys=standbys)
    uncapped = "" if database.standbys.listed is None else " without maxStandbyNamesFromCluster"
    yield (
        f"(2) {count} instances on {count} nodes{uncapped}{_windows(settings, spread)},"
        " price: a node, memory and a volume for each"
    )
    asynchronous = _windows(settings, replace(database, synchronous=""))
    yield f"(3) asynchronous replication{asynchronous}, price: a failover loses the last acknowledged commits"


def _windows(settings: Settings, database: Database) -> str:
    replica = next((node for node in database.nodes if node != database.primary), "")
    if not replica or not database.primary:
        return ""
    changed, spans = replace(settings, databases=(database,)), []
    for node in (database.primary, replica):
        prediction = predict(changed, Target(SQL_WRITE, database=str(database)), Failure(NODE_DOWN, node=node, lasts=LASTS))
        low, high = prediction.seconds - prediction.error, prediction.seconds + prediction.error
        if prediction.lasting:
            spans.append("until it is back")
        else:
            spans.append(f"{low:.0f} to {high:.0f} s" if high else "0 s")
    return f": without the primary's node writes stop {spans[0]}, without a replica's {spans[1]}"


RULES: Final = (
    Rule("postgres-writes-block", MEDIUM, "The loss of a replica stops writes", page("postgres"), _blocks),
    Rule("postgres-writes-stall", MEDIUM, "Commits wait until a node counts as lost", page("postgres"), _stalls),
)
