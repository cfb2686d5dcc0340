"""Backup and prune CronJobs over many nights, each pod with its own state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from drkit.service.cronjobs.cronjob_config import SECRETS_DIR
from drkit.service.cronjobs.kustomize import render_tree

from drkit.common.config.model import Config
from drkit.common.config.sections import source_names
from drkit.common.errors import VerificationFailed
from drkit.common.streams import MemoryStream
from drkit.sources.kinds import database_kinds
from drkit.vault.points import catalog, signing
from tests.support.clocks import ManualClock
from tests.support.schedule.cronjobs_tree import config
from tests.support.vault.engines import run_backup, run_prune
from tests.support.vault.memory_vault import MemoryVault

START_TIME = datetime(2026, 3, 1, tzinfo=UTC)
EVERYTHING, PRUNE = "everything-drkit", "prune-drkit"


@dataclass(frozen=True)
class SmallSource:
    """A source of a few bytes."""

    name: str
    vaults: tuple[str, ...]
    file_name: str = "content"

    @property
    def kind(self) -> str:
        return self.name.partition("/")[0]

    @contextmanager
    def open(self) -> Iterator[MemoryStream]:
        with MemoryStream(self.name.encode()) as stream:
            yield stream


class Pods:
    """The rendered jobs of a cluster. Each pod has its own configuration, state and vault names."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, **overrides: Any) -> None:
        self.configs: dict[str, Config] = {}
        for path, text in sorted(render_tree(config(**overrides), "x").files.items()):
            subdirectory, _, name = path.removeprefix("overlays/x/").partition("/")
            if name.startswith("drkit"):
                document = yaml.safe_load(text.replace(SECRETS_DIR, str(directory)))
                self.configs[subdirectory] = Config.model_validate(document)
        self.clock = ManualClock(START_TIME)
        self._directory = directory
        self._monkeypatch = monkeypatch
        self._box: dict[str, MemoryVault] = {}
        key = signing.load_or_create_signer(self.configs[EVERYTHING], may_create=True)
        (directory / "databases-signing.key").write_text(key.delegate(database_kinds()))

    def _pod(self, job: str) -> tuple[Config, dict[str, MemoryVault]]:
        """Switch to a new pod's environment, and return its configuration and vaults."""
        self._monkeypatch.setenv("XDG_STATE_HOME", str(self._directory / job))
        self._monkeypatch.setenv("XDG_CACHE_HOME", str(self._directory / f"{job}-{self.clock.now():%d-%H}"))
        settings, vaults = self.configs[job], {}
        for name, vault in settings.vaults.items():
            vaults[name] = self._box.setdefault(vault.url, MemoryVault(vault.url.rpartition("/")[2]))
            vaults[name].name = name
        return settings, vaults

    def back_up(self, job: str) -> str:
        """Run a backup job and return the recovery point ID."""
        settings, vaults = self._pod(job)
        sources = [SmallSource("topology", tuple(settings.cluster.vaults))] if job == EVERYTHING else []
        for database in settings.databases:
            sources += [SmallSource(name, tuple(database.vaults)) for name in source_names(database)]
        return run_backup(settings, vaults, sources, self.clock).descriptor.id

    def prune(self, *accepted: str) -> set[str]:
        """Run the prune job and return the IDs of the pruned points."""
        settings, vaults = self._pod(PRUNE)
        return run_prune(settings, vaults, self.clock, accepted)

    def steal(self, point: str) -> None:
        """Delete all archives of a point, as an attacker with the backup key could."""
        for vault in self._box.values():
            vault.delete([archive.name for archive in vault.archives() if f".{point}." in archive.name])

    def points(self) -> dict[str, bool]:
        """Return whether each point is complete, as seen by the prune job."""
        settings, vaults = self._pod(PRUNE)
        listing = catalog.read_catalog(settings.cluster.name, vaults, signing.load_verifier(settings))
        assert listing.problems == ()
        return {point.id: point.complete for point in listing.points}


@pytest.mark.parametrize("clusters", [["a/x"], ["a/x", "b/y"]])
def test_nightly_backup_and_prune_raise_no_false_alarm(
    clusters: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    databases = [{"cnpg": cluster, "databases": ["blog", "shop"]} for cluster in clusters]
    pods = Pods(tmp_path, monkeypatch, databases=databases)
    jobs = [name for name in pods.configs if name.startswith("databases-")]
    assert len(jobs) == len(clusters)
    pruned: set[str] = set()
    for night in range(12):
        for job in [*jobs, EVERYTHING]:
            pods.back_up(job)
            pods.clock.advance(hours=2)
        pods.clock.set(START_TIME + timedelta(days=night + 1))
        pruned |= pods.prune()
    remaining = pods.points()
    assert all(remaining.values())
    assert pruned
    assert len(remaining) < 12 * (len(jobs) + 1)


def test_point_deleted_between_prunes_blocks_pruning_until_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pods = Pods(tmp_path, monkeypatch, databases=[{"cnpg": "a/x", "databases": ["shop"]}])
    pods.back_up(EVERYTHING)
    pods.prune()
    pods.clock.advance(days=1)
    stolen = pods.back_up("databases-a")
    pods.steal(stolen)
    pods.clock.advance(days=1)
    pods.back_up("databases-a")
    for _ in range(2):
        with pytest.raises(VerificationFailed, match=f"recovery point {stolen}: the archive .* is missing"):
            pods.prune()
    pods.prune(stolen)
    for _ in range(3):
        pods.prune()
        pods.clock.advance(hours=6)
        pods.back_up("databases-a")
        pods.prune()
