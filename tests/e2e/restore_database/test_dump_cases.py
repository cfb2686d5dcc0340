"""Databases that are hard to restore, by each route. ``test_postgres_versions.py`` has other versions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from drkit.cluster.sql.session import StatementFailed, try_statement
from drkit.common.errors import PreflightFailed, RestoreFailed, SourceFailed, TargetNotEmpty, VerificationFailed
from drkit.restore.rebuild.datastore import _load as load_datastore
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.restore import load_and_verify, roles
from drkit.sources.postgres.restore.single_table import restore_table
from drkit.sources.postgres.restore.staging_database import staging_name
from drkit.sources.postgres.restore.target_database import database_session
from drkit.steps.request import TableRequest
from tests.support.draws import draw
from tests.support.postgres import versions
from tests.support.postgres.dump_cases import CASES, SCHEMA, assert_restored, assert_verified, cases_for
from tests.support.postgres.dump_routes import (
    NAME,
    ROUTES,
    CaseServer,
    assert_reported,
    back_up,
    start_server,
    verify_deep,
)
from tests.support.postgres.standby import standby

pytestmark = pytest.mark.hours


INVOICES = "create table invoice (id serial primary key); insert into invoice select from generate_series(1, 100);"
both_routes = pytest.mark.parametrize("route", ["dsn", "pod"])


@pytest.fixture(scope="module")
def old_server(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory, allow_in_place_tablespaces="on", timezone="America/Lima") as case_server:
        yield case_server


@pytest.fixture(scope="module")
def new_server(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory, timezone="Pacific/Auckland", temp_file_limit="0") as case_server:
        yield case_server


def each_case_by(*routes: tuple[str, bool]) -> list[tuple[str, str, bool]]:
    """Return each case with each route. A route comes with whether its target database exists."""
    return [
        (case, route, exists)
        for case in cases_for(versions.DEFAULT)
        for route, exists in routes
        if exists or case != "many_large_objects"
    ]


_CITED_CASE = ("text_imitates_messages", "pod", True)
"""``docs/security.md`` relies on this case."""
_MAIN_CASES = sorted({*draw(each_case_by(("pod", True)), 4), _CITED_CASE})
_ROUTES = draw([("pod", True), ("dsn", True), ("workload", False)], 1)
_OTHER_CASES = [item for item in each_case_by(*_ROUTES) if item not in _MAIN_CASES]


@pytest.mark.slow
@pytest.mark.parametrize(("case", "route", "exists"), _MAIN_CASES)
def test_case_is_restored(old_server: CaseServer, new_server: CaseServer, case: str, route: str, exists: bool) -> None:
    """``test_deep_verification`` loads each case into a new database."""
    assert_restored(case, old_server, new_server, route=route, exists=exists)


@pytest.mark.parametrize(("case", "route", "exists"), draw(_OTHER_CASES, 8))
def test_other_case_or_route_is_restored(
    old_server: CaseServer, new_server: CaseServer, case: str, route: str, exists: bool
) -> None:
    assert_restored(case, old_server, new_server, route=route, exists=exists)


_VERIFIED_CASES = sorted(set(cases_for(versions.DEFAULT)) - {"many_large_objects"})


@pytest.mark.parametrize("case", draw(_VERIFIED_CASES, 8))
def test_deep_verification(old_server: CaseServer, case: str) -> None:
    assert_verified(case, old_server)


@both_routes
def test_server_settings_apply_and_tablespaces_fall_back(
    old_server: CaseServer, new_server: CaseServer, route: str
) -> None:
    old_server.sql("create tablespace fast location ''", "postgres")
    try:
        old_server.create("""create table sale tablespace fast as select timestamptz '2026-03-01 02:00+00' as at;
            create index on sale (at) tablespace fast;
            create materialized view days as select at::date::text from sale""")
        backup = back_up(old_server.access(route))
    finally:
        old_server.clear()
        old_server.sql("drop tablespace fast", "postgres")
    new_server.clear()
    result = backup.restore(new_server.access(route))
    assert_reported([*result.refused, *result.warnings], ["tablespace fast is not available"])
    assert new_server.sql("table days") == [("2026-02-28",)]


def test_owner_restores_into_a_prepared_database(old_server: CaseServer, new_server: CaseServer) -> None:
    prepared = "create schema extensions; create extension pgcrypto schema extensions;"
    enable_row_security = "alter table invoice enable row level security, force row level security"
    revoke = "revoke all on invoice, invoice_id_seq from shop"
    old_server.create(f"{prepared} set role shop; {INVOICES} {enable_row_security}; {revoke}", "owner shop")
    new_server.create(prepared, "owner shop")
    result = back_up(old_server.access()).restore(new_server.access(user="shop"))
    assert result.refused == []
    assert_reported(result.warnings, ["skipped the comment on EXTENSION pgcrypto: must be owner"])
    assert new_server.sql("select relforcerowsecurity from pg_class where relname = 'invoice'") == [(True,)]


def test_refused_roles_and_owners_are_named(old_server: CaseServer, new_server: CaseServer) -> None:
    old_server.create("create table item as select 1")
    new_server.create(options="owner shop")
    backup = back_up(old_server.access())
    access = new_server.access(user="shop")
    refused: list[Any] = []
    script = "CREATE ROLE clerk; ALTER ROLE clerk PASSWORD 'hash';"
    assert roles.create_roles(backup.target(access).destination, script, None, refused.append) == []
    assert [item.retry.partition(" --")[0] for item in refused] == [
        "CREATE ROLE clerk;",
        "ALTER ROLE clerk PASSWORD <hidden>;",
    ]
    assert_reported(backup.restore(access).refused, ["owner of TABLE public.item: must be"])


@both_routes
def test_refused_table_does_not_cost_the_others(old_server: CaseServer, new_server: CaseServer, route: str) -> None:
    old_server.create(f"""{INVOICES} create domain pg_catalog.only_here as int;
        create table odd (id serial, value only_here); insert into odd default values""")
    new_server.clear()
    backup = back_up(old_server.access(route))
    result = backup.restore(new_server.access(route))
    assert result.missing == {"public.odd": 1}
    assert {"table public.odd", "rows of public.odd"} <= {item.what for item in result.refused}
    assert new_server.sql("select count(*) from invoice") == [(100,)]
    with pytest.raises(VerificationFailed, match="only_here"):
        verify_deep(backup)


@pytest.fixture
def bound_extension(old_server: CaseServer) -> Iterator[str]:
    """Install an extension that, like pg_cron, insists on one database name."""
    directory = (
        Path(old_server.sql("select setting from pg_config where name = 'SHAREDIR'", "postgres")[0][0]) / "extension"
    )
    name = f"drkit_test_{old_server.postgres.port}"
    control = directory / f"{name}.control"
    script = directory / f"{name}--1.sql"

    try:
        script.write_text(f"""do $$ begin
            if current_database() <> '{NAME}' then raise 'can only create extension in database {NAME}'; end if; end $$;
            create table task (id int); select pg_extension_config_dump('task', '');""")
    except OSError:
        pytest.skip("PostgreSQL's extension directory is not writable")
    control.write_text("default_version = '1'\n")

    yield name
    control.unlink()
    script.unlink()


@pytest.mark.alone
@both_routes
def test_extension_bound_to_the_database_name(
    old_server: CaseServer, new_server: CaseServer, bound_extension: str, route: str
) -> None:
    old_server.create(f"{INVOICES} create extension {bound_extension}; insert into task values (1)")
    new_server.clear()
    backup = back_up(old_server.access(route))
    assert backup.restore(new_server.access(route)).refused == []
    assert (new_server.databases(), new_server.sql("table task")) == ([NAME], [(1,)])
    report = verify_deep(backup)
    assert report.problems == ()
    assert "a scratch server cannot test extension" in report.warnings[0]


@pytest.mark.release
def test_newer_client_programs(lab_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Since version 17, pg_restore sends a setting that older servers do not know."""
    find = programs.find_client
    monkeypatch.setattr(programs, "find_client", lambda name, _, extra: find(name, versions.DEFAULT, extra))

    with start_server(lab_directory, versions.OLDEST) as case_server:
        case_server.create(INVOICES + "create index on invoice (id)")
        backup = back_up(case_server.access())
        assert f"needs pg_restore {versions.DEFAULT}" in backup.entry.details["warnings"][0]
        for prepare in (case_server.clear, case_server.create):
            prepare()
            assert backup.restore(case_server.access()).refused == []
        request = TableRequest(table="invoice", new_name="copy")
        assert restore_table(backup.target(case_server.access()), backup.origin, request)[1] == 100
        assert verify_deep(backup).problems == ()


