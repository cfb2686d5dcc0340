"""Backups of simple sources into several vaults."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from drkit.backup.open_sources import SMALL_SOURCE_BYTES
from drkit.common.errors import SourceFailed
from drkit.common.streams import MemoryStream
from drkit.config.model import Config
from drkit.config.sections import Secret, VaultConfig
from drkit.vault.points import catalog
from drkit.vault.points.missing_archives import explain_missing_archives, read_all_recorded_archives
from drkit.vault.points.signing import load_verifier
from tests.support.vault.memory_vault import MemoryVault

BOTH = ("cluster", "offsite")
LARGE = SMALL_SOURCE_BYTES + 1


class Vaults(dict[str, MemoryVault]):
    """Two vaults and their configuration."""

    def __init__(self, directory: Path) -> None:
        super().__init__({name: MemoryVault(name) for name in BOTH})
        settings = VaultConfig(url=str(directory / "vault"), passphrase=Secret(env="UNSET_VARIABLE"))
        self.config = Config.model_validate(
            {
                "cluster": {"vaults": list(BOTH)},
                "vaults": dict.fromkeys(BOTH, settings),
                "signing_key": {"file": directory / "signing.key"},
            }
        )

    def points(self) -> catalog.Catalog:
        """Return the combined catalog."""
        return catalog.read_catalog(self.config.cluster.name, self, load_verifier(self.config))

    def classified_points(self) -> catalog.Catalog:
        """Return the catalog with absent archives classified, as ``drkit verify`` sees it."""
        return explain_missing_archives(
            self.points(), self.config.retention, read_all_recorded_archives(self, self.config.cluster.name)
        )


@dataclass
class Source:
    """A source that counts its readers and fails the first ``failures`` reads."""

    name: str
    vaults: Sequence[str] = BOTH
    failures: int = 0
    size: int = 0
    kind: str = "topology"
    file_name: str = "content"
    open_now: int = 0
    max_open: int = 0
    reads: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)

    @contextmanager
    def open(self) -> Iterator[MemoryStream]:
        """Yield content that includes the number of this read."""
        with self.lock:
            self.reads += 1
            self.open_now += 1
            self.max_open = max(self.max_open, self.open_now)
            number = self.reads
        try:
            if number <= self.failures:
                raise SourceFailed("not now")
            with MemoryStream(f"{self.name} {number}".encode().ljust(self.size), {"revision": number}) as stream:
                yield stream
        finally:
            with self.lock:
                self.open_now -= 1
