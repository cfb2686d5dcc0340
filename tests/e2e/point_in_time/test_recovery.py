"""Continuous archiving and point-in-time recovery, with real PostgreSQL servers and Borg on loopback."""

from __future__ import annotations

import os
import re
import shutil
import signal
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest

from drkit.common.clock import format_timestamp
from drkit.common.errors import BackupFailed, SourceFailed, Stalled, VerificationFailed
from drkit.common.streams import MemoryStream
from drkit.config.loader import load_config
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import discover_sources
from drkit.sources.postgres import final_backup
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.wal import base_backups, maintenance
from drkit.sources.postgres.wal import spool as wal_spool
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.archiver import WalArchiver, archive_now
from drkit.sources.postgres.wal.base_backups import back_up_stream
from drkit.sources.postgres.wal.recovery import recover
from drkit.sources.postgres.wal.spool import WalSpool
from drkit.sources.postgres.wal.windows import recovery_windows
from drkit.vault.borg import open_vaults
from tests.support.postgres.archived_server import Shop, shop
from tests.support.site import finish
from tests.support.waiting import until

pytestmark = pytest.mark.slow


__all__ = ["shop"]


def test_the_commands_recover_a_lost_server_to_a_time_and_to_its_last_write(shop: Shop) -> None:
    site = shop.site
    assert site.run("backup", "--json").json()["continuous"]["shop"]["base_backup"]
    scheduler = site.start("setup", "schedule", "run")
    spool = WalSpool(replace(shop.archive, vaults=open_vaults(shop.archive.config)), "shop")

    try:
        before = spool.last_attempt.read()
        until(lambda: spool.last_attempt.read() != before, 120, 0.2)
        good = shop.write("good")
        shop.write("bad")

        result = " ".join(site.run("restore", "--to", "spare", "--at", good.isoformat()).out.split())
        assert result.endswith(f"; state of {format_timestamp(good)} from the WAL; row counts match the backup")
        assert shop.restored() == ["good"]

        site.run("undo", "database/shop:notes", "--as", "back", "--at", good.isoformat())
        assert shop.sql("select array_agg(note) from back") == ["good"]

        shop.write("last")
        lsn = shop.sql("select pg_current_wal_lsn()::text")
        until(lambda: shop.sql(f"select restart_lsn >= '{lsn}' from pg_replication_slots"), every=0.2)
    finally:
        scheduler.kill()
        finish(scheduler)

    shop.crash()
    assert site.run("restore", "--to", "spare", "--json").json()["verified"]
    assert shop.restored() == ["good", "bad", "last"]
    assert not list(site.path.glob("state/drkit/recovered/*"))


@pytest.mark.hours
def test_a_final_backup_is_monitored_verified_and_restored_on_another_machine(shop: Shop) -> None:
    site = shop.site
    site.run("backup")
    shop.write("last")
    with final_backup.read_only(sources := discover_sources(start_discovery(shop.archive.config))):
        site.run("backup")
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        shop.write("too late")

    assert "database/shop: recoverable to any second from" in site.run("backups").out
    assert 'drkit_wal_healthy{cluster="shop",source="database/shop"} 1' in site.run("status", "metrics").out
    assert "compared 1 of 1 tables of shop" in site.run("verify", "--deep").err
    checks = {
        check["subject"]: check["severity"] != "error"
        for check in site.run("setup", "check", "--json").json()["checks"]
    }
    assert checks["vault wal"]
    assert checks["continuous archiving of shop"]

    site.run("backups", "prune")

    for name in ("state", "cache"):
        shutil.rmtree(site.path / name)
    assert "shop: recovered to" in site.run("restore", "--to", "spare").err
    assert shop.restored() == ["last"]

    shutil.rmtree(site.path / "vault-wal")
    site.run("setup", "schedule", "wal-lag", expect=3)
    site.run("restore", "--to", "spare", "--at", datetime.now(UTC).isoformat(), expect=15)
    assert "no archived WAL" in site.run("restore", "--to", "spare", expect=15).err
    site.run("restore", "--to", "spare", "--allow-data-loss")
    assert shop.restored() == ["last"]

    final_backup.reopen(sources)
    shop.write("open again")


