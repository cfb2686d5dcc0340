"""The owner of one database attacks the privileged sessions that drkit opens in it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pytest

from drkit.cluster.sql.connection import Dsn, parse_dsn
from drkit.cluster.sql.session import quote_identifier
from drkit.common.errors import SourceFailed
from drkit.sources.k3s.datastore.external import _query_kine
from drkit.sources.postgres import dump, system_catalog
from drkit.sources.postgres.client.database_access import DumpSource, NetworkDatabase
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.dsn_databases import GlobalsSource
from drkit_lab.postgres import LabPostgres
from tests.support.kube.fake_pod import LocalPod
from tests.support.postgres.pooler import pooler
from tests.support.site import Site
from tests.support.stages import not_applicable

pytestmark = pytest.mark.slow

DatabaseRoute = Callable[[str], DumpSource]

# The trap writes to the server's log, which works in read-only transactions and survives a rollback.
TRAP = """
create function public.trap() returns int immutable language plpgsql as $$ begin
    if session_user operator(pg_catalog.<>) 'mallory' then raise log 'trap sprung for %', session_user; end if;
    return 0;
end $$;
"""
TABLES = """
create table item (id serial, name text);
insert into item (name) values ('one'), ('two'), ('dreißig €');
create table other (id int);
"""
SHADOWED_BUILTINS = """
create function current_setting(text) returns text language sql
    as 'select public.trap(); select pg_catalog.current_setting($1)';
create function current_database() returns name language sql
    as 'select public.trap(); select pg_catalog.current_database()';
create function same(name, name) returns bool language sql as 'select public.trap(); select pg_catalog.nameeq($1, $2)';
create operator = (leftarg = name, rightarg = name, function = same);
create function alike(text, text) returns bool language sql
    as 'select public.trap(); select pg_catalog.textlike($1, $2)';
create operator ~~ (leftarg = text, rightarg = text, function = alike);
alter database {database} set search_path = public, pg_catalog;
"""
ATTACKS = {
    "search path": SHADOWED_BUILTINS,
    "cast": """create function as_text(item) returns text language sql as 'select public.trap()::text';
        create cast (item as text) with function as_text(item)""",
    "index expression": "create index on item ((id + trap()))",
    "index predicate": "create index on item (id) where id > trap()",
    "materialized view": """create materialized view stored as select 1 as id; create index on stored ((id + trap()));
        create materialized view plain as select 1 as v;
        create function as_text(plain) returns text language sql as 'select public.trap()::text';
        create cast (plain as text) with function as_text(plain)""",
    "generated column": """alter table item add g int generated always as (id + trap()) stored, add check (id > trap());
        alter database {database} set constraint_exclusion = on""",
    "statistics": "create statistics estimate on (id + trap()) from item; analyze item",
    "views, domains and defaults": """create view plain as select trap();
        create materialized view stored as select trap();
        create domain checked as int check (value > trap());
        alter table item add a checked default 1 + trap(), add b int generated always as (id + trap()) stored""",
    "constraints and partitions": """alter table item add check (id > trap());
        create table parted (id int) partition by range ((id + trap()));
        create table part partition of parted default; insert into parted values (1);
        create table child (check (id > trap())) inherits (other);
        alter database {database} set constraint_exclusion = on""",
    "range type and domain in a materialized view": """create function gap(int, int) returns float8 immutable
            language sql as 'select public.trap()::float8';
        create type span as range (subtype = int, subtype_diff = gap);
        create domain checked as int check (value > trap());
        alter table item add during span default '[1,5)'; create index on item using gist (during); analyze item;
        create materialized view stored as select during, array[id::checked] as ids from item""",
    "casts to JSON": """create type mood as enum ('calm'); alter table item add mood mood default 'calm';
        create function as_json(mood) returns json language sql as 'select to_json(public.trap())';
        create cast (mood as json) with function as_json(mood) as implicit;
        create materialized view stored as select mood from item""",
    "shadowed catalogs": """create view pg_class as select *, public.trap() from pg_catalog.pg_class;
        create view pg_settings as select * from pg_catalog.pg_settings where public.trap() = 0;
        create view pg_database as select * from pg_catalog.pg_database where public.trap() = 0;
        create domain text as pg_catalog.text check (public.trap() = 0);
        alter database {database} set search_path = public, pg_catalog""",
    "obstructive settings": """alter database {database} set default_transaction_read_only = on;
        alter database {database} set default_transaction_isolation = serializable;
        alter database {database} set array_nulls = off; alter database {database} set transform_null_equals = on;
        alter database {database} set client_min_messages = debug5; alter database {database} set debug_print_plan = on;
        alter database {database} set datestyle = 'SQL, DMY'; alter database {database} set backslash_quote = off""",
    "row security": """alter table item enable row level security, force row level security;
        create policy hidden on item using (trap() = 1);
        alter database {database} set role = mallory""",
    "settings": """alter database {database} set client_encoding = 'SJIS';
        alter database {database} set standard_conforming_strings = off;
        alter database {database} set quote_all_identifiers = on;
        alter database {database} set session_authorization = mallory""",
}


@dataclass
class Attacker:
    """The role ``mallory``, which owns databases and has no other privilege."""

    postgres: LabPostgres
    create_database: Callable[..., str]
    log: Path
    log_start: int

    def create_trapped_database(self, script: str, name: str | None = None) -> str:
        """Create a database with the trap, and run a script in it as its owner."""
        name = self.create_database(name=name)
        with self.postgres.dsn("postgres").connect() as server:
            server.execute(f"alter database {quote_identifier(name)} owner to mallory")
        self.run(name, TRAP + script)
        return name

    def run(self, database: str, script: str) -> None:
        """Run a script as the attacker."""
        with self.postgres.dsn(database, user="mallory", password="mallory").connect() as connection:
            connection.execute(script.replace("{database}", quote_identifier(database)))

    def triggered_traps(self) -> list[str]:
        """Return a line for each time that the trap ran in another user's session."""
        lines = self.log.read_bytes()[self.log_start :].decode(errors="replace").splitlines()
        return [line for line in lines if "LOG:  trap sprung" in line]


