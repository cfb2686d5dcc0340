"""A recovery gives all that was archived or asks, works on any machine, and keeps databases and streams apart."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from contextlib import closing, nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.backup.accept.loss import accept_losses
from drkit.common.clock import SystemClock
from drkit.common.errors import BackupFailed, DrkitError, SourceFailed, VerificationFailed
from drkit.common.streams import MemoryStream
from drkit.config.sections import CnpgDatabase
from drkit.sources.postgres.restore.point_in_time import PointInTimeRecovery
from drkit.sources.postgres.scratch.server import ScratchSeed
from drkit.sources.postgres.wal import replication, streams
from drkit.sources.postgres.wal.maintenance import ContinuousWal
from drkit.sources.postgres.wal.recovery import recover
from drkit.sources.postgres.wal.streams import configured_streams
from drkit.sources.postgres.wal.verification import verify_time
from drkit.steps.request import RestoreRequest
from drkit.steps.survey import Survey
from tests.support.postgres.server_history import OLD_PRIMARY, ServerHistory, offered_times, open_history, shop_files
from tests.support.waiting import until

pytestmark = pytest.mark.hours

__all__ = ["shop_files"]


@pytest.fixture
def blank(lab_directory: Path) -> Iterator[ServerHistory]:
    with open_history(lab_directory) as history:
        yield history


@pytest.fixture
def history(blank: ServerHistory, shop_files: Path) -> ServerHistory:
    """Return a server with a dump of the row 0, and a running archiver."""
    blank.start(blank.copy(shop_files))
    blank.back_up()
    blank.store_batch()
    return blank


def recovery(history: ServerHistory, **options: Any) -> closing[PointInTimeRecovery]:
    return closing(PointInTimeRecovery(history.archive, history.site.read_catalog(), RestoreRequest(**options)))


def refusal(history: ServerHistory, reason: str, at: datetime | None = None) -> DrkitError:
    """Return the error of a restore, which its plan and, for the newest state, the status must predict."""
    with pytest.raises(DrkitError, match=reason) as restore:
        history.restored(at)
    with recovery(history, at=at) as step, pytest.raises(type(restore.value), match=reason):
        step.describe()
    assert at or reason in history.wal.status(datetime.now(UTC))[0].problem
    return restore.value


def test_a_dropped_database_comes_back_with_its_last_commit_and_stops_no_other(history: ServerHistory) -> None:
    history.create("blog")
    history.configure({"shop": "shop", "blog": "blog"})
    history.store_batch()
    before = history.write(1)
    history.sql("drop database shop", "drop database postgres", database="blog")
    history.write(2, "blog")
    history.store_batch()
    assert history.restored(before) == [0, 1]
    assert history.restored(offered_times(refusal(history, "was dropped"))[0]) == [0, 1]
    assert history.restored(allow_data_loss=True) == [0, 1]
    assert history.restored(source="blog") == [2]
    history.kill_archiver()
    assert offered_times(refusal(history, "its WAL ends before that", datetime.now(UTC)))[0] < before


def test_a_database_that_was_recreated_names_the_last_state_of_the_earlier_one(history: ServerHistory) -> None:
    history.write(1)
    history.sql("drop database shop", database="postgres")
    history.create("shop")
    history.wait_for_receiver()
    with recovery(history) as step:
        step.recover()
    assert history.restored(datetime.fromisoformat(step.warnings[0].split("--at ")[1])) == [0, 1]


def test_a_renamed_database_and_a_changed_configuration_keep_their_wal(history: ServerHistory) -> None:
    before = history.write(1)
    history.sql("alter database shop rename to store", database="postgres")
    history.write(2, "store")
    history.wait_for_receiver()
    assert history.restored() == [0, 1, 2]
    history.configure({"first": "postgres", "shop": "store"})
    history.store_batch()
    assert history.sql("select count(*) from pg_replication_slots", database="store") == 1
    assert history.restored(before) == [0, 1]


def test_each_time_is_recovered_on_the_timeline_that_was_current(history: ServerHistory) -> None:
    lagging = history.copy(history.data)
    before = history.write(1)
    history.wait_for_receiver()
    history.stop()
    outage = datetime.now(UTC)
    history.promote(lagging)
    after = history.write(2)
    history.store_batch()
    history.kill_archiver(lose_disk=True)
    assert (history.restored(before), history.restored(after)) == ([0, 1], [0, 2])
    last, first = offered_times(refusal(history, "in a gap", outage))
    assert before < last < outage < first < after
    refusal(history, "its WAL ends before that", datetime.now(UTC))


def test_a_server_that_comes_back_empty_is_restored_only_on_request(history: ServerHistory) -> None:
    history.write(1)
    history.wait_for_receiver()
    history.start(history.initdb())
    history.create("shop")
    history.write(7)
    history.back_up()
    history.prune()
    assert history.restored(offered_times(refusal(history, "replaced by another one"))[0]) == [0, 1]
    accept_losses(history.site, ["history/shop"], lambda _: None, history.archive.reporter)
    history.kill_archiver(lose_disk=True)
    assert history.restored() == [7]


def test_an_undo_reaches_the_lost_server_and_ends_the_alarm(history: ServerHistory) -> None:
    history.write(1)
    history.wait_for_receiver()
    history.stop()
    recreated = datetime.now(UTC)
    until(lambda: datetime.now(UTC) > recreated + timedelta(seconds=1))  # the time of a dump has whole seconds
    history.start(history.initdb())
    history.create("shop")
    history.back_up()
    request = RestoreRequest(only=("database/shop",), at=recreated)
    catalog = history.site.read_catalog()
    with closing(PointInTimeRecovery(history.archive, catalog, request, survey=Survey(is_before_loss=True))) as undo:
        assert undo.describe()  # without the survey, this raises that the WAL ends earlier

    history.wal.settle_undo({"database/another"}, into_new_servers=True)
    assert history.wal.changed_histories()
    history.wal.settle_undo({"database/shop"}, into_new_servers=False)
    assert not history.wal.changed_histories()


@pytest.mark.parametrize(("saw_failover", "rows"), [(True, [0, 1]), (False, [0])])
def test_an_old_primary_that_comes_back_is_an_alarm(
    history: ServerHistory, saw_failover: bool, rows: list[int]
) -> None:
    history.promote(old := history.data)
    history.write(1)
    if saw_failover:
        history.store_batch()
    history.start(old, OLD_PRIMARY)
    history.back_up()
    assert history.restored(offered_times(refusal(history, "an old primary on timeline 1"))[0]) == rows


def test_a_server_that_was_rolled_back_and_has_overtaken_the_archive_is_an_alarm(history: ServerHistory) -> None:
    snapshot = history.copy(history.data)
    history.write(1)
    history.wait_for_receiver()
    history.start(snapshot)
    history.sql(*["select txid_current()"] * 50)
    history.write(2, padding=3_000_000)
    history.back_up()
    assert history.restored(offered_times(refusal(history, "went back"))[0]) == [0, 1]
    assert history.restored(allow_data_loss=True) == [0, 2]


def test_new_tablespaces_prepared_transactions_and_closed_databases_are_recovered(history: ServerHistory) -> None:
    history.run("mkdir", space := history.new_path())
    history.sql(f"create tablespace fast location '{space}'", "alter table items set tablespace fast")
    history.write(1)
    history.sql(*(f"begin; prepare transaction '{number}'" for number in range(250)))
    history.sql("begin; truncate items; prepare transaction 'locking'")
    history.sql("alter database shop allow_connections false", database="postgres")
    history.wait_for_receiver()
    assert history.restored() == [0, 1]


def test_large_segments_missing_locales_and_the_other_cpu(
    blank: ServerHistory, monkeypatch: pytest.MonkeyPatch
) -> None:
    blank.run("mkdir", locales := blank.new_path())
    blank.run("cp", "-rL", "/usr/lib/locale/C.utf8", locales / "xx_XX.utf8")
    blank.env = {**blank.env, "LOCPATH": str(locales)}
    blank.start(blank.initdb("--locale=xx_XX.utf8", "--wal-segsize=64"))

    blank.create("shop")
    blank.back_up()
    blank.write(1)
    blank.store_batch()

    other = "x86_64" if platform.machine() == "aarch64" else "aarch64"
    monkeypatch.setattr(platform, "machine", lambda: other)
    with recovery(blank) as step:
        details = step.recover()[0].sources[0].details
    assert details["fingerprint"]["tables"]["public.items"]["rows"] == 1
    assert (details["properties"]["collate"], details["session"]["lc_monetary"]) == ("xx_XX.utf8", "C")

    monkeypatch.setattr(platform, "machine", lambda: "s390x")
    assert "--point" in refusal(blank, "cannot be recovered on s390x").hint


def test_a_cluster_has_the_databases_of_its_time(history: ServerHistory, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server takes the place of a CloudNativePG pod."""
    with configured_streams(history.site.config)[0].connect() as primary:
        cluster = replace(primary, sources=lambda: {"database/space/main": ""})
    monkeypatch.setattr(streams, "cnpg_primary", lambda *_: nullcontext(cluster))
    history.kill_archiver()
    entries = [CnpgDatabase(cnpg="space/main", continuous=True)]
    history.archive = replace(history.archive, config=history.site.config.model_copy(update={"databases": entries}))

    ContinuousWal(history.archive).back_up()
    before = history.write(1)
    history.create("blog")
    history.sql("drop database shop", database="blog")
    history.sql("create database closed allow_connections false", database="blog")
    ContinuousWal(history.archive).back_up()

    for at, names in ((before, ["postgres", "shop"]), (None, ["blog", "closed", "postgres"])):
        with recovery(history, at=at) as step:
            ((*databases, roles),) = (point.sources for point in step.recover())
        assert [entry.name for entry in databases if entry.ok] == [f"database/space/main/{name}" for name in names]
        assert roles.name == "globals/space/main"

    with recovery(history, only=("database/space/main/shop",)) as step, pytest.raises(DrkitError, match="was dropped"):
        step.describe()


