"""The vaults under test: the fake, Borg on a local path, and Borg over SSH."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.vault.base import Vault
from drkit.vault.borg import BorgVault
from drkit_lab.storage_box_server import BorgServer, run_borg_server
from tests.support.vault.memory_vault import MemoryVault
from tests.support.vault.repositories import PASSPHRASE, local_repository, remote_repository


@pytest.fixture(scope="module", autouse=True)
def _isolated_state() -> Iterator[None]:
    """Give Borg temporary state and cache directories."""
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="drkit-xdg-") as base:
        patch.setenv("XDG_STATE_HOME", f"{base}/state")
        patch.setenv("XDG_CACHE_HOME", f"{base}/cache")
        yield


@pytest.fixture(scope="module")
def shared_borg_server() -> Iterator[BorgServer]:
    """Run one Storage Box stand-in per test module."""
    directory = Path(tempfile.mkdtemp(prefix="drkit-contract-"))
    directory.chmod(0o755)
    try:
        with run_borg_server(directory) as running:
            yield running
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module", params=["memory", "local", pytest.param("ssh", marks=pytest.mark.slow)])
def vault(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Vault:
    """Return each implementation. The repository is shared, so tests need unique archive names."""
    instance: Vault
    match request.param:
        case "memory":
            instance = MemoryVault()
        case "local":
            path = tmp_path_factory.mktemp("vault") / "re po"
            instance = BorgVault("databases", local_repository(path), PASSPHRASE)
        case _:
            box: BorgServer = request.getfixturevalue("shared_borg_server")
            instance = BorgVault("databases", remote_repository(box, "suite"), PASSPHRASE)
    instance.create()
    return instance


@pytest.fixture(params=["memory", "local", "ssh"])
def uninitialized_vault(request: pytest.FixtureRequest, tmp_path: Path) -> Vault:
    """Return each implementation at a location without a repository."""
    match request.param:
        case "memory":
            return MemoryVault()
        case "local":
            return BorgVault("databases", local_repository(tmp_path / "nothing"), PASSPHRASE)
        case _:
            box: BorgServer = request.getfixturevalue("shared_borg_server")
            return BorgVault("databases", remote_repository(box, "nothing"), PASSPHRASE)


@pytest.fixture
def borg_vault(tmp_path: Path) -> BorgVault:
    """Return a new local repository that the test may damage."""
    instance = BorgVault("databases", local_repository(tmp_path / "vault"), PASSPHRASE)
    instance.create()
    return instance
