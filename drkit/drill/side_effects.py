"""What a drill changes besides its faults. It is recorded first, so that the next run cleans up after a killed one."""

from __future__ import annotations

from drkit.cluster.views.postgres import PostgresView
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.state_files import StateFile
from drkit.common.values import Ref, Value
from drkit.drill import history
from drkit.drill.pod_spread import Spread, restore_spread
from drkit.drill.probes import database as probe_database
from drkit.drill.target_cluster import DrillCluster
from drkit.vault.points.archive_names import slug


class SideEffects(Value):
    """The spread of pods before the drill, and the PostgreSQL clusters that may have the probes' database."""

    spread: Spread = {}
    databases: tuple[Ref, ...] = ()


def record_side_effects(cluster: DrillCluster, spread: Spread, databases: list[Ref]) -> None:
    """Record what has to be reverted after the next drill."""
    file = _file(cluster)
    file.write(SideEffects(spread=spread, databases=tuple(dict.fromkeys((*file.read().databases, *databases)))))


def drop_probe_databases(cluster: DrillCluster) -> list[Finding]:
    """Drop the recorded databases and their role, and return the failures."""
    file = _file(cluster)
    failures = {}
    for database in file.read().databases:
        try:
            if PostgresView.read(cluster.kube, database):
                probe_database.drop_database(cluster.kube, database)
        except DrkitError as error:
            failures[database] = f"{database}: could not drop the drill's database: {error.message}"
    file.write(file.read().replace(databases=tuple(failures)))
    return [Finding(subject=str(database), message=message) for database, message in failures.items()]


def revert_side_effects(cluster: DrillCluster) -> list[Finding]:
    """Drop the probes' databases and spread the pods as before. Return what is left."""
    file = _file(cluster)
    findings = drop_probe_databases(cluster)
    try:
        findings += restore_spread(cluster.kube, file.read().spread)
    except DrkitError as error:
        return [*findings, Finding(subject="pods", message=f"could not spread the pods as before: {error.message}")]
    file.write(file.read().replace(spread={}))
    return findings


def _file(cluster: DrillCluster) -> StateFile[SideEffects]:
    return StateFile(
        history.drills_dir() / f"{slug(cluster.name)}.side-effects.json", SideEffects, default=SideEffects()
    )
