"""``drkit undo`` for a database with a connection string, with Borg and the command line."""

from __future__ import annotations

import re
import shlex
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psycopg
import pytest

from drkit.common.clock import format_timestamp
from drkit.common.waiting import poll
from drkit.config.loader import update_config
from drkit.sources.postgres.leftover_record import KEPT_UNUSED, leftover_record
from drkit.sources.postgres.restore.staging_database import staging_name
from tests.support.draws import draw
from tests.support.postgres import versions
from tests.support.postgres.dump_routes import start_server
from tests.support.processes import descendants, find_descendant, is_alive
from tests.support.site import Site, finish
from tests.support.vault import borg_segments

pytestmark = pytest.mark.hours

UNDO = ("undo", "database/shop", "--confirm", "shop")


@pytest.fixture
def shop(tmp_path: Path, lab_directory: Path) -> Iterator[Site]:
    """Yield a site whose table was changed after the backup."""
    with start_server(lab_directory, wal_level="logical") as server:
        site = Site(tmp_path, server.postgres, forked=True)
        query(site, "create role app login password 'secret-of-app'", "postgres")
        query(site, "create database shop owner app", "postgres")
        query(
            site, "alter database shop set work_mem = '7MB'; set role app; create table note as select 'good' as body"
        )
        site.write({"shop": "shop"})
        site.run("backup")
        query(site, "update note set body = 'oops'")
        yield site


def query(site: Site, statement: str = "table note", database: str = "shop") -> Any:
    with site.connect(database) as session:
        cursor = session.execute(statement)
        return cursor.fetchall()[0][0] if cursor.description else None


@pytest.mark.slow
def test_database_is_swapped_under_clients_and_swapped_back(shop: Site) -> None:
    query(shop, "select pg_create_logical_replication_slot('reporting', 'pgoutput')")
    with shop.connect("shop") as client:
        client.execute("set application_name = 'web'")
        preview = shop.run("undo", "database/shop", expect=2).err
    for line in ("replace database shop", "connected to shop: postgres", "replication slot reporting will stay"):
        assert line in preview

    seen = set[object]()
    stop = threading.Event()

    def reconnect_at_once() -> None:
        while not stop.is_set():
            with suppress(psycopg.OperationalError), shop.connect("shop") as session:
                session.execute("set application_name = 'web'")
                while not stop.is_set():
                    seen.update(session.execute("select body, current_setting('work_mem') from note, pg_sleep(0.02)"))

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(reconnect_at_once) for _ in range(3)]
        try:
            output = shop.run(*UNDO).out
        finally:
            stop.set()
    assert [client.exception() for client in clients] == [None] * 3
    assert seen == {("oops", "7MB"), ("good", "7MB")}
    clients_warning, slot_warning = re.findall("warning: .*", output)
    assert re.search("restart these clients of shop, .*: postgres.* from 127.0.0.1", clients_warning)
    assert "replication slot reporting belongs to drkit_before_" in slot_warning
    assert query(shop, database=re.findall(r"drkit_before_\w+", output)[0]) == "oops"

    saved, backup = shop.points()
    assert saved["state"] == "saved by undo"
    assert shop.run("backups", "prune", "--json").json()["vaults"]["databases"]["removed"] == []
    shop.run("verify")
    assert {source["point"] for source in shop.run(*UNDO, "--plan", "--json").json()["sources"]} == {backup["id"]}
    assert saved["id"] not in shop.run("status", "--json", expect=24).out
    shop.run(*shlex.split(output.partition("to revert: drkit")[2]), "--confirm", "shop")
    assert query(shop) == "oops"


def test_setup_sees_only_its_own_leftovers(shop: Site, tmp_path: Path) -> None:
    def leftovers(site: Site) -> set[str]:
        site.run("backups", "prune")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", site.env()["XDG_STATE_HOME"])
            return {database.name for database in leftover_record("shop").read()}

    # The other setup has the same name, and backs up the same database.
    (tmp_path / "other").mkdir()
    other = Site(tmp_path / "other", shop.postgres, forked=True)
    other.write({"shop": "shop"})
    other.run("backup")

    query(shop, "comment on database shop is 'of the owner'")
    kept = re.findall(r"drkit_before_\w+", shop.run(*UNDO).out)[0]
    comment = query(shop, "select shobj_description(oid, 'pg_database') from pg_database where datname ^@ 'drkit_'")
    assert comment.startswith("of the owner\n")

    # An earlier version has left these without a mark.
    for name in ("drkit_before_1_shop", "drkit_before_1_old_shop", staging_name("wiki")):
        query(shop, f"create database {name}")

    assert leftovers(other) == {"drkit_before_1_shop"}
    assert leftovers(shop) == {"drkit_before_1_shop", kept}