def test_unlogged_table_on_a_standby(old_server: CaseServer, new_server: CaseServer) -> None:
    old_server.create(f"{INVOICES} create unlogged table basket (id serial); insert into basket default values")
    old_server.sql("create database drkit_drill", "postgres")
    with standby(old_server.postgres, old_server.directory / "standby") as dsn:
        backup = back_up(NetworkDatabase(dsn.with_database(NAME), ()))
    assert_reported([*backup.entry.details["gaps"].values()], ["will be empty: public.basket"])
    new_server.clear()
    assert backup.restore(new_server.access()).refused == []
    assert new_server.sql("table basket") == []
    assert verify_deep(backup).problems == ()


@both_routes
@pytest.mark.parametrize("exists", [False, True])
def test_unfinished_load_is_replaced_and_strict_leaves_nothing(
    old_server: CaseServer, new_server: CaseServer, route: str, exists: bool
) -> None:
    """PostgreSQL does not drop a database that has a subscription."""
    subscription = "create subscription feed connection 'host=/none' publication stock with (connect = false);"
    old_server.create(f"{subscription} create schema extra; select lo_create(0); {CASES['foreign_key_violation']}")
    new_server.create()
    empty = new_server.sql(SCHEMA)
    if not exists:
        new_server.clear()
    backup = back_up(old_server.access(route))
    access = new_server.access(route)
    with pytest.raises(RestoreFailed, match="refused foreign key"):
        backup.load(access, strict=True)
    assert new_server.sql(SCHEMA) == empty if exists else new_server.databases() == []
    first = backup.load(access)
    assert backup.restore(access, resumed=True).refused == first.refused != []
    assert new_server.sql("select count(*) from pg_subscription") == [(1,)]


