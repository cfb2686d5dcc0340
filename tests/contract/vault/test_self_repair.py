"""A vault that cannot be written is still read, and a damaged cache is rebuilt."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from drkit.common.errors import VaultFull, VaultReadOnly
from drkit.common.streams import MemoryStream
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import translate_error
from drkit_lab.storage_box_server import BorgServer
from tests.support.vault.repositories import PASSPHRASE, local_repository, remote_repository

pytestmark = pytest.mark.slow


@pytest.fixture(params=["local", "ssh"])
def small_disk(request: pytest.FixtureRequest, borg_server: BorgServer) -> Iterator[tuple[BorgVault, Path]]:
    if os.geteuid() != 0:
        pytest.skip("mounting a small file system needs root")

    disk = borg_server.storage / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=6m", "none", disk], check=True)
    repository = (
        local_repository(disk / "db") if request.param == "local" else remote_repository(borg_server, "disk/db")
    )
    vault = BorgVault("databases", repository, PASSPHRASE)

    try:
        vault.create()
        vault.store_files("first", {"file": b"content"})
        yield vault, disk
    finally:
        vault.disconnect()
        subprocess.run(["umount", "--lazy", disk], check=True)


def assert_readable(vault: BorgVault) -> None:
    assert vault.archives()[0].name == "first"
    with vault.open("first") as reader:
        assert reader.read(100) + reader.read(100) == b"content"


def test_full_and_read_only_vault_is_read(small_disk: tuple[BorgVault, Path]) -> None:
    vault, disk = small_disk
    with suppress(OSError):
        (disk / "other").write_bytes(bytes(7_000_000))
    assert_readable(vault)
    with pytest.raises(VaultFull) as full:
        vault.delete(["first"])
    assert "prune" not in full.value.hint
    subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
    assert_readable(vault)
    with pytest.raises(VaultReadOnly):
        vault.delete(["first"])


def test_archive_that_does_not_fit_leaves_room_for_the_next(small_disk: tuple[BorgVault, Path]) -> None:
    vault, _ = small_disk
    with pytest.raises(VaultFull), MemoryStream(os.urandom(12_000_000)) as stream:
        vault.store("huge", stream, file_name="file")
    vault.store_files("next", {"file": b"small"})
    assert_readable(vault)


def test_quota_of_a_storage_box_is_no_lock() -> None:
    assert isinstance(translate_error("db", "ssh://box/db", 72, "[Errno 69] Disc quota exceeded"), VaultFull)


def test_damaged_cache_is_rebuilt(borg_vault: BorgVault) -> None:
    borg_vault.store_files("first", {"file": b"content"})
    (cache,) = (path for path in borg_vault.paths.cache.iterdir() if path.is_dir())
    for name in ("config", "chunks", "txn.active/config", "lock.exclusive/other.1-0"):
        (cache / name).parent.mkdir(exist_ok=True)
        (cache / name).write_bytes(bytes(100))
        assert borg_vault.archives()
        borg_vault.store_files(name[:4], {"file": b"content"})
    borg_vault.delete(["conf", "chun"])
    assert_readable(borg_vault)