def test_a_name_in_another_encoding_and_an_unknown_time_zone_stop_nothing(history: ServerHistory) -> None:
    history.sql("create database latin template template0 encoding 'LATIN1'")
    history.sql('create database "café"', database="latin")
    history.write(1)
    history.store_batch()
    assert history.restored() == [0, 1]
    (window,) = history.archive.read().windows
    marks = [
        mark.replace(server=mark.server.replace(settings={"TimeZone": "Mars/Olympus"}, has_timescaledb=True))
        for mark in window.marks
    ]
    with recover(history.archive, replace(window, marks=marks), None) as server:
        assert "shop" in server.databases


def test_a_missing_secret_costs_only_its_own_stream(history: ServerHistory) -> None:
    history.configure({"lost": "postgres", "shop": "shop"})
    (history.directory / "lost.dsn").unlink()
    assert {name: bool(result.error) for name, result in history.wal.back_up().items()} == {"lost": True, "shop": False}


def test_a_server_that_hangs_or_is_down_is_not_blamed_on_the_role(
    history: ServerHistory, monkeypatch: pytest.MonkeyPatch
) -> None:
    history.kill_archiver()
    monkeypatch.setattr(replication, "_SESSION_SECONDS", 0.2)
    with configured_streams(history.site.config)[0].connect() as primary:
        for _ in range(2):
            with pytest.raises(SourceFailed) as failure, primary.session() as session:
                session.execute("select pg_sleep(600)")
            assert "check that the server runs" in failure.value.hint
            history.stop()


