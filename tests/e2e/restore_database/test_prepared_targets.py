"""Restores into servers and databases as images and administrators prepare them.

No image runs here: each test executes the statements of an image's start-up script.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.sources.postgres.restore import load_and_verify
from drkit.sources.postgres.restore.target_database import check_database
from tests.support.postgres.dump_routes import NAME, CaseServer, back_up, start_server
from tests.support.site import Site, finish
from tests.support.waiting import until

pytestmark = pytest.mark.hours

_WORDS = "create table word as select unnest(array['a', 'B', 'é']) as spelling"
_VECTORS = "create extension vector; set role shop; create table item as select '[1,2]'::vector as embedding"
_LOCALE = """select encoding, datlocprovider, datcollate, datctype, datlocale, daticurules
    from pg_database where datname = current_database()"""
_ICU = "locale_provider icu icu_locale 'en-US'"
# initdb-postgis.sh of the image postgis/postgis
_POSTGIS_IMAGE = """create extension postgis; create extension postgis_topology;
    create extension fuzzystrmatch; create extension postgis_tiger_geocoder;"""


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
    second_server.sql("alter role shop nocreatedb; drop extension if exists vector", "template1")
    return second_server


def follow_hint(server: CaseServer, hint: str, database: str = NAME) -> None:
    """Do as a superuser what the hint's first remedy says."""
    if "rename the existing database" in hint:
        server.sql(f"alter database {database} rename to previous", "postgres")
    for statement in re.findall(r"create database [^;]+", hint):
        server.sql(statement, "postgres")
    for statement in re.findall(r"create (?:schema|extension) [^;]+", hint):
        server.sql(statement, database)


@pytest.mark.parametrize(
    ("original", "prepared", "route"),
    [
        pytest.param("locale 'C'", "", "dsn", id="Synapse"),
        pytest.param("", "locale 'C'", "pod", id="CloudNativePG"),
        pytest.param("lc_ctype 'C'", "", "dsn", id="ctype"),
        pytest.param(f"{_ICU} icu_rules '&B < a'", _ICU, "dsn", id="rules"),
        pytest.param("locale_provider builtin builtin_locale 'C.UTF-8'", _ICU, "dsn", id="provider"),
        pytest.param("locale 'C'", "locale 'C' encoding LATIN1", "dsn", id="encoding"),
    ],
)
def test_database_with_another_locale_is_recreated(
    source: CaseServer, target: CaseServer, original: str, prepared: str, route: str
) -> None:
    source.create(_WORDS, f"template template0 {original}")
    target.create(f"alter database {NAME} set work_mem = '9MB'", f"template template0 owner shop {prepared}")

    assert back_up(source.access()).restore(target.access(route)).refused == []

    assert target.sql(_LOCALE) == source.sql(_LOCALE)
    assert target.sql("table word order by 1") == source.sql("table word order by 1")
    assert target.sql("show work_mem") == [("9MB",)]
    assert target.sql(f"select datdba::regrole::text from pg_database where datname = '{NAME}'") == [("shop",)]


def test_other_spelling_of_a_locale_is_no_difference(source: CaseServer, target: CaseServer) -> None:
    source.create(_WORDS)
    target.create(options="template template0 locale 'C.utf8'")

    back_up(source.access()).restore(target.access())

    assert target.databases() == [NAME]


def test_provider_of_the_template_is_not_inherited(source: CaseServer, lab_directory: Path) -> None:
    source.create(_WORDS)

    with start_server(lab_directory) as target:
        # The result of initdb --locale-provider=icu.
        target.sql("update pg_database set datlocprovider = 'i', datlocale = 'en-US' where datistemplate", "postgres")
        back_up(source.access()).restore(target.access())

        assert target.sql(_LOCALE) == source.sql(_LOCALE)


def test_missing_locale_stops_the_restore(source: CaseServer, target: CaseServer) -> None:
    source.create(_WORDS)
    backup = back_up(source.access())
    backup.entry.details["properties"]["collate"] = "xx_XX.UTF-8"

    with pytest.raises(PreflightFailed, match="missing the locale xx_XX"):
        backup.restore(target.access())

    assert target.databases() == []
    assert backup.restore(target.access(), allow_data_loss=True).refused == []


@pytest.mark.parametrize(
    ("prepared", "attribute", "message"),
    [
        ("locale 'C'", "nocreatedb", "collate 'C' instead of 'C.UTF-8'"),
        ("", "nocreatedb", "may not create the extensions vector"),
        (None, "createdb", "may not create the extensions vector"),
        (None, "nocreatedb", "may not create it"),
    ],
)
def test_owner_is_stopped_before_the_load_and_the_hint_works(
    source: CaseServer, target: CaseServer, prepared: str | None, attribute: str, message: str
) -> None:
    source.create(_VECTORS, "owner shop")
    backup = back_up(source.access())
    target.sql(f"alter role shop {attribute}", "postgres")
    if prepared is not None:
        target.create(options=f"template template0 owner shop {prepared}")

    with pytest.raises(PreflightFailed, match=message) as stopped:
        backup.restore(target.access(user="shop"))
    follow_hint(target, stopped.value.hint)

    assert backup.restore(target.access(user="shop")).refused == []
    assert target.sql("select embedding::text from item") == [("[1,2]",)]


