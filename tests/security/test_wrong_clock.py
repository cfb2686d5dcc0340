"""A wrong clock must not hide new backups, stop retention, or delete the work of other machines."""

from __future__ import annotations

import pytest

from drkit.common.errors import PreflightFailed
from drkit.common.streams import MemoryStream
from drkit.vault.points import archive_names
from drkit.vault.points.selection import select_newest
from tests.support.security.simulation import Simulation, rows
from tests.support.site import Site

pytestmark = pytest.mark.slow

DATA = rows(orders=900)


def _restored(simulation: Simulation) -> str:
    return select_newest(simulation.read_catalog().points).chosen[0].point.id


@pytest.mark.parametrize("days", [3, 3650, -3, -3650])
def test_latest_backup_is_restored_during_and_after_a_clock_jump(simulation: Simulation, days: int) -> None:
    """Once the clock is right again, new points have their real date and retention works."""
    simulation.nights(DATA, 5)
    simulation.clock.advance(days=days)
    assert simulation.nights(DATA, 1) == [_restored(simulation)]
    simulation.clock.advance(days=-days)
    for _ in range(45):
        assert simulation.nights(DATA, 1) == [_restored(simulation)]
    assert len(simulation.ids()) <= 7 + 4 + 6  # daily, weekly and monthly
    assert simulation.backup(DATA).descriptor.created == simulation.clock.now()


def test_point_dated_in_the_future_does_not_expire_recent_points(simulation: Simulation) -> None:
    recent = {simulation.backup(DATA).descriptor.id for _ in range(3)}
    simulation.clock.advance(days=3650)
    simulation.backup(DATA)
    simulation.clock.advance(days=-3650)

    simulation.prune()

    assert recent < set(simulation.ids())


def test_future_point_can_be_dropped_once_another_backup_exists(simulation: Simulation) -> None:
    """The only copy is never dropped, and the dropped point is not reported as missing later."""
    simulation.clock.advance(days=3650)
    (future,) = simulation.nights(DATA, 1)
    simulation.clock.advance(days=-3650)
    with pytest.raises(PreflightFailed, match="only complete backup of database/shop"):
        simulation.drop(future)
    simulation.backup(DATA)
    simulation.drop(future)
    simulation.nights(DATA, 3)
    assert future not in simulation.ids()


def test_clock_jump_does_not_remove_a_running_backup_of_another_machine(simulation: Simulation) -> None:
    """The archive is removed only after days have really passed."""
    simulation.nights(DATA, 1)
    vault = simulation.vaults["databases"]
    running = f"shop.{archive_names.new_point_id(simulation.clock.now())}.volume"
    with MemoryStream(b"uploads") as stream:
        vault.store(running, stream, file_name="volume.tar")
    simulation.clock.advance(days=30)
    simulation.backup(DATA, machine="new")
    simulation.nights(DATA, 2)
    assert running in [archive.name for archive in vault.archives()]
    simulation.nights(DATA, 3)
    assert running not in [archive.name for archive in vault.archives()]


def test_drop_needs_the_cluster_name_and_another_verified_backup(site: Site, small_database: str) -> None:
    """With real Borg, the point's archives are removed and the vault verifies afterwards."""
    site.write({"shop": small_database})
    first = site.run("backup", "--json").json()["id"]
    site.run("verify", first)
    second = site.run("backup", "--json").json()["id"]
    assert "only verified" in site.run("backups", "drop", first, "--confirm", "shop", expect=16).err
    site.run("backups", "drop", second, expect=2)
    assert site.run("backups", "drop", second, "--confirm", "shop", "--json").json() == {"dropped": second}
    assert not [name for name in site.archives() if second in name]
    site.run("verify")
