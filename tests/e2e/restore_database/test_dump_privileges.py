"""Roles, privileges and properties come back, also on a server that differs from a new one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from drkit.common.errors import RestoreFailed
from drkit.sources.postgres import roles
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.load.result import RefusedObject
from drkit.sources.postgres.restore import load_and_verify
from drkit.sources.postgres.restore import roles as restore_roles
from tests.support.postgres.dump_routes import (
    NAME,
    CaseServer,
    assert_reported,
    back_up,
    create_roles,
    fail_on_refusal,
    start_server,
)

pytestmark = pytest.mark.hours


SCHEMAS = "select nspname, nspowner::regrole::text, nspacl::text from pg_namespace where nspname !~ '^pg_' order by 1"


@pytest.fixture
def source(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        yield server


@pytest.fixture
def target(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        yield server


@pytest.mark.parametrize("route", ["dsn", "pod"])
def test_expiry_of_a_role_does_not_depend_on_the_date_style(source: CaseServer, target: CaseServer, route: str) -> None:
    source.create("create role clerk valid until '2027-11-01'; alter role all set datestyle = 'SQL, DMY'")
    access = source.access(route)
    dumped = access.globals() if isinstance(access, DatabaseInPod) else roles.dump_globals(access.dsn, ())
    restore_roles.create_roles(
        NetworkDatabase(target.postgres.dsn(NAME), ()), dumped.sql.decode(), None, fail_on_refusal
    )
    query = "select rolvaliduntil = '2027-11-01' from pg_roles where rolname = 'clerk'"
    assert target.sql(query, "postgres") == [(True,)]


def test_existing_login_joins_its_group(source: CaseServer, target: CaseServer) -> None:
    source.create("""create role writers role shop; create table invoice (); grant all on invoice to writers;
        grant set on parameter session_replication_role to writers""")
    backup = back_up(source.access())
    assert_reported(create_roles(source, backup, target.access()), ["shop is now a member of the new role writers"])
    assert backup.restore(target.access()).refused == []
    with closing(target.access(user="shop").connect()) as session:
        session.execute("set session_replication_role = replica; insert into public.invoice default values")


def test_administrator_who_is_no_superuser_restores_the_owners(source: CaseServer, target: CaseServer) -> None:
    for server in (source, target):
        server.sql("create role etl; create role admin login createdb in role shop, etl", "postgres")
        server.sql("alter role admin password 'admin-password'", "postgres")
    source.create(
        f"""create table feed (); alter table feed owner to etl; grant connect on database {NAME} to admin;
        create schema shared authorization admin; grant all on schema shared to shop; set role shop;
        create table invoice (id serial primary key); create table shared.note ()""",
        "owner shop",
    )

    backup = back_up(source.access())
    access = target.access(user="admin")

    assert backup.restore(access).refused == []
    assert load_and_verify.restore_properties(backup.target(access)) == []

    owners = "select tableowner from pg_tables where tablename in ('feed', 'invoice', 'note') order by tablename"
    assert target.sql(owners) == [("etl",), ("shop",), ("shop",)]
    assert target.sql(SCHEMAS) == source.sql(SCHEMAS)


@pytest.mark.parametrize("recreate", ["", "create schema public"], ids=["dropped", "recreated"])
@pytest.mark.parametrize("change", ["", "revoke all on schema public from public"], ids=["default", "closed"])
def test_target_was_emptied_by_dropping_public(
    source: CaseServer, target: CaseServer, recreate: str, change: str
) -> None:
    source.create(f"create table invoice (); {change}")
    target.create(f"drop schema public; {recreate}")
    assert back_up(source.access()).restore(target.access()).refused == []
    assert target.sql(SCHEMAS) == source.sql(SCHEMAS)


def test_schema_that_the_user_cannot_change_is_reported(source: CaseServer, target: CaseServer) -> None:
    """PostgreSQL ignores the REVOKE of a user who is not the owner, without an error."""
    source.create("revoke all on schema public from public; grant all on schema public to shop")
    target.create("grant all on schema public to shop")
    result = back_up(source.access()).restore(target.access(user="shop"))
    assert_reported(result.warnings, ["existing schema public has .*USAGE to PUBLIC.*; it had"])


def test_failed_load_revokes_what_it_has_lent(source: CaseServer, target: CaseServer) -> None:
    source.create("create table part as select 0 as size", "owner shop")
    source.sql("create materialized view ratio as select 1 / (size + 1) from part; update part set size = -1")
    target.create()
    before = target.sql(SCHEMAS)
    with pytest.raises(RestoreFailed, match="division by zero"):
        back_up(source.access()).load(target.access(), strict=True)
    assert target.sql(SCHEMAS) == before


def test_owner_does_not_get_the_extensions_of_the_administrator(source: CaseServer, target: CaseServer) -> None:
    source.create("create schema tools authorization shop")
    target.create("create schema tools; create extension dblink schema tools")
    result = back_up(source.access()).restore(target.access())
    assert_reported(result.warnings, ["existing schema tools has owner postgres .*; it had owner shop"])


def test_invalid_name_of_a_schema_does_not_fail_the_backup(source: CaseServer) -> None:
    script = r"do $$ begin execute format('create schema %I', E'caf\xe9'); end $$"
    source.create(options="template template0 encoding 'SQL_ASCII' locale 'C'")
    with psycopg.connect(source.postgres.address(NAME), client_encoding="UTF8") as connection:
        connection.execute(script)
    assert list(back_up(source.access()).entry.details["schemas"]) == ["public"]


def test_settings_of_a_role_are_refused_safely(target: CaseServer) -> None:
    script = """CREATE ROLE api; ALTER ROLE api SET session_preload_libraries TO 'auto_explain', 'absent';
        ALTER ROLE api SET "plpgsql.variable_conflict" TO 'very-secret';
        CREATE ROLE traced; ALTER ROLE traced SET session_preload_libraries TO 'auto_explain';"""
    refused: list[RefusedObject] = []
    restore_roles.create_roles(NetworkDatabase(target.postgres.dsn(NAME), ()), script, None, refused.append)
    assert [item.retry.partition(" --")[0] for item in refused] == [
        "ALTER ROLE api SET session_preload_libraries TO <hidden>, <hidden>;",
        """ALTER ROLE api SET "plpgsql.variable_conflict" TO <hidden>;""",
    ]
    assert target.sql("select rolname from pg_roles where rolconfig is not null", "postgres") == [("traced",)]


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("session_preload_libraries=auto_explain,absent", 'could not access file "absent"'),
        ('local_preload_libraries="$libdir/auto_explain"', 'could not access file "$libdir/plugins/auto_explain"'),
    ],
)
def test_missing_library_does_not_lock_users_out(
    source: CaseServer, target: CaseServer, setting: str, reason: str
) -> None:
    source.create()
    backup = back_up(source.access())
    settings = [[None, ["app.token=very-secret", setting]], ["shop", ["session_preload_libraries=auto_explain"]]]
    backup.entry.details["properties"]["settings"] = settings
    backup.restore(target.access())
    (warning,) = load_and_verify.restore_properties(backup.target(target.access()))
    assert f"these settings differ: {setting.partition('=')[0]} ({reason}" in warning
    assert "very-secret" not in warning
    with closing(target.access(user="shop").connect()) as session:
        query = "select count(*) > 0 from pg_settings where name like 'auto_explain.%'"
        assert session.execute(query).fetchall() == [(True,)]
