"""Run one step of a CloudNativePG restore in a separate process.

Usage: ``python -m tests.support.restore.run_cnpg_step CONFIG NAMESPACE/CLUSTER RESTORE STEP DATABASE``
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.connect import connect_cluster
from drkit.common.progress import PlainReporter
from drkit.common.values import Ref
from drkit.sources.postgres.restore import load_and_verify
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.staging_database import application_name
from drkit.sources.postgres.restore.target_database import PrimaryDestination, TargetDatabase
from drkit.vault.base import Vault
from drkit.vault.points.catalog import open_descriptor, read_catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.selection import select_newest
from drkit.vault.site import open_site

DATABASE_STEPS: dict[str, Callable[[TargetDatabase], Any]] = {
    "create": lambda target: load_and_verify.create_database(target).warnings,
    "analyze": load_and_verify.analyze_database,
    "verify": load_and_verify.verify_database,
    "rename-database": load_and_verify.rename_database,
    "settings": load_and_verify.restore_properties,
}
JOBS = 2


class RestoreSteps:
    def __init__(self, config: Path, cluster_name: str, restore: str) -> None:
        setup = open_site(config)
        namespace, _, name = cluster_name.partition("/")
        self.cluster = Ref(namespace, name)
        self.restore = restore
        self.vaults = setup.vaults

        kube = connect_cluster(setup.config.cluster)
        assert kube is not None
        self.kube: HttpApi = kube

        self.sources: dict[str, SourceEntry] = {}
        chosen = select_newest(read_catalog(setup.config.cluster.name, setup.vaults, setup.verifier).points).chosen
        for selected in chosen:
            entries = open_descriptor(selected.point, setup.vaults, setup.verifier).sources
            self.sources |= {source.name: source for source in entries if source.name == selected.source.name}

    def target_database(self, database: str) -> TargetDatabase:
        destination = PrimaryDestination(self.kube, self.cluster, database, application_name(self.restore))
        return TargetDatabase(destination, self.sources[f"database/{self.cluster}/{database}"])

    def load(self, database: str) -> None:
        target = self.target_database(database)
        with PlainReporter().task(f"loading {database}") as task:
            origin = DumpOrigin(self._vault(target.source), task)
            load_and_verify.load_dump(target, origin, sessions=JOBS, resumed=False)

    def _vault(self, source: SourceEntry) -> Vault:
        return self.vaults[source.vault]


def main(arguments: list[str]) -> None:
    """Run one step and print its result as JSON."""
    config, cluster_name, restore, step, database = arguments

    steps = RestoreSteps(Path(config), cluster_name, restore)
    if step == "load":
        steps.load(database)
        result = None
    else:
        result = DATABASE_STEPS[step](steps.target_database(database))

    print(json.dumps(result))  # noqa: T201 - read by the parent process


if __name__ == "__main__":
    main(sys.argv[1:])
