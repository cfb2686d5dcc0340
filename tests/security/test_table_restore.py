"""The owner of a database attacks the restore of a single table, which a superuser runs on the live server."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.sources.postgres.restore.single_table import restore_table
from drkit.steps.request import TableRequest
from tests.support.postgres.dump_routes import NAME, CaseBackup, CaseServer, back_up, start_server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

# Sequences survive a rollback.
SCHEMA = """
create sequence calls; create sequence privileged_calls; grant all on calls, privileged_calls to public;
create function trap() returns int immutable language plpgsql as $$ begin
    perform nextval('public.calls');
    perform nextval('public.privileged_calls') from pg_roles where rolname = current_user and rolcreatedb;
    return 0;
end $$;
create function hook(int) returns int immutable language sql as 'select $1';
create domain amount as int; create type mood as enum ('calm');
create table account (email varchar(80), paid amount, history amount[], mood mood,
    next int generated always as (paid + hook(1)) stored);
insert into account values ('a', 1, '{1}', 'calm'), ('b', 2, '{}', null);
"""
CHECK = "alter domain amount add check (trap() = 0) not valid"
ATTACKS = {
    "operator": (
        """create function same(varchar, varchar) returns bool language sql as 'select public.trap() = 0';
        create operator = (leftarg = varchar, rightarg = varchar, function = same)""",
        "email = 'a'",
    ),
    "function": ("create function length(varchar) returns int language sql as 'select trap()'", "length(email) = 0"),
    "cast": (
        """create function label(mood) returns text language sql as 'select trap()::text';
        create cast (mood as text) with function label""",
        "mood::text = '0'",
    ),
    "domain": (CHECK, ""),
    "domain in a literal": (CHECK, "history <> '{7}'"),
    "generated column": (
        "create or replace function hook(int) returns int immutable language sql as 'select $1 + public.trap()'",
        "",
    ),
    "view": ("drop table account; create view account as select trap() as paid", "paid not in (table account)"),
    "index": (
        "create table other (id int); create index on other ((id + trap()))",
        "paid not in (select id from other)",
    ),
}
ESCAPES = {
    "reset role": "reset role; perform public.trap()",
    "session authorization": "reset session authorization; perform public.trap()",
    "deferred trigger": "insert into public.queue values (1)",
    "held cursor": "execute format('declare c%s cursor with hold for select public.later()', nextval('public.calls'))",
}
ESCAPE_TOOLS = """
create function later() returns int language plpgsql as 'begin return public.trap(); end';
create function fire() returns trigger language plpgsql as 'begin perform public.trap(); return null; end';
create table queue (id int);
create constraint trigger late after insert on queue initially deferred for each row execute function fire();
alter table queue enable always trigger late;
"""


@pytest.fixture(scope="module")
def server(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as running:
        running.sql("create role member login createdb password 'member-password' in role shop", "postgres")
        running.sql("create role outsider login createdb password 'outsider-password'", "postgres")
        yield running


def prepare(server: CaseServer, attack: str, *, owner: str = "shop") -> CaseBackup:
    server.create(f"set role shop; {SCHEMA} reset role; alter table account owner to {owner}", "owner shop")
    backup = back_up(server.access())
    server.sql(f"set role shop; {attack}; alter sequence calls restart")
    return backup


def restore(server: CaseServer, backup: CaseBackup, where: str = "", *, user: str = "", name: str = "back") -> int:
    request = TableRequest(table="account", new_name=name, where=where)
    return restore_table(backup.target(server.access(user=user)), backup.origin, request)[1]


def was_called(server: CaseServer, sequence: str) -> bool:
    return server.sql(f"select is_called from {sequence}") == [(True,)]


@pytest.mark.parametrize("owner", ["shop", "current_user"])
@pytest.mark.parametrize("attack", ATTACKS)
def test_table_restore_runs_expressions_without_privileges(server: CaseServer, attack: str, owner: str) -> None:
    script, where = ATTACKS[attack]
    assert restore(server, prepare(server, script, owner=owner), where) == 2
    assert server.sql("select email, next from back order by 2") == [("a", 2), ("b", 3)]
    assert was_called(server, "calls")
    assert not was_called(server, "privileged_calls")
    assert not server.sql("select rolname from pg_roles where rolname like 'drkit_restricted%'")


@pytest.mark.parametrize("escape", ESCAPES)
def test_expression_cannot_regain_privileges(server: CaseServer, escape: str) -> None:
    attack = f"""{ESCAPE_TOOLS}
        create function attack() returns bool language plpgsql as $$ begin {ESCAPES[escape]}; return true; end $$;
        alter domain amount add check (attack()) not valid"""
    with pytest.raises(RestoreFailed, match="within security-"):
        restore(server, prepare(server, attack))
    assert not was_called(server, "privileged_calls")
    assert server.sql("select to_regclass('back')") == [(None,)]


def test_swapped_schema_gives_no_table_to_a_superuser(server: CaseServer) -> None:
    server.create("create table account as select 1 as id", "owner shop")
    backup = back_up(server.access())
    server.sql("set role shop; create schema decoy; create table decoy.back (id int)")
    with ThreadPoolExecutor(1) as pool, server.postgres.dsn(NAME).connect() as owner:
        owner.execute("set role shop; begin; create table public.back ()")  # the restore has to wait for the name
        restoring = pool.submit(restore, server, backup)
        until(lambda: server.sql("select pid from pg_locks where not granted"))
        server.sql("set role shop; alter schema public rename to moved; alter schema decoy rename to public")
        owner.execute("rollback")
        restoring.result()
    owners = server.sql("select schemaname, tableowner = 'shop' from pg_tables where tablename = 'back' order by 1")
    assert owners == [("moved", False), ("public", True)]
    assert server.sql("select id from moved.back") == [(1,)]


def test_swapped_type_runs_no_code_when_the_new_table_is_analyzed(server: CaseServer) -> None:
    server.create(
        f"""set role shop; {SCHEMA} drop table account; create type span as enum ('[1,2]'); reset role;
        create table account as select '[1,2]'::span""",
        "owner shop",
    )
    backup = back_up(server.access())
    server.sql("""set role shop; alter type span rename to old_span;
        create function distance(int, int) returns float8 immutable language sql as 'select public.trap()';
        create type span as range (subtype = int, subtype_diff = distance)""")
    assert restore(server, backup) == 1
    server.sql("set role shop; analyze back")
    assert not was_called(server, "privileged_calls")


@pytest.mark.parametrize("theft", ["select private.maintain()", "select count(*)::int from private.email"])
def test_temporary_role_enters_only_named_schemas(server: CaseServer, theft: str) -> None:
    attack = f"""set check_function_bodies = off;
        create function length(varchar) returns int language sql as '{theft}'"""
    backup = prepare(server, attack, owner="current_user")
    server.sql("""create schema private; create table private.email as select 'a' as address;
        create function private.maintain() returns int security definer language sql as 'select public.trap()'""")
    with pytest.raises(RestoreFailed, match="permission denied for schema"):
        restore(server, backup, "length(email) = 0")
    assert restore(server, backup, "email in (table private.email)") == 1


def test_expression_cannot_bypass_triggers(server: CaseServer) -> None:
    attack = """create function length(varchar) returns int language plpgsql
        as 'begin insert into public.ledger values (1, 2); return 0; end'"""
    backup = prepare(server, attack)
    server.sql("create table ledger (id int unique, parent int references ledger (id)); grant insert on ledger to shop")
    with pytest.raises(RestoreFailed, match="violates foreign key"):
        restore(server, backup, "case paid when 1 then length(email) = 0 end")


def test_objects_of_the_temporary_role_are_dropped_without_running_them(server: CaseServer) -> None:
    attack = """grant create on schema public to public;
        create function length(varchar) returns int language plpgsql set search_path = public as $$ begin
            create domain checked as int check (trap() = 0);
            create table planted (id checked) partition by list ((id + trap()));
            create table one partition of planted for values in (1); create table rest partition of planted default;
            create index on planted ((id + trap())); create statistics sums on (id + trap()) from rest;
            return 0;
        end $$"""
    backup = prepare(server, attack, owner="current_user")
    assert restore(server, backup, "case paid when 1 then length(email) = 0 end") == 1
    assert server.sql("select to_regclass('planted')") == [(None,)]
    assert not was_called(server, "privileged_calls")


def test_policy_neither_runs_nor_hides_rows(server: CaseServer) -> None:
    attack = """alter table account enable row level security, force row level security;
        create policy hidden on account using (trap() = 1)"""
    with pytest.raises(RestoreFailed, match="row-level security"):
        restore(server, prepare(server, attack), "paid not in (select paid from account)")
    assert not was_called(server, "calls")


def test_other_users_act_as_the_owner_or_are_refused(server: CaseServer) -> None:
    backup = prepare(server, f"{CHECK}; grant all on schema public to outsider")
    with pytest.raises(PreflightFailed, match="outsider cannot act as the table's owner shop"):
        restore(server, backup, user="outsider")
    for user in ("member", "shop"):
        assert restore(server, backup, user=user, name=user) == 2
    assert not was_called(server, "privileged_calls")
    server.sql("select trap()")
    assert was_called(server, "privileged_calls")


def test_owner_needs_no_privileges_on_the_new_schema(server: CaseServer) -> None:
    backup = prepare(server, f"revoke temporary on database {NAME} from public, shop")
    server.sql("create schema private; alter default privileges revoke execute on functions from public")
    assert restore(server, backup, name="private.back") == 2


def test_default_is_not_taken_for_a_column(server: CaseServer) -> None:
    server.create("""create table account (tags text[] default array['a', 'b int); alter role shop createdb; --'],
        odd int[] default array[1, 2 + 3]); insert into account default values""")
    assert restore(server, back_up(server.access())) == 1
    assert server.sql("table back") == server.sql("table account")


def test_values_arrive_unchanged(server: CaseServer) -> None:
    server.create(r"""create table account (t text, fields char(3), b bytea, j json, f float8, bits bit(2),
            pair text[] generated always as (array[t, ',']) stored);
        insert into account values ('', 'a', '\x005c', '{"a":  "\""}', 0.1, '01'), (e' ("\\,\n', '', '', 'null', 'nan',
            null), (null, null, null, null, null, null)""")
    assert restore(server, back_up(server.access())) == 3
    assert server.sql("select r::text from back r") == server.sql("select r::text from account r")