def test_owner_gets_an_extension_from_the_template(source: CaseServer, target: CaseServer) -> None:
    source.create(_VECTORS, "owner shop")
    target.sql("alter role shop createdb; create extension vector", "template1")

    assert back_up(source.access()).restore(target.access(user="shop")).refused == []


def test_owner_needs_no_right_to_a_table_of_an_extension_unless_it_has_rows(
    source: CaseServer, target: CaseServer
) -> None:
    source.create("create extension postgis", "owner shop")
    target.create("create extension postgis", "owner shop")
    owner = target.access(user="shop")

    assert back_up(source.access()).restore(owner).refused == []

    source.sql("insert into spatial_ref_sys (srid) values (990000)")
    with pytest.raises(RestoreFailed, match=r"rows of public\.spatial_ref_sys") as failure:
        back_up(source.access()).load(owner, strict=True)
    assert "superuser" in failure.value.hint


@pytest.mark.parametrize("route", ["dsn", "pod"])
@pytest.mark.parametrize("has_refusal", [False, True], ids=["in a transaction", "in sections"])
def test_default_privileges_of_the_target_do_not_change_restored_objects(
    source: CaseServer, target: CaseServer, route: str, has_refusal: bool
) -> None:
    source.create("create table secret (id serial); create function one() returns int return 1; create schema private")
    if has_refusal:
        source.sql("""insert into secret values (1); alter table secret add check (id = 2) not valid;
            update pg_constraint set convalidated = true where conrelid = 'secret'::regclass""")

    target.create("""alter default privileges in schema public grant all on tables to shop with grant option;
        alter default privileges grant usage on sequences to public;
        alter default privileges grant usage on schemas to shop;
        alter default privileges revoke execute on functions from public""")
    defaults = "select defaclobjtype, defaclnamespace, unnest(defaclacl)::text from pg_default_acl order by 1, 2, 3"
    prepared_defaults = target.sql(defaults)

    result = back_up(source.access()).restore(target.access(route))

    privileges = """select has_table_privilege('shop', 'secret', 'select'),
        has_sequence_privilege('shop', 'secret_id_seq', 'usage'),
        has_schema_privilege('shop', 'private', 'usage'),
        has_function_privilege('shop', 'one()', 'execute')"""
    assert bool(result.refused) == has_refusal
    assert target.sql(privileges) == source.sql(privileges)
    assert target.sql(defaults) == prepared_defaults


def test_default_privileges_of_the_target_survive_a_kill(
    source: CaseServer, target: CaseServer, tmp_path: Path
) -> None:
    # An owner's code makes drkit load in sections.
    source.create(
        """set role shop; create function is_valid() returns bool return true;
        create table item (id int check (is_valid()))""",
        "owner shop",
    )
    site = Site(tmp_path, source.postgres, forked=True)
    site.write({"shop": NAME}, targets={"shop": NAME})
    site.run("backup")

    (site.path / "to-0.dsn").write_text(target.postgres.address(NAME))
    target.create("alter default privileges revoke execute on functions from public")
    defaults = "select defaclacl::text from pg_default_acl"
    prepared_defaults = target.sql(defaults)

    with psycopg.connect(target.postgres.address(NAME)) as admin, admin.transaction(force_rollback=True):
        admin.execute("create table item ()")  # the load of this table waits for the transaction
        restore = site.start("restore", "--to", "spare")
        until(lambda: restore.poll() is not None or not target.sql(defaults), 300, 0.2)
        restore.kill()
        finish(restore)

    assert target.sql(defaults) == []

    site.run("restore", "--to", "spare", "--resume")
    assert target.sql(defaults) == prepared_defaults


def test_owner_does_not_swap_away_the_settings_of_an_administrator(target: CaseServer) -> None:
    settings = f"alter database {NAME} set app.key = 'secret'; alter database {NAME} set work_mem = '9MB'"
    target.create(f"alter role shop createdb; {settings}", "owner shop")
    undo = replace(back_up(target.access()).target(target.access(user="shop")), swaps=True)

    with pytest.raises(PreflightFailed, match=r"may not restore the settings app\.key$"):
        check_database(undo, must_be_empty=False)

    check_database(undo, must_be_empty=False, on_loss=lambda: suppress(PreflightFailed))


