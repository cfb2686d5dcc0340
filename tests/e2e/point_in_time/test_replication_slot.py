"""drkit's replication slot must never fill the disk of the primary."""

from __future__ import annotations

import re
import shutil
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from drkit.common.errors import NoSuchPoint, PreflightFailed
from drkit.common.progress import PlainReporter
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.wal import replication
from drkit.sources.postgres.wal.archiver import WalArchiver, archive_now
from drkit.sources.postgres.wal.base_backups import back_up_stream
from drkit.sources.postgres.wal.drop_slots import drop_slots
from drkit.sources.postgres.wal.replication import SlotDropped
from drkit.sources.postgres.wal.streams import free_wal_bytes
from drkit.vault.borg import open_vaults
from drkit_lab.ports import free_port
from tests.support.kube.fake_pod import LocalPod
from tests.support.postgres.archived_server import Shop, shop
from tests.support.schedule.schedulers import running_scheduler, stop_scheduler
from tests.support.waiting import until

pytestmark = pytest.mark.hours


__all__ = ["shop"]


_NEEDED = 3 * 1024**3
"""The limit of the slot plus ``max_wal_size``."""
_SLOTS = "select count(*) from pg_replication_slots"


def test_a_lost_slot_leaves_a_refused_gap_and_a_new_base_backup(shop: Shop) -> None:
    back_up_stream(shop.archive, shop.stream)
    shop.configure("max_slot_wal_keep_size", "16MB")
    in_gap, *_ = [shop.write(note, switch=True) for note in "abc"]
    assert shop.sql("checkpoint", "select wal_status from pg_replication_slots") == "lost"
    shop.configure("max_slot_wal_keep_size", "1GB")
    assert back_up_stream(shop.archive, shop.stream)[1] is not None
    assert shop.recovered(datetime.now(UTC)) == ["a", "b", "c"]
    with pytest.raises(NoSuchPoint, match="in a gap"):
        shop.recovery(at=in_gap).recover()


def test_no_slot_stays_without_a_limit(shop: Shop) -> None:
    archive_now(shop.archive, shop.stream)
    until(lambda: not shop.sql("select active from pg_replication_slots"), every=0.1)
    shop.configure("max_slot_wal_keep_size", "-1")
    with pytest.raises(PreflightFailed, match="max_slot_wal_keep_size"):
        archive_now(shop.archive, shop.stream)
    assert shop.sql("select count(*) from pg_replication_slots") == 0


def test_scheduler_drops_the_slot_when_archiving_is_turned_off(shop: Shop) -> None:
    archive_now(shop.archive, shop.stream)
    drop_slots(shop.archive.config, PlainReporter(), everything=False)  # as an earlier start of the scheduler did
    assert shop.sql("select pg_create_physical_replication_slot('standby')", _SLOTS) == 2
    shop.site.config.write_text(shop.site.config.read_text().replace(", continuous: true", ""))
    with running_scheduler(shop.site) as scheduler:
        until(lambda: shop.sql(_SLOTS) == 1, every=0.1)
        stop_scheduler(scheduler)
    assert shop.sql("select slot_name from pg_replication_slots") == "standby"


def test_slot_of_a_removed_entry_is_dropped_once_its_server_answers(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    archive_now(shop.archive, shop.stream)
    drop_slots(shop.archive.config, PlainReporter(), everything=False)
    without = shop.archive.config.model_copy(update={"databases": []})
    dsn = shop.site.path / "from-0.dsn"
    dsn.write_text(replace(shop.server, port=free_port()).address("shop"))
    drop_slots(without, PlainReporter(), everything=False)
    assert "cannot drop the replication slot" in capsys.readouterr().err
    dsn.write_text(shop.server.address("shop"))
    drop_slots(without, PlainReporter(), everything=False)
    assert shop.sql(_SLOTS) == 0


def test_slot_that_is_not_found_is_not_reported_as_dropped(shop: Shop, capsys: pytest.CaptureFixture[str]) -> None:
    """In a pod, the key of a removed entry passes to the next entry, and so leads to another server."""
    archive_now(shop.archive, shop.stream)
    drop_slots(shop.archive.config, PlainReporter(), everything=False)
    (shop.site.path / "from-0.dsn").write_text(shop.site.postgres.address("postgres"))
    drop_slots(shop.archive.config.model_copy(update={"databases": []}), PlainReporter(), everything=False)
    output = capsys.readouterr().err
    assert "dropped the replication slot" not in output
    assert "pg_drop_replication_slot" in output


def test_uninstalling_drops_the_slot_even_if_the_vault_is_lost(shop: Shop) -> None:
    archive_now(shop.archive, shop.stream)
    for _ in range(2):
        drop_slots(shop.archive.config, PlainReporter(), everything=True)
        assert shop.sql(_SLOTS) == 0


def test_a_wrong_clock_stops_the_archiving_but_keeps_the_slot(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    archive_now(shop.archive, shop.stream)
    until(lambda: not shop.sql("select active from pg_replication_slots"), every=0.1)
    monkeypatch.setattr(replication, "MAX_SKEW_SECONDS", -1)
    with pytest.raises(PreflightFailed, match="clock differs"):
        archive_now(shop.archive, shop.stream)
    assert shop.sql(_SLOTS) == 1


def test_a_slot_may_not_fill_more_than_half_of_the_volume(shop: Shop) -> None:
    with shop.stream.connect() as primary, primary.session() as session:
        replace(primary, volume_bytes=2 * 1024**3).require_safe_settings(session)
        with pytest.raises(PreflightFailed, match="more than half of the volume"):
            replace(primary, volume_bytes=2 * 1024**3 - 2).require_safe_settings(session)


def test_a_limit_that_is_removed_later_drops_the_active_slot_and_is_reported(shop: Shop) -> None:
    shop.site.run("backup")
    archive = replace(shop.archive, vaults=open_vaults(shop.archive.config))
    with closing(WalArchiver(archive, shop.stream)) as running:
        until(running.store_batch)
        assert re.search(r"WAL lag of database/shop:? +\d+ s", shop.site.run("status", "--verbose", expect=None).out)
        shop.configure("max_slot_wal_keep_size", "-1")
        with pytest.raises(SlotDropped):
            running.store_batch()
    assert shop.sql(_SLOTS) == 0
    assert "has dropped its slot" in shop.site.run("status", "--json", expect=None).out
    assert "has dropped its slot" in " ".join(shop.site.run("setup", "schedule", "wal-lag", expect=3).err.split())


def test_wal_that_the_slot_retains_already_needs_no_free_space(shop: Shop) -> None:
    with shop.stream.connect() as primary, primary.session() as session:
        tight = replace(primary, free_bytes=lambda: _NEEDED - 32 * 1024**2)
        primary.create_slot(session)
        with pytest.raises(PreflightFailed, match="are free for WAL"):
            tight.require_safe_settings(session)
        for note in "abcd":
            shop.write(note, switch=True)
        tight.require_safe_settings(session)


def test_the_free_space_is_read_in_the_pod(shop: Shop) -> None:
    pod = DatabaseInPod(LocalPod(shop.server, shop.home / "data"), "space", "pod", "postgres")
    assert free_wal_bytes(pod) == pytest.approx(shutil.disk_usage(shop.home).free, rel=0.1)
    assert free_wal_bytes(replace(pod, kube=LocalPod(shop.server, shop.home / "missing"))) is None