@pytest.mark.hours
def test_a_failed_recovery_is_resumed_with_the_dumps_only_on_request(shop: Shop) -> None:
    shop.write("in the dump")
    shop.site.run("backup")
    shutil.rmtree(shop.site.path / "vault-wal")
    shop.site.run("restore", "--to", "spare", "--at", (datetime.now(UTC) + timedelta(seconds=1)).isoformat(), expect=15)
    assert "--allow-data-loss" in shop.site.run("restore", "--to", "spare", "--resume", expect=15).err
    assert "data may be missing" in shop.site.run("restore", "--to", "spare", "--resume", "--allow-data-loss").err
    assert shop.restored() == ["in the dump"]


@pytest.mark.hours
def test_resuming_a_killed_recovery_accepts_only_a_loss_that_was_reported(shop: Shop) -> None:
    site = shop.site
    resume = ("restore", "--to", "spare", "--resume", "--allow-data-loss")
    site.run("backup")
    restore = site.start("restore", "--to", "spare")
    until(lambda: any('"step":"recover-wal"' in file.read_text() for file in site.path.rglob("*.jsonl")), 120, 0.02)
    restore.kill()
    finish(restore)
    shutil.rmtree(site.path / "vault-wal")
    assert "no archived WAL" in site.run(*resume, expect=15).err
    assert re.search(r"state of \S+Z from vault databases; row", " ".join(site.run(*resume).out.split()))


@pytest.mark.hours
def test_the_refusal_of_a_shrunken_dump_offers_the_wal_and_take_overrides_it(shop: Shop) -> None:
    shop.sql("insert into notes (note) select 'dumped' from generate_series(1, 2000)")
    point = shop.site.run("backup", "--json").json()["id"]
    shop.sql("truncate notes")
    shop.site.run("backup")
    refusal = shop.site.run("restore", "--to", "spare", expect=16).err
    assert refusal.index("--at") < refusal.index("--take")
    assert "recovered to" not in shop.site.run("restore", "--to", "spare", "--take", f"database/shop={point}").err
    assert shop.restored() == ["dumped"] * 2000


@pytest.mark.hours
@pytest.mark.parametrize(
    "write", ["insert into notes (note) values ('forced')", "truncate notes", "select lo_from_bytea(0, 'forced')"]
)
def test_a_write_during_a_final_backup_fails_it_and_reopens_the_database(shop: Shop, write: str) -> None:
    with (
        pytest.raises(BackupFailed, match="not final"),
        final_backup.read_only(discover_sources(start_discovery(shop.archive.config))),
    ):
        shop.sql("begin read write", write, "commit")
    shop.write("open again")


@pytest.mark.hours
def test_a_final_backup_by_a_read_only_role_stops_other_roles(shop: Shop) -> None:
    shop.sql("alter role current_user set default_transaction_read_only = on")
    with final_backup.read_only(discover_sources(start_discovery(shop.archive.config))):
        pass
    shop.sql("begin read write", "alter role current_user reset default_transaction_read_only", "commit")
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        shop.write("after the final backup")


@pytest.mark.hours
def test_reopening_after_a_final_backup_keeps_the_users_read_only_setting(shop: Shop) -> None:
    shop.sql("alter database shop set default_transaction_read_only = on")
    with final_backup.read_only(sources := discover_sources(start_discovery(shop.archive.config))):
        pass
    assert final_backup.reopen(sources) == []
    assert shop.sql("show default_transaction_read_only") == "on"


@pytest.mark.hours
@pytest.mark.parametrize("scope", ["role postgres", "role postgres in database shop", "database shop", "role all"])
def test_no_stored_setting_overrides_a_final_backup_and_each_comes_back(shop: Shop, scope: str) -> None:
    shop.sql(f"alter {scope} set default_transaction_read_only = off")
    settings = "select array_agg(s::text) from pg_db_role_setting s"
    sources = discover_sources(start_discovery(shop.archive.config))
    before = shop.sql(settings)
    properties = shop.dump_details()["properties"]
    for _ in range(2):
        with final_backup.read_only(sources):
            assert shop.dump_details()["properties"] == properties
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        shop.write("after the final backup")
    assert final_backup.reopen(sources) == ["database/shop"]
    assert shop.sql(settings) == before