def test_copy_is_checked_against_the_settings_that_it_keeps(target: CaseServer) -> None:
    target.create(f"alter role shop createdb; alter database {NAME} set app.original = 1", "owner shop")
    undo = replace(back_up(target.access()).target(target.access(user="shop")), swaps=True, keeps_properties=True)
    target.sql(f"alter database {NAME} reset all; alter database {NAME} set app.live = 1")

    with pytest.raises(PreflightFailed, match=r"may not restore the settings app\.live$"):
        check_database(undo, must_be_empty=False)


def test_undo_names_the_replication_that_follows_the_previous_database(lab_directory: Path, tmp_path: Path) -> None:
    with start_server(lab_directory, wal_level="logical") as server:
        server.create("create subscription feed connection 'host=/none' publication stock with (connect = false)")
        server.sql("alter subscription feed enable")
        server.sql("select pg_create_logical_replication_slot('search', 'pgoutput')")

        site = Site(tmp_path, server.postgres, forked=True)
        site.write({"shop": NAME})
        site.run("backup")

        undone = site.run("undo", "database/shop", "--confirm", "shop")

        output = " ".join(f"{undone.out} {undone.err}".split())
        (kept,) = set(re.findall(r"run in (\w+):", output))
        for statement in set(re.findall(r"ALTER SUBSCRIPTION \S+ DISABLE|SELECT pg_drop\S+", output)):
            server.sql(statement, kept)

        assert server.sql("select subname from pg_subscription where subenabled") == []
        assert server.sql("select slot_name from pg_replication_slots") == []


def test_slot_of_a_recreated_database_is_named(source: CaseServer, lab_directory: Path) -> None:
    source.create(_WORDS)

    with start_server(lab_directory, wal_level="logical") as target:
        target.create(options="template template0 locale 'C'")
        target.sql("select pg_create_logical_replication_slot('search', 'pgoutput')")

        created = load_and_verify.create_database(back_up(source.access()).target(target.access()))

    assert "replication slot search belongs to drkit_before_" in str(created.warnings)


def test_foreign_server_that_is_down_costs_only_statistics(source: CaseServer, target: CaseServer) -> None:
    source.create("""create extension postgres_fdw;
        create server archive foreign data wrapper postgres_fdw options (host '/nowhere');
        create user mapping for public server archive;
        create table event (id int) partition by list (id);
        create foreign table old_event partition of event default server archive""")

    result = back_up(source.access()).restore(target.access())

    assert result.refused == []
    assert "public.event has no statistics" in str(result.warnings)


def test_undo_by_an_owner_works_after_its_hint(target: CaseServer, tmp_path: Path) -> None:
    undo = ("undo", "database/shop", "--confirm", "shop")
    target.create(_VECTORS, "owner shop")
    site = Site(tmp_path, target.postgres, forked=True)
    site.write({"shop": NAME})
    (site.path / "from-0.dsn").write_text(target.postgres.address(NAME, user="shop", password="shop-password"))
    site.run("backup")
    target.sql("delete from item")

    follow_hint(target, site.run(*undo, "--as", "copy", expect=16).err, "copy")
    site.run(*undo, "--as", "copy")
    assert target.sql("select count(*) from item", "copy") == [(1,)]

    target.sql("alter role shop createdb")
    refusal = site.run(*undo, expect=16).err
    assert "may not create the extensions vector" in refusal
    assert target.sql("select count(*) from item") == [(0,)]

    follow_hint(target, refusal)
    site.run(*undo)
    assert target.sql("select count(*) from item") == [(1,)]


@pytest.mark.parametrize(
    "extensions",
    [
        pytest.param(f"{_POSTGIS_IMAGE} select topology.createtopology('roads', 4326);", id="same image"),
        pytest.param("create extension postgis schema app;", id="other schema"),
    ],
)
def test_database_of_the_postgis_image(source: CaseServer, target: CaseServer, extensions: str) -> None:
    source.create(f"create schema app; {extensions}")
    source.sql(f"alter database {NAME} set search_path = app, public; alter database {NAME} set timezone = 'CET'")
    source.sql("create table place as select st_point(1, 2, 4326) as spot")
    target.create(_POSTGIS_IMAGE)
    backup = back_up(source.access())

    assert backup.restore(target.access()).refused == []
    assert load_and_verify.restore_properties(backup.target(target.access())) == []
    assert target.sql("select st_astext(spot), current_setting('timezone') from place") == [("POINT(1 2)", "CET")]


def test_index_is_built_without_enough_shared_memory(source: CaseServer, target: CaseServer) -> None:
    """A parallel build puts all of ``maintenance_work_mem`` into /dev/shm, which is small in a container."""
    source.create("""create extension vector;
        create table item with (parallel_workers = 2) as select '[1,2]'::vector(2) as embedding;
        set max_parallel_maintenance_workers = 0;
        create index on item using hnsw (embedding vector_l2_ops)""")
    target.create(f"alter database {NAME} set maintenance_work_mem = '2000GB'")

    assert back_up(source.access()).restore(target.access()).refused == []
