"""Restores that need more than a script: damaged rows, other versions, extensions, roles and limits of the servers."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from drkit.common.errors import PreflightFailed, SourceFailed, VerificationFailed
from drkit.common.findings import Finding
from drkit.config.loader import load_config
from drkit.sources.postgres import checks
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.load import refused_rows
from drkit.sources.postgres.restore import load_and_verify, target_database
from drkit_lab.postgres import LabPostgres
from tests.support.postgres import versions
from tests.support.postgres.dump_routes import (
    NAME,
    ROUTES,
    CaseServer,
    assert_reported,
    back_up,
    create_roles,
    start_server,
    verify_deep,
)
from tests.support.postgres.standby import standby
from tests.support.site import Site

pytestmark = pytest.mark.hours


NOTES = """create table note (id int primary key, words text, twice int generated always as (id * 2) stored);
    insert into note select g, 'fine' from generate_series(1, 1000) g;
    create cast (bytea as text) without function;
    update note set words = '\\xe4'::bytea::text where id in (500, 700);
    drop cast (bytea as text); cluster note using note_pkey;"""


@pytest.fixture(scope="module")
def source(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        yield server


@pytest.fixture(scope="module")
def second_server(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        yield server


@pytest.fixture
def target(second_server: CaseServer) -> CaseServer:
    second_server.clear()
    second_server.sql("alter role shop nocreatedb nocreaterole connection limit -1", "postgres")
    return second_server


@pytest.fixture
def install_extension(source: CaseServer) -> Iterator[Callable[[str], Path]]:
    """Provide a function that installs an extension with a script, and returns its control file."""
    ((shared,),) = source.sql("select setting from pg_config where name = 'SHAREDIR'", "postgres")
    control = Path(shared, "extension", f"drkit_test_{source.postgres.port}.control")
    script = control.with_name(f"{control.stem}--1.sql")
    if not os.access(control.parent, os.W_OK):
        pytest.skip("PostgreSQL's extension directory is not writable")

    def install(text: str) -> Path:
        script.write_text(text)
        control.write_text("default_version = '1'\n")
        return control

    yield install
    control.unlink(missing_ok=True)
    script.unlink(missing_ok=True)


@pytest.mark.parametrize("route", ROUTES)
def test_invalid_rows_do_not_cost_the_others(
    source: CaseServer, target: CaseServer, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    monkeypatch.setattr(refused_rows, "_BATCH_BYTES", 30_000)
    source.create(
        f"{NOTES} create table reply as select 500 as note; alter table reply add foreign key (note) references note"
    )
    backup = back_up(source.access(route))
    result = backup.restore(target.access(route))
    assert_reported(result.refused, ["2 of the rows of public.note: invalid byte sequence", "foreign key .*NOT VALID"])
    assert result.refused[0].retry.endswith("500, 700)")
    assert target.sql("select count(*), sum(twice) from note") == [(998, 1000 * 1001 - 2400)]
    target.sql("delete from note where id = 1")
    with pytest.raises(VerificationFailed, match="997 rows, expected 998"):
        load_and_verify.verify_database(backup.target(target.access(route)), result.missing)
    with pytest.raises(VerificationFailed, match="2 of the rows"):
        verify_deep(backup)


def test_unchecked_text_does_not_enter_a_utf8_database(source: CaseServer, target: CaseServer) -> None:
    source.create(
        r"create table word as values (E'gr\xf6\xdfe'), (E'gr\xc3\xbcn')",
        "template template0 encoding SQL_ASCII locale 'C'",
    )
    target.create(options="template template0 locale 'C'")
    result = back_up(source.access()).restore(target.access())
    assert_reported(result.refused, ["1 of the rows of public.word: invalid byte sequence"])
    assert target.sql("table word") == [("grün",)]


@pytest.mark.alone
@pytest.mark.parametrize("exists", [False, True])
def test_tables_of_extensions(
    source: CaseServer, target: CaseServer, install_extension: Callable[[str], Path], exists: bool
) -> None:
    """The rows that an extension inserts are in the dump too. A table that was added to it is not."""
    control = install_extension("""create table option (name text); insert into option values ('initial');
        select pg_extension_config_dump('option', '')""")
    source.create(f"""create extension {control.stem}; insert into option values ('own');
        create table added as select 1; alter extension {control.stem} add table added""")
    if exists:
        target.create()
    backup = back_up(source.access())
    for refused in (backup.restore(target.access()).refused, list(verify_deep(backup).refused)):
        assert_reported(refused, ["table public.added: it was added to the extension"])
    assert target.sql("table option order by 1") == [("initial",), ("own",)]


@pytest.mark.alone
def test_child_of_an_extension_table(
    source: CaseServer, target: CaseServer, install_extension: Callable[[str], Path]
) -> None:
    """The geocoder of PostGIS stores its data in such tables."""
    control = install_extension("create table state (id serial, name text)")
    source.create(f"""create extension {control.stem};
        create table ohio (primary key (id), check (name = 'OH')) inherits (state);
        insert into ohio values (1, 'OH'); alter table ohio owner to shop""")
    assert back_up(source.access()).restore(target.access()).refused == []
    assert target.sql("table state") == [(1, "OH")]


@pytest.mark.alone
def test_missing_extension_stops_the_restore_unless_the_loss_is_accepted(
    source: CaseServer, target: CaseServer, install_extension: Callable[[str], Path]
) -> None:
    control = install_extension("create domain code as text; create function one() returns int return 1")
    source.create(
        f"create extension {control.stem}; create table item (id int default one()); insert into item values (2)"
    )
    harmless = back_up(source.access())
    source.sql("create table coded (code code)")
    needed = back_up(source.access())
    control.unlink()

    with pytest.raises(PreflightFailed, match="missing the extensions drkit_test") as stopped:
        harmless.restore(target.access())
    assert "--allow-data-loss" in stopped.value.hint

    refused = harmless.restore(target.access(), allow_data_loss=True).refused
    assert_reported(refused, ["default of public.item.id", "extension drkit_test"])
    assert "cannot test extension" in verify_deep(harmless).warnings[0]

    target.clear()
    assert needed.restore(target.access(), allow_data_loss=True).missing == {"public.coded": 0}
    assert target.sql("table item") == [(2,)]


def test_prepared_extension_is_moved_to_its_schema(source: CaseServer, target: CaseServer) -> None:
    source.create("create extension citext; create table word as select 'A'::citext")
    target.create("create schema extensions; create extension citext schema extensions")
    result = back_up(source.access()).restore(target.access())
    assert [*result.refused, *result.warnings] == []
    assert target.sql("select citext = 'a' from word") == [(True,)]


def test_omissions_of_pg_dump_are_named(source: CaseServer, target: CaseServer) -> None:
    source.create("""create function pg_catalog.own() returns int return 1; create extension postgres_fdw;
        create server remote foreign data wrapper postgres_fdw;
        create user mapping for public server remote options (user 'reader');
        create subscription feed connection 'host=/none' publication stock with (connect = false)""")
    gaps = back_up(source.access(user="shop")).entry.details["gaps"]
    assert_reported([gaps["objects"]], [r"function own\(\) .*subscription feed .*user mapping public on server remote"])
    backup = back_up(source.access())
    assert_reported([*backup.entry.details["gaps"].values()], [r"leaves out function own\(\) \(in a system schema\);"])
    assert_reported(backup.restore(target.access()).warnings, ['subscription "feed" is disabled'])


def test_role_that_may_only_create_roles_restores_logins_and_privileges(source: CaseServer, target: CaseServer) -> None:
    """The role also has no connections to spare for parallel jobs, and one grantee is never created."""
    source.create(
        """create role readers in role pg_read_all_settings;
        create role clerk login password 'clerk-password' in role readers;
        create role absent; set role shop; create table a (id int primary key); create table b (id int primary key);
        create table c (id int primary key); grant select on a to absent, clerk""",
        "owner shop",
    )
    backup = back_up(source.access())
    access = target.access(user="shop")

    backup.entry.details["roles"].remove("absent")
    target.sql("alter role shop createdb createrole; grant pg_read_all_settings to shop with admin option", "postgres")
    create_roles(source, backup, access)
    target.sql("alter role shop connection limit 4", "postgres")

    refused = backup.restore(access).refused
    assert [item.statement for item in refused] == ["GRANT SELECT ON TABLE public.a TO absent;"]

    with closing(target.access(user="clerk").connect()) as session:
        query = "select count(*), pg_has_role('pg_read_all_settings', 'usage') from public.a"
        assert session.execute(query).fetchall() == [(0, True)]


@pytest.mark.parametrize(
    ("script", "hint"),
    [
        ("create table a ()", "pg_read_all_data"),
        ("select lo_create(0)", "owner of all large objects"),
        ("create table a (); alter table a enable row level security; grant select on a to shop", "BYPASSRLS"),
    ],
)
def test_failed_backup_names_the_next_step(source: CaseServer, script: str, hint: str) -> None:
    source.create(script)
    with pytest.raises(SourceFailed) as failed:
        back_up(source.access(user="shop"))
    assert hint in failed.value.hint


def test_long_query_does_not_displace_the_reason(source: CaseServer) -> None:
    """Without the library of a column's type, such as PostGIS, one of pg_dump's longest queries fails."""
    source.create("""create table word (spelling varchar(9));
        create function broken(int) returns cstring language internal as 'varchartypmodout';
        update pg_proc set prosrc = 'absent' where proname = 'broken';
        update pg_type set typmodout = 'broken' where typname = 'varchar'""")

    with pytest.raises(SourceFailed, match="ERROR:  internal function"):
        back_up(source.access())


def test_unusable_target_is_explained(source: CaseServer, target: CaseServer) -> None:
    source.create("create table a ()")
    target.create("revoke all on schema public from public")
    backup = back_up(source.access())
    with pytest.raises(PreflightFailed, match="shop may not create objects"):
        backup.restore(target.access(user="shop"))
    target.sql("create database drkit_drill", "postgres")
    with standby(target.postgres, target.directory / "standby") as dsn:
        database = backup.target(NetworkDatabase(dsn.with_database(NAME), ()))
        with pytest.raises(PreflightFailed, match="is a standby"):
            target_database.check_database(database, must_be_empty=True)


def test_check_warns_of_missing_client_programs(
    site: Site, postgres: LabPostgres, database: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    site.write({"shop": database()})
    (check,) = checks.database_checks(load_config(site.config))
    assert "missing" not in str(check.action())
    newer = site.path / "bin/pg_dump"
    newer.parent.mkdir()
    newer.write_text(f"#!/bin/sh\necho 'pg_dump (PostgreSQL) {postgres.major + 1}.0'\n")
    newer.chmod(0o755)
    monkeypatch.setenv("PATH", f"{newer.parent}:/usr/bin")
    monkeypatch.setattr(programs, "_BIN_DIR_PATTERNS", ())
    note = check.action()
    assert isinstance(note, Finding)
    assert note.severity == "warning"
    assert f"postgresql-client-{postgres.major}" in note.hint


def test_check_warns_if_the_scratch_server_of_a_version_is_missing(
    site: Site, postgres: LabPostgres, database: Callable[..., str]
) -> None:
    site.write({"shop": database()})
    config = load_config(site.config)
    assert checks.with_scratch_warning(config, "", [postgres.major]).severity == "ok"
    note = checks.with_scratch_warning(config, "", [postgres.major, 99])
    assert note.severity == "warning"
    assert "postgresql-99" in note.hint
    assert "docker pull postgres:99" in note.hint


@pytest.mark.release
def test_newer_target(lab_directory: Path) -> None:
    with start_server(lab_directory, versions.OLDEST) as older:
        older.create("""create table job ("system_user" text default 'system_user'); insert into job default values;
            create index on job ("system_user"); create view users as table job;
            create unlogged table cache (id int) partition by list (id);
            create table rest partition of cache default""")
        backup = back_up(older.access())

    with start_server(lab_directory, versions.NEWEST) as newer:
        assert backup.restore(newer.access()).refused == []
        assert newer.sql("table users") == [("system_user",)]


def test_verification_names_a_missing_timescaledb(source: CaseServer) -> None:
    source.create()
    backup = back_up(source.access())
    backup.entry.details["versions"]["extensions"]["timescaledb"] = "0.1"
    backup.entry.details["extensions"]["needed_for_rows"].append("timescaledb")
    with pytest.raises(PreflightFailed, match="missing the extensions timescaledb"):
        verify_deep(backup)


def test_computed_text_is_compared_across_encodings(source: CaseServer, target: CaseServer) -> None:
    source.create(
        """create function twice(word text) returns text immutable return word || word;
        create table word (spelling text, doubled text generated always as (twice(spelling)) stored);
        insert into word values ('größe'); create materialized view stale as table word;
        update word set spelling = 'grüße'; create materialized view fresh as table word""",
        "template template0 encoding LATIN1 locale 'C'",
    )
    target.create(options="template template0 locale 'C'")
    result = back_up(source.access()).restore(target.access())
    assert_reported([*result.refused, *result.warnings], ["view public.stale: computed again, with other contents"])


def test_a_template_stays_a_template(source: CaseServer, target: CaseServer) -> None:
    source.create("create table item ()", "is_template true connection limit 7")
    backup = back_up(source.access())
    backup.restore(target.access())
    assert load_and_verify.restore_properties(backup.target(target.access())) == []
    assert target.sql(f"select datistemplate, datconnlimit from pg_database where datname = '{NAME}'") == [(True, 7)]


@pytest.mark.parametrize("route", ROUTES)
def test_settings_of_a_prepared_database_do_not_stop_the_load(
    source: CaseServer, target: CaseServer, route: str
) -> None:
    source.create("create table word as select 'größe €' as spelling; create index on word (spelling)")
    settings = ("role = shop", "client_encoding = latin1", "exit_on_error = on", "default_tablespace = nowhere")
    target.create(";".join(f"alter database {NAME} set {setting}" for setting in settings))
    assert back_up(source.access(route)).restore(target.access(route)).refused == []
    target.sql(f"alter database {NAME} reset all", "postgres")
    assert target.sql("table word") == [("größe €",)]
