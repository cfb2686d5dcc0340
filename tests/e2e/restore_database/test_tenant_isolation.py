"""What the owner of one database does costs only that database, and no command hides a loss."""

import signal
from collections.abc import Callable

import pytest

from tests.support.site import Site, finish
from tests.support.waiting import until

pytestmark = pytest.mark.hours
ROWS = "create table item as select generate_series(1, 100) id;"
TRAP = """
create function ok(int) returns bool language plpgsql immutable as $$ begin
    if current_database() !~ '^test_' then perform {}; end if;
    return true;
end $$;
alter table item add check (public.ok(id));
"""


@pytest.fixture
def spare(absent_database: Callable[..., str]) -> dict[str, str]:
    return {"blog": absent_database(), "shop": absent_database()}


def count(site: Site, database: str, rows: str = "item") -> int:
    with site.connect(database) as session:
        return len(session.execute(f"select 1 from {rows}").fetchall())


def test_broken_database_is_given_up(site: Site, database: Callable[..., str], spare: dict[str, str]) -> None:
    trap = TRAP.format("pg_terminate_backend(pg_backend_pid()), pg_sleep(1)")
    site.write({"blog": database(ROWS + trap), "shop": database(ROWS)}, targets=spare)
    site.run("backup")
    site.run("restore", "--to", "spare", expect=1)
    assert count(site, spare["shop"]) == 100
    out = site.run("restore", "--to", "spare", "--resume", "--allow-data-loss", expect=3).out
    assert "NOT RESTORED: database/blog" in out
    assert "\N{REPLACEMENT CHARACTER}" not in out


def test_running_load_is_given_up(site: Site, database: Callable[..., str], spare: dict[str, str]) -> None:
    site.write({"blog": database(ROWS + TRAP.format("pg_sleep(600)")), "shop": database(ROWS)}, targets=spare)
    site.run("backup")
    running = site.start("restore", "--to", "spare")
    until(lambda: count(site, "postgres", "pg_stat_activity where wait_event = 'PgSleep'"))
    running.send_signal(signal.SIGINT)
    assert "--give-up database/blog" in finish(running).err
    site.run("restore", "--to", "spare", "--resume", "--give-up=database/typo", expect=2)
    site.run("restore", "--to", "spare", "--resume", "--give-up=database/blog", expect=3)
    assert count(site, spare["shop"]) == 100


def test_long_comment_fails_only_its_database(site: Site, database: Callable[..., str]) -> None:
    comment = "do $$ begin execute format('comment on database %I is %L', "
    comment += "current_database(), repeat(chr(1), 11500000)); end $$"
    site.write({"blog": database(comment), "shop": database(ROWS)})
    site.run("backup", expect=3)
    site.environment["XDG_CACHE_HOME"] = str(site.path / "blank")
    site.run("extract", "database/shop", "--output", "out")


def test_all_commands_name_an_emptied_table(site: Site, database: Callable[..., str], spare: dict[str, str]) -> None:
    live = database(ROWS)
    site.write({"shop": live}, targets=spare)
    good = site.run("backup", "--json").json()["id"]
    with site.connect(live) as session:
        session.execute("delete from item")
    site.run("backup")
    site.run("backup")
    assert "would be refused: database/shop shrank" in site.run("setup", "check", "--json").out
    assert "would be refused: database/shop shrank" in site.run("status", "--json", expect=24).out
    assert f"--take database/shop={good}" in site.run("restore", "--to", "spare", "--plan", expect=16).out
    assert f"--take database/shop={good}" in site.run("restore", "--to", "spare", expect=16).err
    site.run("restore", "--to", "spare", "--take", f"database/shop={good}")
    assert count(site, spare["shop"]) == 100
    assert "is not empty" in site.run("restore", "--to", "spare", "--point", good, "--plan", expect=16).out


def test_missing_secret_fails_only_its_database(
    site: Site, database: Callable[..., str], spare: dict[str, str]
) -> None:
    site.write({"blog": database(ROWS), "shop": database(ROWS)}, targets=spare)
    site.run("backup")

    secret = site.path / "from-0.dsn"
    hidden = secret.rename(site.path / "hidden")
    assert "databases.blog.dsn" in site.run("backup", expect=3).err
    assert {source["name"] for source in site.points()[0]["sources"] if source["status"] != "ok"} == {"database/blog"}

    hidden.rename(secret)
    site.run("backup")

    (site.path / "to-0.dsn").rename(hidden)
    assert "databases.blog.dsn" in site.run("restore", "--to", "spare", expect=4).err
    (item,) = site.run("restore", "--to", "spare", "--give-up=database/blog", "--json", expect=3).json()["partial"]

    hidden.rename(site.path / "to-0.dsn")
    site.run(*item["retry"].split()[1:])
    assert [count(site, name) for name in spare.values()] == [100, 100]