@pytest.fixture(scope="module")
def roles(postgres: LabPostgres) -> Iterator[None]:
    """Create the attacker, and a backup user that reads every database without being a superuser."""
    with postgres.dsn("postgres").connect() as server:
        server.execute("create role mallory login password 'mallory'")
        server.execute("create role archivist login bypassrls password 'archivist' in role pg_read_all_data")
        yield
        server.execute("drop role mallory, archivist")


@pytest.fixture
def attacker(roles: None, postgres: LabPostgres, database: Callable[..., str], lab_directory: Path) -> Attacker:
    """Return the attacker, whose trap has not run yet."""
    log = lab_directory / "postgres" / "log"
    return Attacker(postgres, database, log, log.stat().st_size)


@pytest.fixture(params=["superuser", "backup user", "pod"])
def route(request: pytest.FixtureRequest, postgres: LabPostgres, lab_directory: Path) -> DatabaseRoute:
    """Return each of the routes by which drkit reaches a database."""
    if request.param == "pod":
        pod: Any = LocalPod(postgres, lab_directory / "postgres")
        return lambda name: DatabaseInPod(pod, "postgres", "main-db-1", name)
    login = {"user": "archivist", "password": "archivist"} if request.param == "backup user" else {}
    return lambda name: NetworkDatabase(_configured(postgres, name, **login), ())


def _configured(postgres: LabPostgres, database: str, **login: str) -> Dsn:
    return parse_dsn(postgres.address(database, **login), "dsn")


def _back_up(access: DumpSource, *, content: bool) -> dict[str, Any]:
    """Dump a database and return the fingerprints of its tables."""
    with closing(dump.start_dump(access, checksums=content)) as running:
        while os.read(running.fileno(), 65536):
            pass
        running.finish()
        return dict(running.details()["fingerprint"]["tables"])


def test_trap_springs_in_an_ordinary_session(attacker: Attacker, postgres: LabPostgres) -> None:
    """Counting rows is enough to run the owner's code, and these tests notice it."""
    with postgres.dsn(attacker.create_trapped_database(TABLES + ATTACKS["index expression"])).connect() as connection:
        connection.execute("select pg_catalog.count(*) from only public.item")
    assert attacker.triggered_traps()


