"""Runbooks that need a real vault but no cluster."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.runbooks import pages
from tests.support.site import Site

pytestmark = pytest.mark.slow


@pytest.mark.hours
def test_runbook_shows_the_newest_point_or_reports_that_it_is_unknown(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    site.run("backup")
    newest = site.points()[0]
    page = site.run("restore", "runbook", "incomplete-point").out
    assert f"> The newest backup is {newest['id']}, started at " in page
    assert f"--point {newest['id']} --allow-data-loss" in page
    assert "--at <time> --plan" in site.run("restore", "runbook", "earlier-time").out
    site.vault.rename(site.path / "elsewhere")
    page = site.run("restore", "runbook", "incomplete-point").out
    assert "> The newest backup is not known" in page
    assert '--point "$POINT" --allow-data-loss' in page


@pytest.mark.hours
def test_runbook_identifies_the_damaged_point_and_restores_the_intact_one(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target})
    site.run("backup")
    site.run("backup")

    newest, older = site.points()
    victim = next(source["archive"] for source in newest["sources"] if source["name"] == "database/shop")
    (site.path / "database.dump").write_bytes(b"PGDMP something else")
    site.borg("delete", f"::{victim}")
    site.borg("create", f"::{victim}", "database.dump")

    site.environment["VERIFIED_POINT"] = older["id"]
    verified, listing, restored = site.run_runbook(pages()["verification-failed"])

    assert f"FAIL  backup {newest['id']}" in verified.out
    assert older["id"] in listing.out
    assert "; row counts match the backup" in restored.out
    with site.connect(target) as connection:
        assert connection.execute("select count(*) > 0 from customer").fetchone() == (True,)


@pytest.mark.hours
def test_external_database_is_restored_without_kubectl(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    page = pages()["damaged-external-database"]
    site.write({"shop": small_database}, extra_yaml=page.settings[0])
    site.environment["SPARE_DSN"] = site.postgres.address(absent_database())
    site.run("backup")
    assert "; row counts match the backup" in site.run_runbook(page)[0].out