def test_client_in_the_staging_database_is_not_called_a_restore(old_server: CaseServer, new_server: CaseServer) -> None:
    old_server.create()
    new_server.clear()
    target = back_up(old_server.access()).target(new_server.access())
    load_and_verify.create_database(target)
    client = replace(new_server.postgres.dsn(staging_name(NAME)), application="pgAdmin")
    with client.connect(), pytest.raises(TargetNotEmpty, match="the staging database is in use") as refused:
        load_and_verify.create_database(target)
    assert "pgAdmin" in refused.value.hint


@both_routes
def test_server_failure_is_not_a_refused_object(old_server: CaseServer, new_server: CaseServer, route: str) -> None:
    old_server.create(f"""create function crash() returns bool language sql
            as $$ select current_database() = '{NAME}' or pg_terminate_backend(pg_backend_pid()) $$;
        create materialized view crashing as select crash(), pg_sleep(0.01)::text""")
    new_server.clear()
    with pytest.raises(RestoreFailed, match="terminating connection"):
        back_up(old_server.access(route)).restore(new_server.access(route))
    assert new_server.databases() == []


def test_exhausted_resource_is_not_a_refused_object(old_server: CaseServer, new_server: CaseServer) -> None:
    """The target allows no temporary files, and only a superuser can lift that limit."""
    on_target = f"inet_server_port() = {new_server.postgres.port}"
    for query, reason in (
        ("select count(*) from generate_series(1, 300000)", "temporary file size exceeds"),
        (
            f"select count(pg_advisory_xact_lock(n)) from generate_series(1, 50000) n where {on_target}",
            "out of shared memory",
        ),
    ):
        old_server.create(f"set role shop; create materialized view costly as {query}", "owner shop")
        new_server.create(options="owner shop")
        with pytest.raises(RestoreFailed, match=reason):
            back_up(old_server.access()).restore(new_server.access(user="shop"))


