"""Recovery on a new machine that has only the configuration, the passphrase and a public key."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.lab.site import Site


def _blank_machine(site: Site, there: str) -> Path:
    """Remove the site's state, cache and keys, and return the path of the old public key."""
    (site.path / "signing.key").unlink()
    public_key = site.path / "kept.pub"
    (site.path / "signing.key.pub").rename(public_key)
    for directory in ("state", "cache"):
        shutil.rmtree(site.path / directory)
    site.write({"shop": there}, targets={"shop": there})
    return public_key


def test_without_a_pinned_key_nothing_is_trusted(site: Site, small: str) -> None:
    site.write({"shop": small})
    site.run("backup")
    _blank_machine(site, small)
    listing = site.run("points", expect=12)
    assert "which is not trusted" in listing.err
    site.run("restore", "--into", "out", expect=12)
    result = site.run("backup", expect=12)
    assert "restore the key" in result.err


def test_with_the_public_key_alone_everything_comes_back(site: Site, small: str, absent: Callable[..., str]) -> None:
    target = absent()
    site.write({"shop": small}, targets={"shop": target})
    site.run("backup")
    public_key = _blank_machine(site, target)
    with site.config.open("a", encoding="utf-8") as config:
        config.write(f'trusted_keys: ["{public_key.read_text().strip()}"]\n')
    assert len(site.points()) == 1
    site.run("verify", "--deep")
    assert site.points()[0]["verified"] is None, "only a machine with the signing key can note it"
    report = site.run("restore", "--to", "spare", "--json").json()
    assert report["proofs_equal"] is True
    with site.connect(target) as connection:
        assert connection.execute("select count(*) from purchase").fetchone() == (2000,)
