"""Run one step of a CloudNativePG restore in a separate process that a test can kill.

Usage: ``python -m tests.lab.cnpg_steps CONFIG NAMESPACE/CLUSTER RESTORE [again] STEP [DATABASE]``

``again`` marks the step as started by an earlier attempt.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit.cli.common import set_up
from drkit.cluster.cnpg import PostgresCluster
from drkit.observe.progress import PlainReporter
from drkit.points.catalogue import open_descriptor, read
from drkit.points.select import recovery_set
from drkit.restore import databases, remains, target
from drkit.restore.cnpg import cluster as clusters
from drkit.restore.cnpg.primary import InPrimary
from drkit.restore.cnpg.removal import SECRETS
from drkit.restore.databases import Origin
from drkit.restore.objects import owners
from drkit.restore.stream import feed
from drkit.restore.target import Place
from drkit.restore.waking import everything
from drkit.sources.cluster import connect

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.cluster.api import HttpApi
    from drkit.points.descriptor import SourceEntry
    from drkit.vault.port import Vault

PLAIN: dict[str, Callable[[Place], Any]] = {
    "create": databases.create,
    "analyze": databases.analyze,
    "verify": databases.prove,
    "rename-database": databases.publish,
    "settings": databases.put_back_properties,
}
JOBS = 2


class Steps:

    def __init__(self, config: Path, named: str, restore: str) -> None:
        setup = set_up(config)
        namespace, _, name = named.partition("/")
        self.cluster, self.restore, self.vaults = PostgresCluster(namespace, name), restore, setup.vaults
        kube = connect(setup.config.cluster)
        assert kube is not None
        self.kube: HttpApi = kube
        self.sources: dict[str, SourceEntry] = {}
        chosen = recovery_set(read(setup.config.cluster.name, setup.vaults, setup.verifier).points).chosen
        for selected in chosen:
            entries = open_descriptor(selected.point, setup.vaults, setup.verifier).sources
            self.sources |= {source.name: source for source in entries if source.name == selected.source.name}

    def place(self, database: str) -> Place:
        at = InPrimary(self.kube, self.cluster, database, remains.application(self.restore))
        return Place(at, self.sources[f"database/{self.cluster}/{database}"])

    def names(self) -> list[str]:
        """Return the names of the backed-up databases, except ``postgres``."""
        prefix = f"database/{self.cluster}/"
        dumped = [name.removeprefix(prefix) for name in self.sources if name.startswith(prefix)]
        return [name for name in dumped if name != "postgres"]

    def prepare(self) -> Any:
        details = {name: self.place(name).source.details for name in self.names()}
        return clusters.prepare(self.kube, self.cluster, details, self.restore)

    def make(self) -> Any:
        return clusters.make(self.kube, self.cluster, self.restore).pod

    def roles(self) -> Any:
        source = self.sources[f"globals/{self.cluster}"]
        blocks: list[bytes] = []
        feed(self._vault(source), source, blocks.append)
        at = InPrimary(self.kube, self.cluster, "postgres", remains.application(self.restore))
        return databases.make_roles(at, b"".join(blocks).decode(), None)

    def owners(self) -> Any:
        """Make the new Cluster the owner of its Secrets."""
        return owners.restore(self.kube, owners.annotated(SECRETS, everything(self.kube, SECRETS.path)), seconds=20)

    def whole(self, database: str) -> Any:
        """Run every step for one database and return the warnings."""
        place = self.place(database)
        target.preflight(place, must_be_empty=True)
        warnings = databases.create(place)
        self.load(database, again=False)
        for step in (databases.analyze, databases.prove, databases.publish):
            step(place)
        return warnings + databases.put_back_properties(place)

    def load(self, database: str, *, again: bool) -> Any:
        place = self.place(database)
        with PlainReporter().task(f"loading {database}") as task:
            origin = Origin(self._vault(place.source), None, Path("/nonexistent"), task)
            databases.loading(place, origin, sessions=JOBS, resumed=again)

    def _vault(self, source: SourceEntry) -> Vault:
        return self.vaults[source.vault]


def main(arguments: list[str]) -> None:
    """Run one step and print its result as JSON."""
    config, cluster_name, restore, *args = arguments
    resumed = args[0] == "again"
    step, *step_args = args[1:] if resumed else args
    steps = Steps(Path(config), cluster_name, restore)
    if step in PLAIN:
        result = PLAIN[step](steps.place(*step_args))
    elif step == "load":
        result = steps.load(*step_args, again=resumed)
    else:
        result = getattr(steps, step)(*step_args)
    print(json.dumps(result))  # noqa: T201 - read by the parent process


if __name__ == "__main__":
    main(sys.argv[1:])
