"""Dumps in a vault, for tests that load them without a plan."""

from __future__ import annotations

from dataclasses import dataclass

from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.vault.points.descriptor import SourceEntry
from tests.support.builders import source
from tests.support.kube.fake_pod import LocalPod
from tests.support.vault.memory_vault import MemoryVault

ARCHIVE = "archive"


class SilentTask:
    def update(self, done: int, total: int | None = None) -> None: ...


@dataclass(frozen=True)
class FixedDestination:
    """A destination that always resolves to the same pod."""

    pod: DatabaseInPod

    @property
    def display_name(self) -> str:
        return self.pod.display_name

    @property
    def database(self) -> str:
        return self.pod.database

    def server(self) -> DatabaseInPod:
        return self.pod


def dump_to_vault(kube: LocalPod, database: str) -> tuple[MemoryVault, SourceEntry]:
    vault = MemoryVault()
    vault.create()
    with open_dump(DatabaseInPod(kube, "space", "pod", database), checksums=True) as running:
        stored = vault.store(ARCHIVE, running, file_name="database.dump")
        details = running.details()
    entry = source("database/space/pair/x", archive=ARCHIVE, size=stored.size, sha256=stored.sha256, details=details)
    return vault, entry
