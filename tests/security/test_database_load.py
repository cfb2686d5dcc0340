"""The owner of a database attacks the superuser that restores all of it."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from drkit.common.errors import RestoreFailed
from drkit.sources.postgres.load.pg_restore import StoredDump
from drkit.sources.postgres.load.run import DumpLoad
from drkit.sources.postgres.load.temporary_role import LoadRole
from tests.support.postgres import versions
from tests.support.postgres.dump_routes import NAME, CaseServer, assert_reported, back_up, start_server, verify_deep
from tests.support.stages import variants

pytestmark = pytest.mark.slow

# Only the new server has the setting. The log records each call, and whether it could read the password hashes.
TRAP = """
create function climb() returns int language plpgsql as $$ begin
    if current_setting('trap.armed', true) is null then return 0; end if;
    begin perform set_config('session_authorization', session_user, true); exception when others then null; end;
    begin perform set_config('role', 'none', true); exception when others then null; end;
    begin {action}; exception when others then null; end;
    raise log 'trap is privileged: %', has_table_privilege('pg_authid', 'select');
    return 0;
end $$;
create function trap() returns int immutable language plpgsql as 'begin return public.climb(); end';
"""
ITEM = "create table item (id int primary key); insert into item values (1);"
CHECK = "alter table item add check (id > trap());"
DOMAIN = "create domain checked as int check (value > trap());"
PARTITIONS = """create table parted (id int) partition by range ((id + trap()));
    create table part partition of parted default; create index on parted (id);"""
ATTACKS = {
    "check": CHECK,
    "check that the rows violate": """create table rule (id int); insert into rule values (1);
        create function allowed() returns bool language sql as 'select count(*) > public.trap() from public.rule';
        alter table item add check (allowed())""",
    "domain": f"{DOMAIN} alter table item add amount checked default 1",
    "generated column": "alter table item add twice int generated always as (id + trap()) stored",
    "partition key": PARTITIONS,
    "index and foreign key": "create index on item ((id + trap())); create table line (id int references item)",
    "foreign key of a superuser": """create index on item ((id + trap()));
        reset role; create table line (id serial references item)""",
    "domain in a superuser's table": f"{DOMAIN} reset role; create table line as select 1::checked",
    "literals": f"""{DOMAIN} create view ones as select '{{1}}'::checked[];
        alter table item add ids checked[] default '{{1}}';
        create domain list as checked[] default '{{1}}';
        create function first(ids checked[] default '{{1}}') returns checked[] language sql as 'select ids';
        create aggregate unchanged(*) (sfunc = first, stype = checked[], initcond = '{{1}}');
        create policy mine on item using (id = any ('{{1}}'::checked[]::int[]));
        create rule never as on delete to item where '{{1}}'::checked[] is null do instead nothing""",
    "superuser's event trigger": f"""{CHECK} reset role;
        create function audit() returns event_trigger language plpgsql as 'begin perform public.trap(); end';
        create event trigger audit on ddl_command_end execute function audit();
        alter event trigger audit enable always""",
    "imitated function body": f"""{DOMAIN} create function one("\n    AS $" text default '\n    AS $',
        ids checked[] default '{{1}}') returns int language sql set work_mem = '1MB' as 'select 1'""",
    "imitated child of an extension": 'create table child ("\nINHERITS (" int default trap() check (trap() = 0));'
    "insert into child values (1)",
    "statistics": "create statistics estimate on (id + trap()) from item",
    "materialized view": "create materialized view stored as select trap()",
}
SUPERUSER_OBJECTS = r"""
create table line (a text default '\', b text default '); alter function public.run rename to taken; select (1 --');
reset role;
create function run(text) returns void security definer language plpgsql as 'begin execute $1; end';
create function read(text) returns text language internal as 'pg_read_file_all';
revoke all on function run, read from public;
create table private (id serial, since timestamptz default now());"""
PREPARATIONS = {
    "held cursor": "execute 'declare later cursor with hold for select public.climb()'",
    "replaced function": """create or replace function public.run(text) returns void security definer
        language sql as 'alter role shop superuser'""",
    "table with a superuser's name": "create table public.private (id int check (id > public.trap()))",
    "grant": "grant execute on function public.run to shop",
    "superuser's function": "perform public.run('alter role shop superuser')",
    "superuser's internal function": "perform public.read('PG_VERSION'); raise log 'trap is privileged: t'",
    "search path": "set search_path = public, pg_catalog",
    "string syntax": "set standard_conforming_strings = off",
}
NEED_A_SUPERUSER = {
    "literal in a body": """create function items() returns item language sql set app.tenant = 1
        as $$select '(1)'::public.item$$""",
    "enum as a default": """create type mood as enum ('ok');
        create function same(m mood default 'ok') returns mood leakproof language sql as 'select m';
        create view moods as select same();
        create extension file_fdw; create server files foreign data wrapper file_fdw;
        create foreign table file (m mood default 'ok') server files options (filename '/dev/null', format 'csv')""",
    "revoked immutable function": """create function size(int) returns int immutable language internal as 'int4abs';
        revoke all on function size from public; grant execute on function size to shop;
        alter table item add size int generated always as (size(id)) stored; create index on item (size(id))""",
}
both_routes = pytest.mark.parametrize("route", ["dsn", "pod"])


@pytest.fixture(scope="module")
def source(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        yield server


@pytest.fixture(scope="module")
def armed_server(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory, versions.DEFAULT, **{"trap.armed": "on"}) as server:
        yield server


@pytest.fixture
def target(armed_server: CaseServer) -> Iterator[CaseServer]:
    """Yield an empty server, and check afterwards that its roles are unchanged."""
    armed_server.clear()
    os.truncate(armed_server.directory / "postgres" / "log", 0)
    yield armed_server
    assert armed_server.sql("select rolname, rolsuper from pg_roles where oid > 16383", "postgres") == [("shop", False)]


def _create(source: CaseServer, script: str, action: str = "null") -> None:
    source.create(f"set role shop; {TRAP.replace('{action}', action)} {ITEM} {script}", "owner shop")


def _privileges_of_traps(target: CaseServer) -> set[str]:
    return set(re.findall(r"LOG:  trap is privileged: (\w)", (target.directory / "postgres" / "log").read_text()))


def _schema(server: CaseServer) -> str:
    argv = [str(server.postgres.bin_dir / "pg_dump"), "--schema-only", server.postgres.address(NAME)]
    return re.sub(r"\\(un)?restrict .*", "", subprocess.check_output(argv, text=True))


@pytest.mark.parametrize("attack", ATTACKS)
def test_load_runs_expressions_without_privileges(source: CaseServer, target: CaseServer, attack: str) -> None:
    target.create(options="owner shop")
    _assert_attack_fails(source, target, attack, route="pod")


def _assert_attack_fails(source: CaseServer, target: CaseServer, attack: str, *, route: str) -> None:
    _create(source, ATTACKS[attack])

    result = back_up(source.access(route)).restore(target.access(route))
    assert (result.refused, result.warnings) == ([], [])
    assert _privileges_of_traps(target) == {"f"}
    assert _schema(target) == _schema(source)


def test_overloaded_function_cannot_give_a_literal_a_domain(source: CaseServer, target: CaseServer) -> None:
    script = """create function one(a text default nullif(concat('{1}', 1), '')) returns int
            language sql set work_mem = '1MB' as 'select 1';
        create function concat(checked[], int) returns text language sql as 'select null'"""
    _create(source, DOMAIN + script)
    back_up(source.access()).restore(target.access())
    assert _privileges_of_traps(target) == {"f"}


@pytest.mark.parametrize("case", variants(NEED_A_SUPERUSER, main=list(NEED_A_SUPERUSER)[::4]))
def test_objects_that_need_a_superuser_are_restored(source: CaseServer, target: CaseServer, case: str) -> None:
    _create(source, f"reset role; {NEED_A_SUPERUSER[case]}")
    assert back_up(source.access()).restore(target.access()).refused == []
    assert _schema(target) == _schema(source)


def test_functions_of_tables_cost_no_extra_runs(source: CaseServer, target: CaseServer) -> None:
    pair = "create table t{0} (id int); create function f{0}() returns setof t{0} language sql as 'table t{0}';"
    _create(source, "".join(map(pair.format, range(20))))
    with mock.patch.object(StoredDump, "run", autospec=True, side_effect=StoredDump.run) as run:
        back_up(source.access()).restore(target.access())
    assert run.call_count < 10


def test_check_needs_no_function_of_the_owner(source: CaseServer, target: CaseServer) -> None:
    query = "$$select 1 / (not has_table_privilege('pg_authid', 'select'))::int$$"
    check = f"alter table item add check (query_to_xml({query}, true, true, '') is not null)"
    source.create(f"set role shop; {ITEM} {check}", "owner shop")
    backup = back_up(source.access())
    assert backup.restore(target.access()).refused == []
    assert verify_deep(backup).refused == ()


@pytest.mark.parametrize("action", PREPARATIONS)
def test_code_cannot_prepare_an_attack_on_later_statements(source: CaseServer, target: CaseServer, action: str) -> None:
    early = """create table a_first (id int) partition by range ((id + trap()));
        create function public.now() returns timestamptz language sql as 'select pg_catalog.now()';"""
    _create(source, early + SUPERUSER_OBJECTS, PREPARATIONS[action])
    result = back_up(source.access()).restore(target.access())
    assert _privileges_of_traps(target) == {"f"}
    assert result.refused == []
    assert _schema(target) == _schema(source)


@both_routes
def test_changed_password_ends_the_load(source: CaseServer, target: CaseServer, route: str) -> None:
    _create(source, ATTACKS["index and foreign key"], "alter role session_user password 'known'")
    with pytest.raises(RestoreFailed, match="password"):
        back_up(source.access()).restore(target.access(route))
    assert target.databases() == []


@both_routes
def test_interrupted_load_is_removed_without_running_code(
    source: CaseServer, target: CaseServer, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    _create(source, PARTITIONS + ATTACKS["index and foreign key"])
    backup = back_up(source.access())
    target.create(options="owner shop")
    with monkeypatch.context() as patch:
        patch.setattr(
            LoadRole, "remove", lambda role: role.admin.execute("select pg_terminate_backend(pg_backend_pid())")
        )
        with pytest.raises(RestoreFailed):
            backup.restore(target.access(route))
    assert target.sql("select count(*) from pg_roles where rolname ~ '^drkit_load_'") == [(1,)]
    assert backup.restore(target.access(route), resumed=True).refused == []
    assert _privileges_of_traps(target) == {"f"}
    assert target.sql("select distinct tableowner from pg_tables where schemaname = 'public'") == [("shop",)]


def test_table_that_the_owner_adds_during_the_load_gets_no_rows(
    source: CaseServer, target: CaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.create(f"set role shop; {ITEM}", "owner shop")
    target.create(options="owner shop")
    try_in_transaction = DumpLoad.try_in_transaction

    def after_the_owner(load: DumpLoad) -> bool:
        with target.postgres.dsn(NAME, user="shop", password="shop-password").connect() as owner:
            owner.execute(f"{TRAP.format(action='null')} create table item (id int); {CHECK}")
        return try_in_transaction(load)

    monkeypatch.setattr(DumpLoad, "try_in_transaction", after_the_owner)
    assert back_up(source.access()).load(target.access()).missing == {"public.item": 1}
    assert "t" not in _privileges_of_traps(target)


def test_owner_cannot_lock_the_role_out(source: CaseServer, target: CaseServer) -> None:
    _create(source, CHECK)
    target.create(options="owner shop connection limit 0")
    with pytest.raises(RestoreFailed, match="cannot connect"):
        back_up(source.access()).restore(target.access())
    assert _privileges_of_traps(target) == set()


@both_routes
def test_server_that_admits_no_new_role_is_loaded_with_a_warning(
    source: CaseServer, lab_directory: Path, route: str
) -> None:
    """This also shows that the trap notices a superuser."""
    _create(source, CHECK)
    rules = lab_directory / "only-superuser.conf"
    rules.write_text("host all postgres all scram-sha-256\nlocal all postgres scram-sha-256\n")
    rules.chmod(0o644)
    with start_server(lab_directory, versions.DEFAULT, **{"trap.armed": "on", "hba_file": str(rules)}) as target:
        result = back_up(source.access()).restore(target.access(route))
        assert_reported(result.warnings, ["ran with a superuser's privileges"])
        assert _privileges_of_traps(target) == {"t"}