@pytest.mark.slow
@both_routes
def test_statements_of_a_dump_cannot_drive_psql(new_server: CaseServer, tmp_path: Path, route: str) -> None:
    new_server.create("""create procedure fail(code text) language plpgsql
        as $$ begin raise 'failed' using errcode = code; end $$""")
    with database_session(new_server.access(route)) as session:
        for statement in (f"drop table x \\! touch {tmp_path}/ran", "drop '", "drop E'\\'", "drop (", "drop $$", "/*"):
            assert try_statement(session, statement) == "not a single SQL statement"
        assert try_statement(session, r"""select E'\'\\', '\', 'e''s;' as "a""\q" """) == ""
        reason = {"dsn": "a function raised the error <hidden>", "pod": "failed"}[route]  # psql reports no context
        assert try_statement(session, "call public.fail('XX000')") == reason
        for code in ("40P01", "53100", "55P03"):
            with pytest.raises(StatementFailed):
                try_statement(session, f"call public.fail('{code}')")
    assert not (tmp_path / "ran").exists()


@pytest.mark.slow
@both_routes
@pytest.mark.parametrize(
    "limit", ["cluster.sql.session.MAX_OUTPUT_BYTES", "sources.postgres.dump_format._MAX_TOC_BYTES"]
)
def test_errors_and_toc_are_bounded(
    old_server: CaseServer,
    new_server: CaseServer,
    monkeypatch: pytest.MonkeyPatch,
    route: str,
    limit: str,
) -> None:
    old_server.create(f"create domain pg_catalog.odd as text; create view long as select '{'x' * 500_000}'::odd")
    backup = back_up(old_server.access())
    new_server.clear()
    monkeypatch.setattr(f"drkit.{limit}", 200_000)
    with pytest.raises(RestoreFailed, match="more than 200000 bytes"):
        backup.restore(new_server.access(route))


@pytest.mark.slow
def test_other_roles_cannot_use_the_staging_database(old_server: CaseServer, new_server: CaseServer) -> None:
    old_server.create(f"{INVOICES} create table job as select 'shop'::regrole")
    backup = back_up(old_server.access())
    staging = staging_name(NAME)
    assert "shop" in backup.entry.details["roles"]
    new_server.clear()
    new_server.sql(f"create database {staging} owner shop", "postgres")
    backup.load(new_server.access())
    with pytest.raises(psycopg.OperationalError, match="permission denied for database"):
        new_server.postgres.dsn(staging, user="shop", password="shop-password").connect()
    backup.restore(new_server.access())
    new_server.access(user="shop").connect().close()


@pytest.mark.parametrize("change", ["delete from paint where amount = 1", "update paint set amount = 0"])
def test_changed_partitions_are_detected(old_server: CaseServer, change: str) -> None:
    old_server.create(CASES["unusual_storage"])
    target = back_up(old_server.access()).target(old_server.access())
    old_server.sql(change)
    with pytest.raises(VerificationFailed, match=r"table public\.paint has"):
        load_and_verify.verify_database(target)