@pytest.mark.hours
def test_recovery_follows_a_failover_to_a_standby_that_was_behind(shop: Shop) -> None:
    shop.configure("wal_keep_size", "256MB")
    back_up_stream(shop.archive, shop.stream)
    shop.write("replicated")
    standby = shop.start_standby()

    with closing(WalArchiver(shop.archive, shop.stream)) as running:
        before = shop.write("lost in the failover", switch=True)
        until(running.store_batch)
        shop.crash()
        with pytest.raises(SourceFailed):
            running.store_batch()

        shop.server = standby
        shop.sql("select pg_promote()")
        (shop.site.path / "from-0.dsn").write_text(standby.address("shop"))
        after = shop.write("promoted")
        shop.write("last")
        until(running.store_batch)

    assert shop.recovered() == ["replicated", "promoted", "last"]
    assert shop.recovered(after) == ["replicated", "promoted"]
    assert shop.recovered(before) == ["replicated", "lost in the failover"]
    assert "a failover discarded the last commits of timeline 1" in shop.recovery().describe()[-1]
    assert back_up_stream(shop.archive, shop.stream)[1] is not None


@pytest.mark.hours
def test_merging_and_pruning_keep_the_retained_times(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_backups, "BASE_INTERVAL", timedelta())
    monkeypatch.setattr(wal_spool, "MERGE_BATCHES", 3)
    monkeypatch.setattr(WalArchive, "days", 1)
    old, new = (back_up_stream(shop.archive, shop.stream)[1] for _ in range(2))

    before = len(shop.records())
    times = []
    with closing(WalArchiver(shop.archive, shop.stream)) as running:
        for note in "abcde":
            times.append(shop.write(note, switch=note == "b"))
            until(running.store_batch)
    assert len(shop.records()) < before + 5

    assert not any(maintenance.plan_pruning(shop.archive, times[-1], update_state=True).values())
    later = times[-1] + timedelta(days=400)
    for vault, names in maintenance.plan_pruning(shop.archive, later, update_state=True).items():
        shop.archive.vaults[vault].delete(names)

    assert old != new
    assert [record for record in shop.records() if record.base] == [new]
    assert len(shop.archive.vaults["databases"].archives()) == 1
    assert not shop.archive.audit(later).damage
    assert shop.recovered(times[2]) == ["a", "b", "c"]
    assert "behind" in maintenance.continuous_status(shop.archive, later)[0].problem


def test_changed_renamed_and_deleted_archives_are_noticed(shop: Shop) -> None:
    back_up_stream(shop.archive, shop.stream)
    for note in "ab":
        shop.write(note, switch=True)
        archive_now(shop.archive, shop.stream)

    vault = shop.archive.vaults["wal"]
    last = shop.records()[-1]
    now = datetime.now(UTC)
    window = recovery_windows(shop.records())[0]
    comment = vault.comments([last.name])[last.name]

    vault.delete([last.name])
    with pytest.raises(VerificationFailed, match="missing"):
        maintenance.plan_pruning(shop.archive, now, update_state=True)
    with pytest.raises(VerificationFailed, match="recover"), recover(shop.archive, window, None):
        pass  # PostgreSQL itself promotes without an error

    comments = {
        last.name: comment,
        "shop.wal-copy": comment,
        "shop.wal-forged": f"{comment[:-20]}{comment[-20:].swapcase()}",
    }
    for name, text in comments.items():
        with MemoryStream(b"x" * last.size) as content:
            vault.store(name, content, file_name="wal", comment=text)
    assert "signature" in shop.archive.read().untrusted["shop.wal-forged"]
    assert shop.archive.read().untrusted.keys() == {"shop.wal-copy", "shop.wal-forged"}
    with pytest.raises(VerificationFailed, match="checksum"):
        shop.recovered()

    shutil.rmtree(WalSpool(shop.archive, "shop").directory)  # it has an intact copy
    vault.delete(["shop.wal-copy", "shop.wal-forged"])
    for at in (None, window.end):
        with pytest.raises(VerificationFailed, match="nothing was changed"):
            shop.recovery(at=at).recover()

    accepted = shop.recovery(allow_data_loss=True)
    assert accepted.recover() == []
    assert "data may be missing" in accepted.warnings[-1]
    assert shop.recovery(only=("manifests",)).recover() == []


