"""A source stored in two real Borg repositories, one of which is lost."""

from __future__ import annotations

import shutil
from collections.abc import Callable

import pytest

from tests.support.site import Site
from tests.support.vault.retention import KEEP_ONE_DAY

pytestmark = pytest.mark.slow


@pytest.fixture
def two_vault_site(site: Site, small_database: str, absent_database: Callable[..., str]) -> tuple[Site, str]:
    """Return a site that backs up to two vaults, and the name of its restore target."""
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target}, other_vaults={"offsite": "offsite"})
    return site, target


@pytest.mark.hours
@pytest.mark.parametrize("lost", ["vault", pytest.param("offsite", marks=pytest.mark.hours)])
def test_restore_uses_the_other_vault_when_one_is_deleted(two_vault_site: tuple[Site, str], lost: str) -> None:
    site, target = two_vault_site
    backup = site.run("backup", "--json").json()
    assert (backup["complete"], backup["incomplete_in"]) == (True, [])
    assert [(source["name"], source["vault"]) for source in backup["point"]["sources"]] == [
        (name, vault) for name in ("database/shop", "globals/shop") for vault in ("databases", "offsite")
    ]

    shutil.rmtree(site.path / lost)
    name, remaining = ("databases", "offsite") if lost == "vault" else ("offsite", "databases")
    (point,) = site.points()
    assert (point["complete"], point["missing"], point["incomplete_in"]) == (True, [], [name])
    assert f"complete, incomplete in vault {name}" in site.run("backups").out

    result = site.run("verify", point["id"], "--verbose", expect=13)
    assert f"the archive of database/shop in vault {name} is missing" in result.out
    assert f"ok    database/shop in vault {remaining}" in result.out
    assert site.run("verify", expect=13).out.count("FAIL  ") == 1
    assert site.points()[0]["verified"]["level"] == "checksums"

    plan = site.run("restore", "--to", "spare", "--plan")
    assert (f"incomplete in vault {name}: database/shop" in plan.out + plan.err) == (lost == "vault")
    report = site.run("restore", "--to", "spare", "--json").json()
    assert report["verified"] is True
    with site.connect(target) as connection:
        assert connection.execute("select count(*), sum(amount) from purchase").fetchone() == (2000, 2001000)


@pytest.mark.hours
def test_each_vault_is_pruned_independently(two_vault_site: tuple[Site, str], small_database: str) -> None:
    site, _ = two_vault_site
    site.run("backup", "--scheduled")
    shutil.move(site.path / "offsite", site.path / "away")
    site.run("backup", "--scheduled", expect=3)
    shutil.move(site.path / "away", site.path / "offsite")
    newest, first = (point["id"] for point in site.points())
    site.write({"shop": small_database}, vault=f", {KEEP_ONE_DAY}", other_vaults={"offsite": "offsite"})
    pruned = site.run("backups", "prune", "--json").json()["vaults"]
    assert (list(pruned["databases"]["kept"]), pruned["databases"]["removed"]) == ([newest], [first])
    assert (list(pruned["offsite"]["kept"]), pruned["offsite"]["removed"]) == ([first], [])
