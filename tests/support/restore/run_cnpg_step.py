"""Run one step of a CloudNativePG restore in a separate process that a test can kill.

Usage: ``python -m tests.support.restore.run_cnpg_step CONFIG NAMESPACE/CLUSTER RESTORE [resumed] STEP [DATABASE]``

``resumed`` marks the step as started by an earlier attempt.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from drkit.cluster.kube.api import list_items
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.resources import SECRETS
from drkit.common.progress import PlainReporter
from drkit.common.values import Ref
from drkit.sources.objects.restore import owners
from drkit.sources.postgres.restore import cnpg_recreate, load_and_verify, target_database
from drkit.sources.postgres.restore import roles as restore_roles
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.staging_database import application_name
from drkit.sources.postgres.restore.target_database import PrimaryDestination, TargetDatabase
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.catalog import open_descriptor, read_catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.selection import select_newest
from drkit.vault.site import open_site
from tests.support.postgres.dump_routes import fail_on_refusal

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

    def database_names(self) -> list[str]:
        """Return the names of the backed-up databases, except ``postgres``."""
        prefix = f"database/{self.cluster}/"
        dumped = [name.removeprefix(prefix) for name in self.sources if name.startswith(prefix)]
        return [name for name in dumped if name != "postgres"]

    def prepare(self) -> Any:
        details = {name: self.target_database(name).details for name in self.database_names()}
        return cnpg_recreate.remove_old_cluster(self.kube, self.cluster, details, self.restore)

    def create_cluster(self) -> Any:
        return cnpg_recreate.create_cluster(self.kube, self.cluster, self.restore).pod

    def roles(self) -> Any:
        source = self.sources[f"globals/{self.cluster}"]
        blocks: list[bytes] = []
        stream_archive(self._vault(source), source, blocks.append)
        destination = PrimaryDestination(self.kube, self.cluster, "postgres", application_name(self.restore))
        return restore_roles.create_roles(destination, b"".join(blocks).decode(), None, fail_on_refusal)

    def owners(self) -> Any:
        """Make the new Cluster the owner of its Secrets."""
        return owners.restore_owner_references(
            self.kube, owners.find_annotated(SECRETS, list_items(self.kube, SECRETS.path)), seconds=20
        )

    def restore_database(self, database: str) -> Any:
        """Run every step for one database and return the warnings."""
        target = self.target_database(database)
        target_database.check_database(target, must_be_empty=True)
        warnings = load_and_verify.create_database(target).warnings
        self.load(database, resumed=False)
        for step in (
            load_and_verify.analyze_database,
            load_and_verify.verify_database,
            load_and_verify.rename_database,
        ):
            step(target)
        return warnings + load_and_verify.restore_properties(target)

    def load(self, database: str, *, resumed: bool) -> Any:
        target = self.target_database(database)
        with PlainReporter().task(f"loading {database}") as task:
            origin = DumpOrigin(self._vault(target.source), task)
            load_and_verify.load_dump(target, origin, sessions=JOBS, resumed=resumed)

    def _vault(self, source: SourceEntry) -> Vault:
        return self.vaults[source.vault]


def main(arguments: list[str]) -> None:
    """Run one step and print its result as JSON."""
    config, cluster_name, restore, *args = arguments
    resumed = args[0] == "resumed"
    if resumed:
        args = args[1:]
    step, *step_args = args

    steps = RestoreSteps(Path(config), cluster_name, restore)
    if step in DATABASE_STEPS:
        result = DATABASE_STEPS[step](steps.target_database(*step_args))
    elif step == "load":
        result = steps.load(*step_args, resumed=resumed)
    else:
        result = getattr(steps, step)(*step_args)
    print(json.dumps(result))  # noqa: T201 - read by the parent process


if __name__ == "__main__":
    main(sys.argv[1:])
