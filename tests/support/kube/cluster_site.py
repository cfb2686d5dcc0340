"""An in-memory cluster and vault, for running real backups without a lab."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.base import Node
from drkit.config.model import Config
from drkit.config.sections import Secret, VaultConfig
from drkit.sources.interfaces.source import Source
from drkit.sources.k3s.cluster_topology import TopologySource
from drkit.sources.objects.source import ManifestsSource
from drkit.vault.points import catalog
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.points.signing import load_verifier
from tests.support.kube.api_server import MemoryApi, memory_api
from tests.support.vault.engines import run_backup
from tests.support.vault.memory_vault import MemoryVault


class ClusterSite:
    """A cluster and its vault."""

    def __init__(self, directory: Path, api: MemoryApi) -> None:
        self.api = api
        self.vault = MemoryVault("cluster")
        settings = VaultConfig(url=str(directory / "vault"), passphrase=Secret(env="UNSET_VARIABLE"))
        self.config = Config(vaults={"cluster": settings}, signing_key=Secret(file=directory / "signing.key"))

    def backup(self, *, topology: bool = False, hosts: Sequence[Node] = ()) -> Descriptor:
        """Back up the manifests, and optionally the topology including ``hosts``."""
        sources: list[Source] = [ManifestsSource(connect(self.api.access))]
        if topology:
            sources.append(TopologySource(connect(self.api.access), hosts, None))
        return run_backup(self.config, {"cluster": self.vault}, sources).descriptor

    def points(self) -> catalog.Catalog:
        """Return the vault's catalog."""
        return catalog.read_catalog(self.config.cluster.name, {"cluster": self.vault}, load_verifier(self.config))


@contextmanager
def cluster_site(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Yield a site with its own state and cache directories."""
    monkeypatch.setenv("XDG_STATE_HOME", str(directory / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
    with memory_api() as api:
        yield ClusterSite(directory, api)
