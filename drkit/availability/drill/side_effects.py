"""What a drill changes besides its faults: it creates databases for the probes, and pods move to other nodes.

Kubernetes does not move those pods back. So drkit notes their *spread*, the node of each pod, and evicts pods after the
drill until they are spread as evenly again.

The spread and the databases are written to a state file before the drill starts, so that the next run cleans up after
one that was killed.
"""

from __future__ import annotations

import logging

from drkit.availability.drill import history
from drkit.availability.drill.pod_spread import Spread, restore_spread
from drkit.availability.drill.probes.database import drop_database
from drkit.availability.drill.target_cluster import DrillCluster
from drkit.cluster.views.postgres import PostgresView
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.state_files import StateFile
from drkit.common.values import Ref, Value
from drkit.vault.points.archive_names import slug

_log = logging.getLogger(__name__)


class SideEffects(Value):
    """The spread of pods before the drill, and the PostgreSQL clusters that may have the probes' database."""

    spread: Spread = {}
    databases: tuple[Ref, ...] = ()


def record_side_effects(cluster: DrillCluster, spread: Spread, databases: list[Ref]) -> None:
    """Record what has to be reverted after the next drill. Databases that earlier drills left behind stay recorded."""
    file = _side_effects_file(cluster)
    left_behind = file.read().databases

    distinct_databases = tuple(dict.fromkeys((*left_behind, *databases)))
    file.write(SideEffects(spread=spread, databases=distinct_databases))


def revert_side_effects(cluster: DrillCluster) -> list[Finding]:
    """Drop the probes' databases and spread the pods as before. Return a finding for whatever is not reverted."""
    file = _side_effects_file(cluster)
    findings = drop_probe_databases(cluster)

    try:
        findings += restore_spread(cluster.kube, file.read().spread)
    except DrkitError as error:
        findings.append(Finding(subject="pods", message=f"could not spread the pods as before: {error.message}"))
    else:
        # The spread is forgotten even if the scheduler did not restore it. Only an error leads to another attempt.
        file.write(file.read().replace(spread={}))

    return findings


def drop_probe_databases(cluster: DrillCluster) -> list[Finding]:
    """Drop the recorded databases and their role. Return the failures, which stay recorded for the next attempt."""
    file = _side_effects_file(cluster)

    failures: dict[Ref, str] = {}
    for database in file.read().databases:
        try:
            if PostgresView.read(cluster.kube, database):
                drop_database(cluster.kube, database)
            else:
                _log.info("not dropping the drill's database in %s: that cluster no longer exists", database)
        except DrkitError as error:
            failures[database] = f"{database}: could not drop the drill's database: {error.message}"

    file.write(file.read().replace(databases=tuple(failures)))
    return [Finding(subject=str(database), message=message) for database, message in failures.items()]


def _side_effects_file(cluster: DrillCluster) -> StateFile[SideEffects]:
    path = history.drills_dir() / f"{slug(cluster.name)}.side-effects.json"
    return StateFile(path, SideEffects, default=SideEffects())