def test_an_idle_server_stores_few_and_small_batches(history: ServerHistory) -> None:
    history.write(1, padding=500_000)
    archiver = history.store_batch()
    count = len(history.archive.read().records)
    for _ in range(6):
        archiver.store_batch(even_if_idle=False)
    assert [record.size < 20_000 for record in history.archive.read().records[count:]] == [True, True]
    history.write(2)
    archiver.store_batch(even_if_idle=False)
    history.kill_archiver(lose_disk=True)
    assert history.restored() == [0, 1, 2]


def test_a_backup_without_any_dump_still_archives_the_wal(history: ServerHistory) -> None:
    history.kill_archiver()
    before = history.write(1)
    history.sql("drop database shop", database="postgres")
    assert "drkit backup databases" in refusal(history, "its WAL ends before that", before).hint
    with pytest.raises(BackupFailed):
        history.back_up()
    assert history.restored(before) == [0, 1]


def test_a_bulk_load_with_minimal_wal_is_followed_by_a_base_backup(history: ServerHistory) -> None:
    history.kill_archiver()
    until(lambda: not history.sql("select active from pg_replication_slots"), every=0.05)
    history.sql("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
    for item, level, senders in ((1, "minimal", 0), (2, "replica", 10)):
        history.sql(f"alter system set wal_level = {level}", f"alter system set max_wal_senders = {senders}")
        history.stop(cleanly=True)
        history.start(history.data)
        history.write(item)
    history.store_batch()
    assert [history.back_up().continuous["shop"].base_backup for _ in range(2)] == [True, False]
    assert history.restored() == [0, 1, 2]


def test_a_damaged_batch_costs_only_the_commits_from_it_on(history: ServerHistory) -> None:
    for item in (1, 2):
        history.write(item)
        history.store_batch()
    history.kill_archiver(lose_disk=True)
    last = history.archive.read().records[-1]
    history.vaults["wal"].delete([last.name])
    with MemoryStream(b"x" * last.size) as content:
        history.archive.store(last, content)
    with pytest.raises(VerificationFailed, match="checksum") as failure:
        history.restored()
    assert history.restored(offered_times(failure.value)[0]) == [0, 1]


def test_a_prepared_transaction_does_not_block_the_verification(history: ServerHistory) -> None:
    history.sql("begin; truncate items; prepare transaction 'locking'")
    history.store_batch()
    windows = history.archive.read().windows
    assert verify_time(history.archive, windows, windows[-1].end) == []


def test_a_server_whose_clock_is_behind_is_not_restored_from_its_dump(
    history: ServerHistory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SystemClock, "now", lambda _: datetime.now(UTC) + timedelta(seconds=100))
    history.back_up()
    history.write(1)
    history.store_batch()
    assert history.restored() == [0, 1]


def test_a_login_that_works_only_for_its_own_database_is_enough(history: ServerHistory) -> None:
    history.kill_archiver()
    (history.data / "pg_hba.conf").write_text("local shop,replication all trust\nlocal all all password\n")
    loaded = history.sql("select pg_conf_load_time()")
    history.sql("select pg_reload_conf()")
    until(lambda: history.sql("select pg_conf_load_time()") > loaded, every=0.05)
    assert not history.wal.back_up()["shop"].error


def test_a_replay_that_hangs_has_a_deadline(history: ServerHistory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ScratchSeed, "prepare", lambda *_: "exec sleep 600")
    monkeypatch.setattr(type(history.site.config), "stall_seconds", lambda *_: 1.0)
    with pytest.raises(DrkitError, match="the recovery did not end within 1 s"):
        history.restored()
