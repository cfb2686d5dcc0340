"""The WAL archiver runs for weeks, so the owner of the storage can replace its vault between two batches."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest

from drkit.common.errors import NoRepository, VerificationFailed
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.archiver import WalArchiver
from drkit.sources.postgres.wal.windows import marks_of, split_chains
from drkit.vault.borg import open_vaults
from tests.support.postgres.archived_server import Shop, shop
from tests.support.waiting import until

__all__ = ["shop"]


@pytest.mark.slow
def test_archiver_refuses_a_replaced_vault_and_continues_with_its_own(shop: Shop) -> None:
    config = shop.archive.config
    vault = shop.site.path / "vault-wal"
    archive = WalArchive(config, open_vaults(config), shop.archive.reporter)
    with closing(WalArchiver(archive, shop.stream)) as archiver, archiver.spool.lock():
        until(archiver.store_batch)
        chain = archiver.spool.last_attempt.read().chain
        original = vault.rename(vault.with_name("original"))
        shop.site.borg("init", "--encryption=repokey", str(vault))
        with pytest.raises(VerificationFailed, match="was replaced"):
            archiver.store_batch()
        assert "was replaced" in archiver.spool.last_attempt.read().error
        assert shop.site.borg("list", str(vault)).out == ""

    shutil.rmtree(vault)
    with closing(WalArchiver(archive, shop.stream)) as restarted, restarted.spool.lock():
        with pytest.raises(NoRepository):
            restarted.store_batch()
        assert not vault.exists()
        original.rename(vault)
        written = shop.write("after the return")
        until(restarted.store_batch)
    assert marks_of(split_chains(archive.read().records)[chain])[-1].time >= written
