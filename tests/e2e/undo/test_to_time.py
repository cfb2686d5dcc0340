"""``drkit undo`` for a database whose WAL is archived."""

import pytest

from tests.support.postgres.archived_server import Shop, shop

__all__ = ["shop"]
pytestmark = pytest.mark.hours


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


def test_dropped_database_needs_no_time(shop: Shop) -> None:
    shop.write("good")
    shop.site.run("backup")
    shop.sql("drop database shop with (force)", database="postgres")
    shop.site.run("backup", expect=3)
    assert "it is restored as last seen" in shop.site.run("undo", "database/shop", "--confirm", "shop").err
    assert shop.sql("select note from notes") == "good"