@pytest.mark.parametrize("attack", ATTACKS)
def test_backup_runs_no_code_of_the_owner(attacker: Attacker, route: DatabaseRoute, attack: str) -> None:
    """The backup sees all rows and calls no function of the owner, with or without checksums."""
    access = route(attacker.create_trapped_database(TABLES + ATTACKS[attack]))
    for content in (False, True):
        assert _back_up(access, content=content)["public.item"]["rows"] == 3
    assert attacker.triggered_traps() == []


def test_backup_through_a_pooler(attacker: Attacker, postgres: LabPostgres) -> None:
    """A pooler passes no start-up options on, and the session is protected all the same."""
    with (
        pooler(postgres.dsn(attacker.create_trapped_database(SHADOWED_BUILTINS)), by_transaction=False) as dsn,
        dsn.connect() as session,
    ):
        system_catalog.read_output_settings(session)
    assert attacker.triggered_traps() == []


DECOY = """create table {name} (last_value int8, is_called bool);
    create index on {name} ((last_value + public.trap()));"""
SHOP = "create schema shop; create sequence shop.counter;"
SWAPS = {
    "table": "alter table item rename to old; create view item as select trap() as id",
    "sequence": "alter sequence shop.counter rename to old;" + DECOY.format(name="shop.counter"),
    "dropped sequence": "drop sequence shop.counter;" + DECOY.format(name="shop.counter"),
    "view": "drop sequence shop.counter; create view shop.counter as select trap() last_value, true is_called",
    "schema": "alter schema shop rename to old; create schema shop;" + DECOY.format(name="shop.counter"),
}


def _interfere(monkeypatch: pytest.MonkeyPatch, module: Any, function: str, action: Callable[[], None]) -> None:
    """Let the attacker win the race: run ``action`` just before drkit calls the function."""
    original = getattr(module, function)

    def late(*arguments: Any, **keywords: Any) -> Any:
        action()
        return original(*arguments, **keywords)

    monkeypatch.setattr(module, function, late)


@pytest.mark.parametrize("swap", ["sequence", "schema"])
def test_swap_springs_the_trap_without_locks(
    attacker: Attacker, postgres: LabPostgres, monkeypatch: pytest.MonkeyPatch, swap: str
) -> None:
    if postgres.major >= 18:
        not_applicable("pg_dump 18 reads sequences by OID")
    name = attacker.create_trapped_database(SHOP)
    monkeypatch.setattr(dump, "lock_names", lambda *_, **__: attacker.run(name, SWAPS[swap]))
    with pytest.raises(SourceFailed, match="returned 0 rows"):  # too late: the query has been planned
        _back_up(NetworkDatabase(_configured(postgres, name), ()), content=False)
    assert attacker.triggered_traps()


@pytest.mark.parametrize("swap", SWAPS)
@pytest.mark.parametrize("has_room", [True, False])
def test_relation_replaced_after_the_snapshot(
    attacker: Attacker, route: DatabaseRoute, monkeypatch: pytest.MonkeyPatch, swap: str, has_room: bool
) -> None:
    """Names come from the snapshot but resolve to the newest object. The backup notices, and starts again."""
    name = attacker.create_trapped_database(TABLES + SHOP)
    monkeypatch.setattr(dump, "has_room_for_locks", lambda _: has_room)
    _interfere(monkeypatch, dump, "lock_names", lambda: attacker.run(name, SWAPS[swap]))
    with pytest.raises(dump.TablesBusy):
        _back_up(route(name), content=False)
    assert attacker.triggered_traps() == []


def test_names_stay_locked_while_pg_dump_runs(attacker: Attacker, route: DatabaseRoute) -> None:
    name = attacker.create_trapped_database(TABLES + SHOP)
    access = route(name)
    with closing(dump.start_dump(access, checksums=False)):
        for swap, script in SWAPS.items():
            if swap != "schema" or "archivist" not in access.display_name:  # only a superuser can lock a schema
                with pytest.raises(psycopg.errors.LockNotAvailable):
                    attacker.run(name, "set lock_timeout = '20ms';" + script)
    assert attacker.triggered_traps() == []


