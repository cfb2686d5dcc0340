"""The main workflow from the user's side: backup, points, verify, restore and prune."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.site import Site
from tests.support.vault.retention import KEEP_ONE_DAY

pytestmark = pytest.mark.hours


def test_restore_creates_a_missing_database_with_rows_views_and_sequences(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target})
    backup = site.run("backup", "--json").json()
    assert backup["complete"] is True
    report = site.run("restore", "--to", "spare", "--only", "databases", "--json").json()
    assert report["verified"] is True
    assert report["rto_seconds"] > 0
    assert [step["status"] for step in report["steps"]] == ["done"] * 7
    with site.connect(target) as connection:
        assert connection.execute("select count(*), sum(amount) from purchase").fetchone() == (2000, 2001000)
        assert connection.execute("select count(*) from spent").fetchone() == (500,)
        assert connection.execute("select nextval('customer_id_seq')").fetchone() == (501,)
        assert connection.execute("select count(*) from pg_stats where schemaname = 'public'").fetchone() != (0,)


def test_points_lists_one_entry_per_backup_newest_first(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    site.run("backup")
    points = site.points()
    assert len(points) == 2
    assert points[0]["created"] >= points[1]["created"]
    for point in points:
        assert point["complete"] is True
        assert point["verified"] is None
        assert [source["name"] for source in point["sources"]] == ["database/shop", "globals/shop"]
        assert all(len(source["archive_id"]) == 64 for source in point["sources"])


def test_diff_shows_added_tables_and_changed_row_counts(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    with site.connect(small_database) as connection:
        connection.execute("insert into customer (name) values ('one more')")
        connection.execute("create table added (id int)")
        connection.execute(f"create role {small_database}")
        site.run("backup")
        connection.execute(f"drop role {small_database}")

    changes = {change["item"]: change for change in site.run("backups", "diff", "--json").json()["changes"]}
    assert (changes["table public.customer"]["before"], changes["table public.customer"]["after"]) == (500, 501)
    assert changes["table public.added"]["change"] == "added"
    assert changes[f"role {small_database}"]["change"] == "added"
    assert "table public.purchase" not in changes


def test_restore_into_a_directory_writes_private_files_and_never_overwrites(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    site.run("extract", "--output", "out", "databases")
    files = sorted((site.path / "out").iterdir())
    assert [file.stat().st_mode & 0o777 for file in files] == [0o600, 0o600]
    assert files[0].read_bytes().startswith(b"PGDMP")
    assert b"CREATE ROLE postgres" in files[1].read_bytes()
    site.run("extract", "--output", "out", "databases", expect=14)


def test_restore_at_a_time_takes_the_newest_at_or_before_it(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target})
    site.run("backup")
    first = site.points()[0]["created"]
    with site.connect(small_database) as connection:
        connection.execute("delete from purchase")
    site.run("backup")
    site.run("restore", "--to", "spare", "--at", first)
    with site.connect(target) as connection:
        assert connection.execute("select count(*) from purchase").fetchone() == (2000,)
    site.run("restore", "--to", "spare", "--at", "2001-01-01", "--plan", expect=15)


def test_plan_lists_the_steps_and_changes_nothing(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target})
    site.run("backup")
    plan = site.run("restore", "--to", "spare", "--plan", "--json").json()["plan"]
    actions = [step["action"] for step in plan["steps"]]
    assert actions == ["roles", "create", "load", "analyze", "verify", "rename-database", "settings"]
    assert plan["sources"][0]["age"] >= 0
    with site.connect("postgres") as server:
        assert server.execute("select from pg_database where datname = %s", [target]).fetchone() is None


def test_restore_writes_private_reports(site: Site, small_database: str, absent_database: Callable[..., str]) -> None:
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target})
    site.run("backup")
    result = site.run("restore", "--to", "spare", "--json")
    page = Path(result.json()["report"])
    assert f"report: {page}" in result.err
    assert "Restored; row counts match the backup" in page.read_text()
    assert json.loads(page.with_suffix(".json").read_text())["restore"] == page.stem
    assert page.with_suffix(".txt").read_text().splitlines()[-1].endswith("; row counts match the backup")
    reports = list(page.parent.iterdir())
    assert len(reports) == 3
    assert all(file.stat().st_mode & 0o077 == 0 and site.postgres.password not in file.read_text() for file in reports)


def test_missing_roles_are_created_and_existing_roles_are_unchanged(
    site: Site, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    script = """
        create role clerk login password 'clerk-secret'; create role staff; grant staff to clerk;
        create role keeper login connection limit 3;
        create table t (id int); alter table t owner to clerk; grant select on t to keeper;
    """
    source = database(script)
    target = absent_database()

    try:
        site.write({"shop": source}, targets={"shop": target})
        site.run("backup")

        with site.connect("postgres") as server:
            server.execute(f'drop database "{source}"')
            server.execute("drop role clerk; drop role staff; alter role keeper connection limit 7")

        report = site.run("restore", "--to", "spare", "--only", "databases", "--json").json()
        assert sorted(report["roles_created"]) == ["clerk", "staff"]

        with site.postgres.dsn(target, user="clerk", password="clerk-secret").connect() as connection:
            assert connection.execute("select count(*) from t").fetchone() == (0,)
            assert connection.execute("select pg_has_role('clerk', 'staff', 'member')").fetchone() == (True,)
        with site.connect("postgres") as server:
            assert server.execute("select rolconnlimit from pg_roles where rolname = 'keeper'").fetchone() == (7,)
    finally:
        with site.connect("postgres") as server:
            server.execute(f'drop database if exists "{target}" with (force)')
            server.execute("drop role if exists clerk; drop role if exists staff; drop role if exists keeper")


def test_prune_keeps_the_newest_daily_and_newest_verified_points(site: Site, small_database: str) -> None:
    site.write({"shop": small_database}, vault=f", {KEEP_ONE_DAY}")
    site.run("backup", "--scheduled")
    site.run("verify", "latest")
    site.run("backup", "--scheduled")
    site.run("backup", "--scheduled")
    ids = [point["id"] for point in site.points()]
    planned = site.run("backups", "prune", "--plan", "--json").json()["vaults"]["databases"]
    assert planned["removed"] == [ids[1]]
    assert len(site.points()) == 3
    site.run("backups", "prune")
    assert [point["id"] for point in site.points()] == [ids[0], ids[2]]
    site.run("verify")


def test_database_owner_privileges_settings_and_comment_are_restored(
    site: Site, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    source = database("create role lodger login; create table t (id int)")
    target = absent_database()

    try:
        with site.connect(source) as connection:
            connection.execute(
                f"""alter database {source} owner to lodger; revoke connect on database {source} from public;
                    grant connect on database {source} to lodger; alter database {source} connection limit 17;
                    alter database {source} set search_path = "$user", public, "odd, name";
                    alter database {source} set timezone = 'Europe/Vienna';
                    alter database {source} set bytea_output = 'escape';
                    alter role lodger in database {source} set work_mem = '7MB';
                    comment on database {source} is 'it''s a shop'"""
            )
        site.write({"shop": source}, targets={"shop": target})

        site.run("backup")
        site.run("verify", "--deep")
        assert site.run("restore", "--to", "spare", "--only", "database/shop", "--json").json()["warnings"] == []

        with site.connect(target) as connection:
            connection.execute("reset all")
            settings = connection.execute(
                "select current_setting('search_path'), current_setting('timezone')"
            ).fetchone()
            assert settings == ('"$user", public, "odd, name"', "Europe/Vienna")
            row = connection.execute(
                """select pg_get_userbyid(datdba), datconnlimit, shobj_description(oid, 'pg_database'),
                          has_database_privilege('public', oid, 'connect')
                     from pg_database where datname = current_database()"""
            ).fetchone()
            assert row == ("lodger", 17, "it's a shop", False)

        with site.postgres.dsn(target, user="postgres").connect() as connection:
            rows = connection.execute(
                """select setconfig from pg_db_role_setting join pg_database on pg_database.oid = setdatabase
                    where setrole <> 0 and datname = current_database()"""
            ).fetchall()
            assert rows == [(["work_mem=7MB"],)]
    finally:
        with site.connect("postgres") as server:
            for name in (source, target):
                server.execute(f"drop database if exists {name} with (force)")
            server.execute("drop role if exists lodger")
