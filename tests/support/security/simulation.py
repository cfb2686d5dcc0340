"""Months of backups in seconds: the real backup and prune code, a vault in memory, and a clock that the test sets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from drkit.backup.create_point import BackupOutcome
from drkit.backup.prune.run import drop_point
from drkit.common.errors import SourceFailed
from drkit.common.progress import PlainReporter
from drkit.common.streams import MemoryStream
from drkit.config.model import Config
from drkit.vault.points import catalog
from drkit.vault.points.signing import load_verifier
from tests.support.builders import NOON
from tests.support.clocks import ManualClock
from tests.support.vault.engines import run_backup, run_prune, site_of
from tests.support.vault.memory_vault import MemoryVault


def rows(**tables: int) -> dict[str, Any]:
    """Return the content of a backup of one database whose tables have these row counts."""
    counts = {f"public.{name}": {"rows": count} for name, count in tables.items()}
    return {"database/shop": {"fingerprint": {"tables": counts}}}


@dataclass(frozen=True)
class _Source:
    name: str
    kind: str
    details: dict[str, Any] | None
    vaults: tuple[str, ...] = ("databases",)
    file_name: str = "content"

    @contextmanager
    def open(self) -> Iterator[MemoryStream]:
        if self.details is None:
            raise SourceFailed("connection refused")
        with MemoryStream(b"content", self.details) as stream:
            yield stream


class Simulation:
    """One vault with default retention. Backups and pruning run on different machines, as CronJobs do."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._monkeypatch = monkeypatch
        self.clock = ManualClock(NOON)
        self.vaults = {"databases": MemoryVault()}
        self.config = Config.model_validate(
            {
                "cluster": {"name": "shop"},
                "vaults": {"databases": {"url": str(directory / "vault"), "passphrase": {"env": "UNUSED"}}},
                "signing_key": {"file": directory / "signing.key"},
                "shrinkage": {"ignore": ["database/*:public.sessions"]},
            }
        )

    def use_machine(self, name: str) -> None:
        """Switch to the state and cache directories of another machine."""
        self._monkeypatch.setenv("XDG_STATE_HOME", str(self._directory / name / "state"))
        self._monkeypatch.setenv("XDG_CACHE_HOME", str(self._directory / name / "cache"))

    def backup(self, content: Mapping[str, Any], *, machine: str = "backup") -> BackupOutcome:
        """Back up sources, given as descriptor details by source name. A source with None fails."""
        self.use_machine(machine)
        self.clock.advance(minutes=1)
        sources = [_Source(name, name.partition("/")[0], details) for name, details in content.items()]
        return run_backup(self.config, self.vaults, sources, self.clock)

    def drop(self, point: str) -> None:
        """Delete a point on the machine that prunes."""
        self.use_machine("prune")
        drop_point(site_of(self.config, self.vaults), point, lambda _: None, self.clock, PlainReporter())

    def prune(self) -> None:
        """Apply retention."""
        self.use_machine("prune")
        run_prune(self.config, self.vaults, self.clock)

    def nights(self, content: Mapping[str, Any], count: int) -> list[str]:
        """Back up and prune once a day, and return the ids of the new points."""
        ids = []
        for _ in range(count):
            ids.append(self.backup(content).descriptor.id)
            self.prune()
            self.clock.advance(days=1)
        return ids

    def read_catalog(self) -> catalog.Catalog:
        """Read the vault."""
        return catalog.read_catalog("shop", self.vaults, load_verifier(self.config))

    def ids(self) -> list[str]:
        """Return the ids of the points in the vault, newest first."""
        return [point.id for point in self.read_catalog().points]