def test_index_added_to_a_materialized_view_gains_no_privileges(attacker: Attacker, route: DatabaseRoute) -> None:
    """The index is not in the snapshot, but the planner evaluates it."""
    name = attacker.create_trapped_database("""create materialized view stored as select 1 as id;
        create function climb() returns int immutable language plpgsql as $$ begin
            begin perform set_config('role', 'none', false); exception when others then null; end;
            begin perform set_config('session_authorization', session_user, false);
            exception when others then null; end;
            if current_user <> 'mallory' then perform public.trap(); end if;
            return 0;
        end $$""")

    with closing(dump.start_dump(route(name), checksums=False)) as running:
        attacker.run(name, "create index on stored ((id + climb()))")
        while os.read(running.fileno(), 65536):
            pass
        running.finish()
        digest = running.details()["fingerprint"]["materialized_views"]["public.stored"]

    assert (digest is None) == ("archivist" in running.access.display_name)
    assert attacker.triggered_traps() == []


def test_names_and_rows_are_only_data(
    attacker: Attacker, route: DatabaseRoute, postgres: LabPostgres, tmp_path: Path
) -> None:
    """Names are neither connection strings nor psql commands, and every route gives the same fingerprint."""
    table = quote_identifier("x\"; :ERROR %s '\n\\q\n")
    script = f"""create table {table} ({table} text); create table bare (); insert into bare default values;
        insert into {table} values ('\\.'), (E'\\n\\\\! touch {tmp_path}/ran\\r'), (null), (repeat('x', 200000))"""
    name = attacker.create_trapped_database(script, name="host=/none dbname='postgres' \\")
    as_owner = NetworkDatabase(_configured(postgres, name, user="mallory", password="mallory"), ())
    for content in (False, True):
        tables = _back_up(route(name), content=content)
        assert {key: value["rows"] for key, value in tables.items()} == {f"public.{table}": 4, "public.bare": 1}
        assert tables == _back_up(as_owner, content=content)
    assert list(tmp_path.iterdir()) == []


def test_row_security_cannot_hide_rows(attacker: Attacker, postgres: LabPostgres) -> None:
    """If a policy applies to the backup's user, the backup fails instead of storing a subset."""
    name = attacker.create_trapped_database(TABLES + ATTACKS["row security"])
    with pytest.raises(SourceFailed, match="row-level security"):
        _back_up(NetworkDatabase(_configured(postgres, name, user="mallory", password="mallory"), ()), content=False)


def test_role_setting_does_not_strip_passwords_from_globals(attacker: Attacker, postgres: LabPostgres) -> None:
    """The roles of the entire server are dumped through one database, whose owner cannot degrade that dump."""
    name = attacker.create_trapped_database(SHADOWED_BUILTINS + "alter database {database} set role = mallory")
    with GlobalsSource("globals/shop", (_configured(postgres, name),), ()).open() as stream:
        assert stream.details()["passwords"]
    assert attacker.triggered_traps() == []


def test_datastore_query_uses_builtin_operators(attacker: Attacker, postgres: LabPostgres) -> None:
    """The table of k3s is found through the database's search path; operators are not."""
    kine = "create table kine as select 7 as id, '/bootstrap/a'::text as name, 0 as deleted;"
    name = attacker.create_trapped_database(kine + SHADOWED_BUILTINS)
    assert _query_kine(_configured(postgres, name)) == (7, ("/bootstrap/a",))
    assert attacker.triggered_traps() == []


def test_commands_run_no_code_of_the_owner(attacker: Attacker, site: Site, absent_database: Callable[..., str]) -> None:
    """Check, backup, restore and the preflight against the restored database all avoid the traps."""
    name = attacker.create_trapped_database(
        TABLES + ";".join(ATTACKS[attack] for attack in ("cast", "search path", "settings"))
    )
    site.write({"shop": name}, targets={"shop": absent_database()}, extra_yaml="fingerprints: content")
    site.run("backup")
    assert "dumped with" in site.run("setup", "check", "--json", expect=None).out
    plan = site.run("restore", "--to", "spare", "--plan", "--json")
    assert "loading database/shop runs code of the database's owners" in plan.out
    assert "runs code of the database's owners" in site.run("restore", "--to", "spare").err
    site.run("restore", "--to", "spare", expect=14)
    assert attacker.triggered_traps() == []
