"""``drkit undo`` for a database whose WAL is archived."""

import shlex

import pytest

from tests.support.postgres.archived_server import Shop, shop
from tests.support.sizes import beyond_buffers

__all__ = ["shop"]
pytestmark = pytest.mark.slow


def test_undo_needs_a_time_and_reaches_it(shop: Shop) -> None:
    shop.site.run("backup")
    good = shop.write("only in the WAL")
    shop.sql("update notes set note = 'oops'")
    shop.site.run("backup")
    undo = ("undo", "database/shop", "--confirm", "shop")
    assert "includes the mistake" in shop.site.run(*undo, expect=2).err
    table = ("undo", "database/shop:notes", "--as", "old_notes", "--plan", "--at")
    assert "WAL" in shop.site.run(*table, good.isoformat()).out
    shop.site.run(*table, "2001-01-01T00:00:00Z", expect=15)
    shop.site.run(*undo, "--at", good.isoformat())
    assert shop.sql("select note from notes") == "only in the WAL"
    shop.site.run("backup")
    shop.site.run("restore", "--to", "spare")
    assert shop.restored() == ["only in the WAL"]


@pytest.mark.hours
def test_dropped_database_needs_no_time(shop: Shop) -> None:
    shop.write("good")
    shop.site.run("backup")
    shop.sql("drop database shop with (force)", database="postgres")
    shop.site.run("backup", expect=3)
    assert "it is restored as last seen" in shop.site.run("undo", "database/shop", "--confirm", "shop").err
    assert shop.sql("select note from notes") == "good"


@pytest.mark.hours
def test_undo_of_a_large_database_can_be_reverted(shop: Shop) -> None:
    shop.sql(f"create table bulk as select md5(g::text) from generate_series(1, {beyond_buffers()} / 32) g")
    shop.site.run("backup")
    good = shop.write("good")
    shop.sql("update notes set note = 'oops'")
    shop.site.run("backup")

    undone = shop.site.run("undo", "database/shop", "--confirm", "shop", "--at", good.isoformat(), "--json").json()
    assert shop.sql("select note from notes") == "good"

    _program, *revert = shlex.split(undone["revert"])
    shop.site.run(*revert, "--confirm", "shop")
    assert shop.sql("select note from notes") == "oops"