@pytest.mark.parametrize("route", ROUTES)
def test_dump_without_a_table_of_the_catalog_fails(
    old_server: CaseServer, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    old_server.create(INVOICES)
    access = old_server.access(route)
    dump = access.dump
    monkeypatch.setattr(
        type(access), "dump", lambda _, major, words: dump(major, [*words, "--exclude-table-data=public.invoice"])
    )
    with pytest.raises(SourceFailed, match=r"tables are missing: public\.invoice"):
        back_up(access)


@pytest.mark.parametrize("route", ROUTES)
def test_single_table(old_server: CaseServer, route: str) -> None:
    old_server.create(f"""{CASES["inherited_column_order"]} {CASES["hash_partition_by_enum"]} select lo_create(0);
        create table "Odd, (one" ("A b" numeric(5, 2)[] not null default '{{1,2}}', n text collate "C" check (n <> ','),
            twice text generated always as (n || ')' || n) stored);
        insert into "Odd, (one" (n) values ('ß'); alter table login owner to shop;
        create type pair as (a int, b text); create table typed of pair (a not null); insert into typed values (1, 'x');
        alter default privileges grant select on tables to public""")
    backup = back_up(old_server.access(route))
    target = backup.target(old_server.access(route))

    def restore(table: str, where: str = "", **changes: Any) -> int:
        database = replace(target, source=target.source.replace(**changes))
        return restore_table(database, backup.origin, TableRequest(table=table, new_name="back", where=where))[1]

    for table in ('"Odd, (one"', "public.login", "account", "account_a", "typed"):
        restore(table)
        query = "select to_jsonb(t) from {} t order by 1"
        assert old_server.sql(query.format("back")) == old_server.sql(query.format(table))
        old_server.sql("drop table back")
    with pytest.raises(RestoreFailed, match='column "nothing" does not exist'):
        restore("login", "nothing = 1")
    with pytest.raises(VerificationFailed, match="checksum"):
        restore("login", sha256="00" * 32)
    with pytest.raises(PreflightFailed, match=r"no table public\.lost"):
        restore("lost")
    old_server.sql("delete from login where id <= 7")
    assert restore("login", "id not in (select id from login)") == 7
    owner = "select relowner::regrole::text, has_table_privilege('public', oid, 'select') from pg_class"
    assert old_server.sql(f"{owner} where relname = 'back'") == [("shop", False)]
    with pytest.raises(TargetNotEmpty, match=r"already has public\.back"):
        restore("login")


def test_datastore_dump_belongs_to_the_restoring_role(old_server: CaseServer, new_server: CaseServer) -> None:
    old_server.create(
        "create table kine (id serial primary key); insert into kine default values; grant all on kine to public"
    )
    new_server.create(options="owner shop")
    backup = back_up(old_server.access())
    archive: Any = SimpleNamespace(vault=backup.origin.vault, source=backup.entry)
    access = new_server.access(user="shop")
    assert isinstance(access, NetworkDatabase)
    load_datastore(access, archive)
    assert new_server.sql("select id, nextval('kine_id_seq') from kine") == [(1, 2)]
    assert new_server.sql("select tableowner, hasindexes from pg_tables where tablename = 'kine'") == [("shop", True)]


def test_single_table_is_not_committed_before_the_checksum_matches(old_server: CaseServer) -> None:
    old_server.create(f"{INVOICES} create table later as select repeat('x', 100000) from generate_series(1, 50)")
    backup = back_up(old_server.access())
    damaged = replace(backup, entry=backup.entry.replace(sha256="00" * 32)).target(old_server.access())
    with pytest.raises(VerificationFailed, match="checksum"):
        restore_table(damaged, backup.origin, TableRequest(table="invoice", new_name="back"))
    assert old_server.sql("select to_regclass('back')") == [(None,)]


@both_routes
def test_other_encoding(old_server: CaseServer, new_server: CaseServer, route: str) -> None:
    old_server.create(
        """create table "Maße" as select 'größer' as "Höhe" """, "template template0 encoding LATIN1 locale 'C'"
    )
    new_server.create(options="template template0 locale 'C'")
    assert back_up(old_server.access(route)).restore(new_server.access(route)).refused == []
    assert new_server.sql('table "Maße"') == [("größer",)]