def test_previous_database_is_listed_and_expires_once_it_is_unused_and_saved(
    shop: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", shop.env()["XDG_STATE_HOME"])
    record = leftover_record("shop")

    def prune_a_week_later() -> str:
        record.write([known.replace(unused_since=known.unused_since - KEPT_UNUSED) for known in record.read()])
        return shop.run("backups", "prune").err

    def leftovers() -> list[str]:
        findings = shop.run("status", "--json", expect=24).json()["findings"]
        return [finding["message"] for finding in findings if finding["subject"].startswith("leftovers")]

    kept = re.findall(r"drkit_before_\w+", shop.run(*UNDO).out)[0]
    (listed,) = leftovers()
    assert re.search(rf"{kept} \([\d.]+ MB\)", listed)

    query(shop, f"create database {staging_name('shop')}")
    shop.run("backups", "prune")
    assert staging_name("shop") in leftovers()[0]

    query(shop, "insert into note values ('in no backup'); select pg_stat_force_next_flush()", kept)
    assert re.findall(r"dropped database (\w+)", prune_a_week_later()) == [staging_name("shop")]
    with shop.connect(kept):
        assert "dropped" not in prune_a_week_later()

    # Without a scratch server, its backup cannot be tested.
    settings = shop.config.read_text()
    update_config(shop.config, {("staging",): str(shop.config)})
    assert "has expired, but is kept" in prune_a_week_later()
    shop.config.write_text(settings)

    (point,) = re.findall(r"backup (\S+) has it", prune_a_week_later())
    assert query(shop, "select count(*) from pg_database where datname ^@ 'drkit_before'") == 0
    assert leftovers() == []

    rows = shop.run("backups", "psql", kept, "--point", point, "--", "-Atc", "table note").out
    assert rows.splitlines() == ["oops", "in no backup"]
    assert shop.run("backups", "psql", "--", "-Atc", "table note").out == "good\n"


def test_psql_reads_a_backup_and_leaves_no_server(shop: Site) -> None:
    before = format_timestamp(datetime.now(UTC))
    assert poll(lambda: format_timestamp(datetime.now(UTC)) > before, seconds=5)  # a backup's time has whole seconds
    shop.run("backup")

    statements = ("-At", "-c", "table note", "-c", "show unix_socket_directories")
    body, directory = shop.run("backups", "psql", "shop", "--at", before, "--", *statements).out.split()
    assert body == "good"
    assert not Path(directory).exists()

    assert "does not exist" in shop.run("backups", "psql", "--", "-c", "table missing", expect=1).err

    # Ctrl-C reaches all processes of the terminal.
    interrupt = r"\! kill -INT $(ps -o ppid= $PPID)"
    assert shop.run("backups", "psql", "--", "-At", "-c", interrupt, "-c", "table note").out == "oops\n"


@pytest.mark.parametrize("ending", draw([signal.SIGHUP, signal.SIGTERM, signal.SIGKILL], 1))
def test_scratch_server_of_psql_ends_with_drkit(shop: Site, ending: signal.Signals) -> None:
    found = shop.path / "directory"
    statements = ("-Ato", str(found), "-c", "show unix_socket_directories", "-c", "select pg_sleep(600)")

    with shop.start("backups", "psql", "--", *statements) as running:
        assert poll(lambda: found.exists() and found.read_text(), seconds=120, interval=0.1)
        directory = Path(found.read_text().strip())
        children = descendants(running.pid)
        assert find_descendant(running.pid, "postgres")

        running.send_signal(ending)
        running.communicate(timeout=60)  # psql has the same pipes

    assert poll(lambda: not any(map(is_alive, children)), seconds=30, interval=0.1)
    if ending is signal.SIGKILL:
        shop.run("backups", "psql", "--", "-c", "select")
    assert not directory.exists()


def test_undo_to_a_smaller_state_raises_no_alarm(shop: Site) -> None:
    (good,) = shop.points()
    query(shop, "insert into note select 'spam' from generate_series(1, 100)")
    shop.run("backup")
    shop.run(*UNDO, "--point", good["id"])
    shop.run("backup")
    assert not shop.run("status", "accept", "--json").json()["losses"]


def test_copy_table_and_dropped_database(shop: Site) -> None:
    query(shop, "create database staging template shop", "postgres")
    assert "the previous staging is kept" in shop.run(*UNDO, "--as", "staging").out
    assert "--as NEW_TABLE" in shop.run("undo", "database/shop:public.note", expect=2).err
    shop.run("undo", "database/shop:public.note", "--as", "earlier")
    assert (query(shop), query(shop, database="staging"), query(shop, "table earlier")) == ("oops", "good", "good")
    query(shop, "drop database shop", "postgres")
    assert shop.run(*UNDO, "--json").json()["revert"] == ""
    assert query(shop) == "good"


def test_failed_swap_changes_nothing_and_can_be_resumed(shop: Site) -> None:
    (shop.path / "from-0.dsn").write_text(shop.postgres.address("shop", user="app", password="secret-of-app"))
    assert "app may not replace the database" in shop.run(*UNDO, expect=16).err
    query(shop, "alter role app createdb")
    with shop.connect("shop") as superuser:
        assert "its clients cannot be disconnected" in shop.run(*UNDO, expect=1).err
        assert superuser.execute("table note").fetchall() == [("oops",)]
    assert "is saved in backup" in shop.run("restore", "--to", "here", "--resume", "--confirm", "shop").err
    assert query(shop) == "good"


def test_staging_keeps_its_owner_and_settings(shop: Site) -> None:
    query(
        shop,
        """set role app; create schema "a b"; create table "a b".t (id serial, n int generated always as identity);
        create view v as table note; create domain d as int; create function f() returns int return 1;
        select lo_create(7)""",
    )
    shop.run("backup")

    query(shop, "create role tester", "postgres")
    query(shop, "create database staging owner tester", "postgres")
    query(shop, "revoke connect on database staging from public; alter database staging set app.mail = 'off'")

    assert "warning" not in shop.run(*UNDO, "--as", "staging").out

    query(
        shop,
        'set role tester; insert into "a b".t default values; drop view v; drop domain d; drop function f',
        "staging",
    )
    assert [query(shop, f"show {name}", "staging") for name in ("app.mail", "work_mem")] == ["off", "4MB"]
    assert not query(shop, "select has_database_privilege('app', 'staging', 'connect')")
    assert query(shop, "select datdba::regrole::text from pg_database where datname = 'shop'") == "app"


def test_database_with_pg_cron_is_restored_as_the_hint_says(tmp_path: Path, lab_directory: Path) -> None:
    settings = {"shared_preload_libraries": "pg_cron", "cron.database_name": "shop"}
    with start_server(lab_directory, versions.DEFAULT, **settings) as server:
        site = Site(tmp_path, server.postgres, forked=True)
        query(site, "create database shop", "postgres")
        query(site, "create extension pg_cron; select cron.schedule('0 0 1 1 *', 'vacuum')")
        site.write({"shop": "shop"})
        site.run("backup")
        query(site, "delete from cron.job")
        (statement,) = re.findall(r"(?s)select pg_terminate.*;", site.run(*UNDO, expect=14).err)
        with site.connect("postgres") as session:
            session.execute(statement)
        site.run(*UNDO)
        assert query(site, "select command from cron.job") == "vacuum"


def test_uninstall_leaves_a_running_undo_alone(shop: Site) -> None:
    waiting = "select count(*) from pg_locks where not granted"

    with shop.connect("shop") as session, session.transaction():
        session.execute("lock table note")  # the undo waits for it while it saves the database
        undo = shop.start(*UNDO)
        assert poll(lambda: query(shop, waiting), seconds=60, interval=0.1)
        assert "is running" in shop.run("uninstall", "--confirm=shop", expect=16).err

    assert finish(undo).status == 0
    assert query(shop) == "good"


def test_database_stays_if_its_save_shares_a_damaged_chunk(shop: Site) -> None:
    (good,) = shop.points()
    query(shop, "create table orders as select gen_random_uuid() from generate_series(1, 500000)")
    shop.run("backup")

    # The first and the last chunk of a dump differ each time.
    _first, shared, *_ = (chunk for chunk in borg_segments.chunks(shop.vault) if len(chunk.entry) > 100_000)
    shared.flip_bit()

    refusal = shop.run(*UNDO, "--point", good["id"], expect=16).err

    assert re.search(r"warning: database/shop: .* is damaged.*runbook verification-failed", refusal, re.DOTALL)
    assert "cannot save the current state, so it was not changed" in refusal
    assert (query(shop), query(shop, "select count(*) from orders")) == ("oops", 500000)
