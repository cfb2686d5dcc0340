"""``drkit undo`` for a database whose WAL is archived."""

import pytest

from tests.support.postgres.archived_server import Shop, shop

__all__ = ["shop"]
pytestmark = pytest.mark.slow


def test_undo_needs_a_time_and_reaches_it(shop: Shop) -> None:
    shop.site.run("backup")
    good = shop.write("only in the WAL")
    shop.sql("update notes set note = 'oops'")
    shop.site.run("backup")
    undo = ("undo", "database/shop", "--confirm", "shop")
    assert "includes the mistake" in shop.site.run(*undo, expect=2).err
    shop.site.run(*undo, "--at", good.isoformat())
    assert shop.sql("select note from notes") == "only in the WAL"
    shop.site.run("backup")
    shop.site.run("restore", "--to", "spare")
    assert shop.restored() == ["only in the WAL"]
