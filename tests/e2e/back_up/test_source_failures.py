"""Database sources that fail, or have unusual names."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from dataclasses import replace

import pytest
from psycopg import sql

from drkit_lab.ports import free_port
from tests.support.processes import find_descendants, is_alive
from tests.support.site import Site, finish
from tests.support.waiting import until

pytestmark = pytest.mark.hours


ODD_NAMES = [
    "with space",
    "with \"quotes\" and 'apostrophes'",
    "with/slash",
    "with {braces} {now}",
    "ключ 鍵 ключ",
    "semi;colon -- comment",
    "back\\slash",
    "new\nline",
    "percent%s $1 *?[x]",
]


def test_failure_of_every_database_creates_no_complete_point(site: Site) -> None:
    site.write({"nowhere": "there_is_no_such_database"})
    result = site.run("backup", expect=3)
    assert "there_is_no_such_database" in result.err
    site.write({"nowhere": "there_is_no_such_database"})
    points = site.points()
    assert all(not point["complete"] for point in points)
    assert all(
        source["kind"] == "globals" for point in points for source in point["sources"] if source["status"] == "ok"
    )


def test_killed_pg_dump_leaves_no_archive_and_other_sources_are_sealed(
    site: Site, small_database: str, database: Callable[..., str]
) -> None:
    victim = database("create table t (id int); insert into t select generate_series(1, 1000)")
    site.write({"victim": victim, "shop": small_database})
    with site.connect(victim) as blocker:
        blocker.autocommit = False
        # pg_dump reads this catalog after its own locks and before its first byte of data, so it blocks there.
        blocker.execute("lock table pg_catalog.pg_largeobject_metadata in access exclusive mode")
        child = site.start("backup", "--json")

        def is_blocked() -> bool:
            """Return whether the victim's dump is blocked and the concurrent dump has finished."""
            waiting = blocker.execute("select 1 from pg_locks where not granted").fetchone() is not None
            return waiting and len(list(find_descendants(child.pid, "pg_dump"))) == 1

        until(lambda: is_blocked() or child.poll() is not None)
        [pid] = find_descendants(child.pid, "pg_dump")
        os.kill(pid, signal.SIGKILL)
        until(lambda: not is_alive(pid))
        blocker.rollback()
    result = finish(child)
    assert result.status == 3, result.err
    status = {source["name"]: source["status"] for source in result.json()["point"]["sources"]}
    assert status == {"database/victim": "failed", "database/shop": "ok", "globals/victim": "ok"}
    stored = "".join(f"{name}\n{site.borg('list', '--short', f'::{name}').out}" for name in site.archives())
    assert ("database-shop" in stored, "database-victim" in stored) == (True, False)
    assert "was killed" in result.err
    site.run("backup")
    site.run("verify", "--deep")


def test_wrong_port_is_reported_after_the_retries(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    (site.path / "from-0.dsn").write_text(replace(site.postgres, port=free_port()).address(small_database))
    site.environment["DRKIT_RETRY_SECONDS"] = "1"
    result = site.run("backup", expect=3)
    assert "Connection refused" in result.err.rpartition("retrying")[2]
    assert "retrying in 1 s" in result.err


def test_unusual_names_are_backed_up_verified_and_restored(
    site: Site, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    name = database(name="data base/{now} \"x\" 'y' имя")
    target = absent_database("copy of /{now} \"x\" 'y' имя")
    roles = [f"role {unusual_name}".replace("\n", " ") for unusual_name in ODD_NAMES]

    try:
        with site.connect(name) as connection:
            for unusual_name, role in zip(ODD_NAMES, roles, strict=True):
                identifiers = {
                    "s": sql.Identifier(f"s {unusual_name}"),
                    "t": sql.Identifier(unusual_name),
                    "r": sql.Identifier(role),
                }
                for statement in (
                    "create role {r}",
                    "create schema {s}",
                    "create table {s}.{t} (id serial primary key, {t} text)",
                    "insert into {s}.{t} ({t}) select 'value ' || g from generate_series(1, 20) g",
                    "alter table {s}.{t} owner to {r}",
                ):
                    connection.execute(sql.SQL(statement).format(**identifiers))

        source = "odd/{now} name"
        site.write({source: name}, targets={source: target}, extra_yaml="fingerprints: content")
        site.run("backup")
        site.run("verify", "--deep")

        with site.connect("postgres") as server:
            server.execute(sql.SQL("drop database {} with (force)").format(sql.Identifier(name)))
            for role in roles:
                server.execute(sql.SQL("drop role {}").format(sql.Identifier(role)))

        report = site.run("restore", "--to", "spare", "--json").json()
        assert sorted(report["roles_created"]) == sorted(roles)
        with site.connect(target) as connection:
            for unusual_name in ODD_NAMES:
                table = sql.Identifier(f"s {unusual_name}", unusual_name)
                assert connection.execute(sql.SQL("select count(*) from {}").format(table)).fetchone() == (20,)
    finally:
        with site.connect("postgres") as server:
            for leftover in (name, target):
                server.execute(sql.SQL("drop database if exists {} with (force)").format(sql.Identifier(leftover)))
            for role in roles:
                server.execute(sql.SQL("drop role if exists {}").format(sql.Identifier(role)))


def test_unprivileged_user_backs_up_roles_without_passwords(site: Site, database: Callable[..., str]) -> None:
    name = database(
        "create table t (id int); create role plain login password 'plain-secret'; alter table t owner to plain"
    )
    try:
        site.write({"shop": name})
        (site.path / "from-0.dsn").write_text(site.postgres.address(name, user="plain", password="plain-secret"))

        site.run("backup")
        details = {
            source["name"]: source["details"] for source in site.run("backups", "show", "--json").json()["sources"]
        }
        assert details["globals/shop"]["passwords"] is False
        site.run("verify", "--deep")
    finally:
        with site.connect("postgres") as server:
            server.execute(sql.SQL("drop database {} with (force)").format(sql.Identifier(name)))
            server.execute("drop role plain")


def test_one_non_empty_target_stops_the_restore_of_all_databases(
    site: Site, small_database: str, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    other = database("create table o (id int)")
    target = absent_database()
    full = database("create table t (id int)")
    site.write({"a": small_database, "b": other}, targets={"a": target, "b": full})
    site.run("backup")
    site.run("restore", "--to", "spare", expect=14)
    with site.connect("postgres") as server:
        assert server.execute("select from pg_database where datname = %s", [target]).fetchone() is None
