"""Vaults that earlier versions wrote stay usable.

Each archive in ``earlier_versions`` has ``vault`` and ``signing.key.pub`` of a ``Site``, after that version backed up
the database ``small`` as ``shop`` with ``fingerprints: content``. Add one for each release.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.site import Site

pytestmark = pytest.mark.slow


ARCHIVES = sorted(Path(__file__).with_name("earlier_versions").iterdir())


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
def test_earlier_vault_is_restored_and_takes_new_backups(
    site: Site, absent_database: Callable[..., str], archive: Path
) -> None:
    subprocess.run(["tar", "-xzf", archive, "-C", site.path], check=True)
    public_key, target = site.path / "signing.key.pub", absent_database()
    site.write(
        {"shop": target}, targets={"shop": target}, extra_yaml=f"trusted_keys: ['{public_key.read_text().strip()}']"
    )
    public_key.unlink()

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
