"""Vaults that earlier versions wrote stay usable, or are refused and left alone.

Each archive in ``earlier_versions`` has ``vault`` and ``signing.key.pub`` of a ``Site``, after that version backed up
the database ``small`` as ``shop`` with ``fingerprints: content``. Add one for each release.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from drkit.common.state import STATE_VERSION
from tests.support.site import Site

pytestmark = pytest.mark.slow


ARCHIVES = sorted(Path(__file__).with_name("earlier_versions").iterdir())


def unpack(archive: Path, site: Site) -> str:
    """Unpack the vault, and return the setting that trusts its key."""
    subprocess.run(["tar", "-xzf", archive, "-C", site.path], check=True)
    public_key = site.path / "signing.key.pub"
    setting = f"trusted_keys: ['{public_key.read_text().strip()}']"
    public_key.unlink()
    return setting


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
def test_earlier_vault_is_restored_and_takes_new_backups(
    site: Site, absent_database: Callable[..., str], archive: Path
) -> None:
    target = absent_database()
    site.write({"shop": target}, targets={"shop": target}, extra_yaml=unpack(archive, site))

    site.run("restore", "--to", "spare")
    with site.connect(target) as connection:
        assert connection.execute("select count(*), sum(total) from spent").fetchone() == (500, 2001000)
    site.run("backup")
    assert "2 of 2 archives" in site.run("verify").out


def test_record_of_another_format_stops_pruning_but_not_backups(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    [record] = site.path.glob("state/drkit/vaults/*.archives.json")
    record.write_text('{"archives": "{}"}')

    assert record.name in site.run("prune", expect=16).err
    assert record.name in site.run("verify").err
    assert record.name in site.run("backup").err

    # The backup has started a new record, which knows nothing of earlier deletions.
    assert "drkit accept state" in site.run("prune", expect=16).err
    status = site.run("status", "--json", expect=24).json()
    assert record.name in str(status["reasons"])
    site.run("accept", "state", "--confirm", status["cluster"])
    site.run("prune", "--plan")


def test_state_of_a_newer_version_is_refused_and_left_alone(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    version = site.path / "state/drkit/version"
    version.parent.mkdir(parents=True, exist_ok=True)
    version.write_text(str(STATE_VERSION + 1))

    for command in ("backup", "status"):
        assert "a newer drkit" in site.run(command, expect=16).err
    assert list(version.parent.iterdir()) == [version]


def test_point_of_another_format_is_reported_and_never_pruned(site: Site, small_database: str) -> None:
    site.write({"shop": small_database}, extra_yaml=unpack(Path(__file__).with_name("vault_of_format_1.tar.gz"), site))
    assert "has format 1" in site.run("extract", "--output", "out", expect=13).err
    new = site.run("backup", "--json").json()["id"]

    assert "the version that wrote it" in site.run("prune", expect=13).err
    listing = site.run("points", "--json").json()
    assert [point["id"] for point in listing["points"]] == [new]
    assert "has format 1" in listing["problems"][0]