@pytest.mark.hours
def test_a_base_backup_that_hangs_is_ended(shop: Shop) -> None:
    config = shop.archive.config.model_copy(update={"stall_timeout": 1})
    vault = open_vaults(config)["databases"]
    vault.create()
    archive = replace(shop.archive, config=config, vaults={**shop.archive.vaults, "databases": vault})
    checkpointer = shop.sql("select pid from pg_stat_activity where backend_type = 'checkpointer'")
    os.kill(checkpointer, signal.SIGSTOP)
    shop.stack.callback(os.kill, checkpointer, signal.SIGCONT)
    with pytest.raises(Stalled):
        back_up_stream(archive, shop.stream)
    assert not vault.archives()


def test_a_base_backup_configures_nothing_and_cannot_leave_the_sandbox(shop: Shop) -> None:
    for name in ("postgresql.conf", "postgresql.auto.conf"):
        with (shop.home / "data" / name).open("a") as file:
            file.write("shared_preload_libraries = 'missing'\ninclude '/controller/custom.conf'\n")
    (shop.home / "data/standby.signal").touch()
    shop.home.parent.joinpath("secret").write_text("readable by all")
    back_up_stream(shop.archive, shop.stream)
    with (
        recover(shop.archive, recovery_windows(shop.records())[0], None) as server,
        server.scratch.dsn("shop").connect() as session,
        pytest.raises(psycopg.Error, match="could not open file"),
    ):
        session.execute(f"select pg_read_file('{shop.home.parent}/secret')")


@pytest.mark.hours
def test_recovery_in_a_container(shop: Shop, scratch_image: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.site.config.write_text(f"{shop.site.config.read_text()}postgresql: {{scratch_image: '{scratch_image}'}}\n")
    shop.archive = replace(shop.archive, config=load_config(shop.site.config))
    back_up_stream(shop.archive, shop.stream)
    shop.write("in the WAL")
    archive_now(shop.archive, shop.stream)
    monkeypatch.setattr(programs, "find_server_bin_dir", lambda *_: None)
    recovery = shop.recovery()
    points = recovery.recover()
    assert not recovery.warnings
    assert points[0].sources[0].details["fingerprint"]["tables"]["public.notes"]["rows"] == 1


@pytest.mark.release
def test_recovery_downloads_the_extensions(shop: Shop, lab_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    back_up_stream(shop.archive, shop.stream)
    shop.sql("create extension vector", "create table embeddings as select '[1,2]'::vector")
    archive_now(shop.archive, shop.stream)

    monkeypatch.setattr(programs, "_BIN_DIR_PATTERNS", ())
    monkeypatch.setenv("PATH", "/usr/bin")
    monkeypatch.setenv("DRKIT_DOWNLOAD_PROGRAMS", "1")
    monkeypatch.setenv("DRKIT_PROGRAMS_DIR", str(lab_directory / "programs"))
    (point,) = shop.recovery().recover()

    assert point.sources[0].details["fingerprint"]["tables"]["public.embeddings"]["rows"] == 1
    assert (lab_directory / "programs/postgresql-17-with-postgis-and-pgvector").is_dir()


@pytest.mark.hours
def test_an_incremental_backup_is_small_and_recovers(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_backups, "BASE_INTERVAL", timedelta())
    shop.configure("summarize_wal", "on")
    full = back_up_stream(shop.archive, shop.stream)[1]
    shop.write("between")
    incremental = back_up_stream(shop.archive, shop.stream)[1]
    shop.write("after")
    archive_now(shop.archive, shop.stream)
    assert full is not None
    assert incremental is not None
    assert incremental.size < full.size / 2
    assert shop.recovered() == ["between", "after"]


@pytest.mark.hours
def test_psql_shows_a_time_between_two_backups(shop: Shop) -> None:
    shop.site.run("backup")
    between = shop.write("wanted")
    shop.write("too late")
    shop.site.run("backup")

    query = ("-Atc", "select note from notes")
    assert shop.site.run("backups", "psql", "--at", between.isoformat(), "--", *query).out == "wanted\n"
