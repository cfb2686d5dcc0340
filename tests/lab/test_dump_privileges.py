"""Roles, privileges and properties come back, also on a server that differs from a new one."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from drkit.postgres import roles
from drkit.postgres.database_access import NetworkDatabase
from drkit.postgres.pod_access import PodDatabase
from drkit.restore.databases import load_and_verify
from tests.lab.dump_routes import NAME, CaseServer, assert_reported, back_up, create_roles, start_server

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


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
    if isinstance(access, PodDatabase):
        dumped = access.globals()
    else:
        dumped = roles.dump_globals(access.dsn, source.postgres.major, (), role="none")
    load_and_verify.create_roles(NetworkDatabase(target.postgres.dsn(NAME), None, ()), dumped.sql.decode(), None)
    query = "select rolvaliduntil = '2027-11-01' from pg_roles where rolname = 'clerk'"
    assert target.sql(query, "postgres") == [(True,)]


def test_existing_login_joins_its_group(source: CaseServer, target: CaseServer, tmp_path: Path) -> None:
    source.create("""create role writers role shop; create table invoice (); grant all on invoice to writers;
        grant set on parameter session_replication_role to writers""")
    backup = back_up(source.access(), tmp_path)
    create_roles(source, backup, target.access())
    assert backup.restore(target.access()).refused == []
    with closing(target.access(user="shop").connect()) as session:
        session.execute("set session_replication_role = replica; insert into public.invoice default values")


@pytest.mark.parametrize("grant", ["", "grant usage on schema public to shop"], ids=["as owner", "also by grant"])
def test_owner_of_the_database_can_use_its_closed_schema(
    source: CaseServer, target: CaseServer, tmp_path: Path, grant: str
) -> None:
    source.create(
        f"""revoke all on schema public from public; {grant}; set role shop; create table sale as select 5 as amount;
        create function total() returns bigint stable language sql as 'select sum(amount) from public.sale';
        create materialized view report as select total()""",
        "owner shop",
    )
    assert back_up(source.access(), tmp_path).restore(target.access()).refused == []
    assert target.sql("table report") == [(5,)]
    assert target.sql(SCHEMAS) == source.sql(SCHEMAS)


def test_administrator_who_is_no_superuser_restores_the_owners(
    source: CaseServer, target: CaseServer, tmp_path: Path
) -> None:
    for server in (source, target):
        server.sql("create role admin login createdb password 'admin-password' in role shop", "postgres")
    source.create(
        """create schema shared authorization admin; grant all on schema shared to shop; set role shop;
        create table invoice (id serial primary key); create table shared.note ()""",
        "owner shop",
    )
    assert back_up(source.access(), tmp_path).restore(target.access(user="admin")).refused == []
    assert target.sql("select tableowner from pg_tables where tablename in ('invoice', 'note')") == [("shop",)] * 2
    assert target.sql(SCHEMAS) == source.sql(SCHEMAS)


@pytest.mark.parametrize("recreate", ["", "create schema public"], ids=["dropped", "recreated"])
@pytest.mark.parametrize("change", ["", "revoke all on schema public from public"], ids=["default", "closed"])
def test_target_was_emptied_by_dropping_public(
    source: CaseServer, target: CaseServer, tmp_path: Path, recreate: str, change: str
) -> None:
    source.create(f"create table invoice (); {change}")
    target.create(f"drop schema public; {recreate}")
    assert back_up(source.access(), tmp_path).restore(target.access()).refused == []
    assert target.sql(SCHEMAS) == source.sql(SCHEMAS)


def test_backup_warns_that_a_renamed_public_loses_its_privileges(source: CaseServer, tmp_path: Path) -> None:
    source.create("alter schema public rename to sales")
    assert_reported(back_up(source.access(), tmp_path).entry.details["warnings"], ["privileges on schema sales"])


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("session_preload_libraries=auto_explain,absent", 'could not access file "absent"'),
        ('local_preload_libraries="$libdir/auto_explain"', 'could not access file "$libdir/plugins/auto_explain"'),
    ],
)
def test_missing_library_does_not_lock_users_out(
    source: CaseServer, target: CaseServer, tmp_path: Path, setting: str, reason: str
) -> None:
    source.create()
    backup = back_up(source.access(), tmp_path)
    settings = [[None, ["app.token=very-secret", setting]], ["shop", ["session_preload_libraries=auto_explain"]]]
    backup.entry.details["properties"]["settings"] = settings
    backup.restore(target.access())
    (warning,) = load_and_verify.restore_properties(backup.target(target.access()))
    assert f"these settings differ: {setting.partition('=')[0]} ({reason}" in warning
    assert "very-secret" not in warning
    with closing(target.access(user="shop").connect()) as session:
        query = "select count(*) > 0 from pg_settings where name like 'auto_explain.%'"
        assert session.execute(query).fetchall() == [(True,)]
