"""drkit works wherever pg_dump does: with a nearly full lock table, and between releases of PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.sources.postgres import dump, system_catalog
from drkit.sources.postgres.client.programs import describe_outdated_dump
from tests.support.postgres.dump_routes import ROUTES, CaseServer, assert_reported, back_up, start_server

pytestmark = pytest.mark.release

OWNER_CODE = "create function one() returns int language sql as 'select 1'"


@pytest.fixture(scope="module")
def source(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        yield server


@pytest.fixture(scope="module")
def target(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        yield server


def create_tables(server: CaseServer, count: int, script: str) -> None:
    server.create(f"set role shop; {script}", "owner shop")
    for first in range(0, count, 100):
        tables = (
            f"create table t{n} (id int primary key); insert into t{n} values (1);" for n in range(first, first + 100)
        )
        server.sql("set role shop;" + "".join(tables))


@pytest.mark.timeout(1800)
def test_ten_thousand_tables_with_default_settings(source: CaseServer, target: CaseServer) -> None:
    create_tables(source, 10_000, OWNER_CODE)
    backup = back_up(source.access())
    target.clear()
    result = backup.restore(target.access())
    assert (result.refused, result.warnings) == ([], [])
    assert target.sql("select count(*) from pg_tables where tableowner = 'shop'") == [(10_000,)]


def test_tables_that_fit_into_the_lock_table_only_once(lab_directory: Path) -> None:
    with start_server(lab_directory, max_locks_per_transaction="10", max_connections="60") as server:
        create_tables(server, 900, "")
        backups = [back_up(server.access(route)) for route in ROUTES]
        server.create()  # an existing database is first tried in one transaction
        result = backups[0].restore(server.access())
        assert (result.refused, result.warnings) == ([], [])
        assert server.sql("table t899") == [(1,)]


@pytest.mark.parametrize("route", ROUTES)
def test_table_that_is_emptied_before_pg_dump_locks_it(
    source: CaseServer, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    """In the snapshot, such a table has neither its old rows nor its new ones."""
    source.create("create table item as select 1 as id")
    list_tables = system_catalog.list_tables

    def interfere(session: Any) -> Any:
        source.sql("truncate item; insert into item values (2)")
        return list_tables(session)

    monkeypatch.setattr(dump, "has_room_for_locks", lambda _: False)
    monkeypatch.setattr(system_catalog, "list_tables", interfere)
    with pytest.raises(dump.TablesBusy, match="truncated or rewritten"):
        back_up(source.access(route))


def test_options_of_a_newer_release_cost_no_table(source: CaseServer, target: CaseServer) -> None:
    """The options are written into the catalog, where such a release has them."""
    source.create("""create table marked (a int, b text default ', pg_attver=1'); insert into marked values (1);
        create table tuned as select 1 as c;
        update pg_attribute set attoptions = case attname when 'a' then '{pg_attver=22158952}'::text[]
            when 'b' then '{pg_attver=22158952,n_distinct=5}' else '{future=1}' end
         where attnum > 0 and attrelid in ('marked'::regclass, 'tuned'::regclass);
        update pg_class set reloptions = '{future=on}' where relname = 'tuned'""")
    target.clear()
    result = back_up(source.access()).restore(target.access())
    assert_reported(result.refused, ["^options of public.tuned.c: ", "^storage parameters of public.tuned: "])
    assert target.sql("table tuned") == [(1,)]
    assert target.sql("insert into marked values (2) returning b") == [(", pg_attver=1",)]
    assert target.sql("select attname from pg_attribute where 'n_distinct=5' = any (attoptions)") == [("b",)]


@pytest.mark.parametrize(("client", "is_outdated"), [("15.9", True), ("15.20", False), ("17.2", False), ("", False)])
def test_older_minor_release_of_pg_dump_is_named(client: str, is_outdated: bool) -> None:
    assert (
        bool(describe_outdated_dump(f"pg_dump (PostgreSQL) {client}", "15.20 (Debian 15.20-0+deb12u1)")) == is_outdated
    )
