"""Every Borg process checks which repository it has opened."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from drkit.common.errors import NoRepository, VaultRolledBack, VerificationFailed
from drkit.common.streams import MemoryStream
from drkit.vault.borg import BorgVault
from tests.support.vault import borg_segments
from tests.support.vault.repositories import PASSPHRASE, local_repository


def vault_at(path: Path) -> BorgVault:
    return BorgVault("databases", local_repository(path), PASSPHRASE)


def swap(vault: BorgVault) -> Path:
    """Put a newer repository with the same passphrase at the vault's address."""
    path = Path(vault.repository.url)
    vault_at(path.with_name("other")).create()
    shutil.rmtree(path)
    return path.with_name("other").rename(path)


def store(vault: BorgVault) -> None:
    with MemoryStream(b"rows") as stream:
        vault.store("archive", stream, file_name="dump")


def read(vault: BorgVault) -> None:
    with vault.open("archive") as reader:
        reader.read(1)


def test_every_operation_refuses_a_repository_swapped_after_the_listing(borg_vault: BorgVault) -> None:
    borg_vault.archives()
    path = swap(borg_vault)
    before = borg_segments.read_files(path)
    operations: list[Callable[[BorgVault], object]] = [
        *(store, read, BorgVault.create, BorgVault.archives, BorgVault.compact, BorgVault.check),
        lambda vault: vault.store_files("archive", {"file": b"rows"}),
        lambda vault: vault.delete(["archive"]),
        lambda vault: vault.change_passphrase("another passphrase"),
    ]
    for operation in operations:
        with pytest.raises(VerificationFailed, match="another repository"):
            operation(borg_vault)
    assert borg_segments.read_files(path) == before


def test_other_repository_under_the_recorded_id_is_refused(borg_vault: BorgVault) -> None:
    """Borg would encrypt with the key of one repository and the counter of the other."""
    recorded = borg_vault.info().repository_id
    borg_segments.set_repository_id(swap(borg_vault), recorded)
    with pytest.raises(VerificationFailed, match="id that was changed"):
        store(borg_vault)
    with pytest.raises(VerificationFailed, match="id that was changed"):
        borg_vault.delete(["archive"])


def test_moved_vault_keeps_its_replay_check(borg_vault: BorgVault, tmp_path: Path) -> None:
    old = shutil.copytree(borg_vault.repository.url, tmp_path / "old")
    store(borg_vault)
    read(vault_at(Path(borg_vault.repository.url).rename(tmp_path / "moved")))
    with pytest.raises(VaultRolledBack):
        vault_at(old).archives()
    borg_segments.set_repository_id(old, "ab" * 32)
    with pytest.raises(VerificationFailed, match="id that was changed"):
        vault_at(old).archives()


def test_machine_that_has_only_read_does_not_recreate_a_vault(
    borg_vault: BorgVault, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = Path(borg_vault.repository.url)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "blank"))
    vault_at(path).archives()
    shutil.rmtree(path)
    with pytest.raises(NoRepository, match="no longer exists"):
        vault_at(path).create()
    assert not path.exists()


def test_blank_machine_reuses_no_nonce_after_a_replay(
    borg_vault: BorgVault, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = Path(borg_vault.repository.url)
    old = shutil.copytree(path, tmp_path / "old")
    before = set(borg_segments.chunks(old))
    store(borg_vault)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "blank"))
    store(vault_at(old))
    used = max(chunk.nonce + len(chunk.entry) for chunk in borg_segments.chunks(path))
    assert min(chunk.nonce for chunk in set(borg_segments.chunks(old)) - before) > used
