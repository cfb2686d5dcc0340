"""Recovery on a new machine that has only the configuration, the passphrase and a public key."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.site import Site

pytestmark = pytest.mark.slow


def _wipe_machine(site: Site, target: str) -> Path:
    """Remove the site's state, cache and keys, and return the path of the old public key."""
    (site.path / "signing.key").unlink()
    public_key = site.path / "kept.pub"
    (site.path / "signing.key.pub").rename(public_key)
    for directory in ("state", "cache"):
        shutil.rmtree(site.path / directory)
    site.write({"shop": target}, targets={"shop": target})
    return public_key


@pytest.mark.hours
def test_points_are_not_trusted_without_a_pinned_key(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    _wipe_machine(site, small_database)
    listing = site.run("backups", expect=12)
    assert "which is not trusted" in listing.err
    site.run("extract", "--output", "out", expect=12)
    result = site.run("backup", expect=12)
    assert "restore the key" in result.err


@pytest.mark.hours
def test_public_key_is_enough_to_list_verify_and_restore(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target})
    site.run("backup")
    public_key = _wipe_machine(site, target)
    with site.config.open("a", encoding="utf-8") as config:
        config.write(f'trusted_keys: ["{public_key.read_text().strip()}"]\n')
    assert len(site.points()) == 1
    site.run("verify", "--deep")
    assert site.points()[0]["verified"] is None, "recording the result requires the signing key"
    report = site.run("restore", "--to", "spare", "--json").json()
    assert report["verified"] is True
    with site.connect(target) as connection:
        assert connection.execute("select count(*) from purchase").fetchone() == (2000,)
