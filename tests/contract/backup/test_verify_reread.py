"""``drkit verify`` rereads every archive within the configured period."""

from __future__ import annotations

import shutil
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from drkit.common import state
from drkit.common.clock import SystemClock
from drkit.common.progress import PlainReporter
from drkit.service.status.assess import assess_status
from drkit.service.status.gather import gather_facts
from drkit.vault.base import VaultReader
from drkit.vault.points import retention
from tests.support.vault.engines import run_backup, site_of, start_verification
from tests.support.vault.memory_vault import MemoryVault
from tests.support.vault.several_vaults import BOTH, Source, Vaults

pytestmark = pytest.mark.slow

PERIOD = timedelta(days=10)
POINTS = 12
"""More than there are runs in a period: one point a night is not enough."""


class ManualClock(SystemClock):
    """A clock that the test sets."""

    time = datetime(2026, 3, 2, 5, tzinfo=UTC)

    def now(self) -> datetime:
        return self.time


class RecordingVault(MemoryVault):
    """A vault that records when each archive was last opened."""

    def __init__(self, name: str, clock: ManualClock) -> None:
        super().__init__(name)
        self.clock = clock
        self.opened: dict[str, datetime] = {}

    def open(self, name: str, path: str = "") -> AbstractContextManager[VaultReader]:  # type: ignore[override]  # the port's own type
        self.opened[name] = self.clock.now()
        return super().open(name, path)


@pytest.fixture(autouse=True)
def _short_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.backup.verify.read_log.PERIOD_SECONDS", PERIOD.total_seconds())


class History:
    """Hourly points in two vaults."""

    def __init__(self, directory: Path) -> None:
        self.clock = ManualClock()
        self.vaults = Vaults(directory)
        self.watched = {name: RecordingVault(name, self.clock) for name in BOTH}
        self.vaults.update(self.watched)
        settings = self.vaults.config.vaults["cluster"]
        self.config = self.vaults.config.model_copy(update={"vaults": dict.fromkeys(BOTH, settings)})
        for _ in range(POINTS):
            self.clock.time += timedelta(hours=1)
            run_backup(self.config, self.vaults, [Source("topology/a")], self.clock)

    def verify(self) -> list[str]:
        """Run the next night's verification; return the damage."""
        self.clock.time += timedelta(days=1)
        work = start_verification(self.config, self.vaults, self.clock)
        points = self.vaults.classified_points()
        work.check_all_vaults(points)
        work.read_due(points)
        return work.findings.problems

    def overdue(self) -> list[str]:
        """Return what ``drkit status`` reports about unread archives."""
        facts = gather_facts(site_of(self.config, self.vaults), self.clock, PlainReporter())
        return [reason for reason in assess_status(facts).reasons if "not read" in reason]


@pytest.fixture
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> History:
    """Return backups that were never read."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return History(tmp_path)


@pytest.mark.parametrize("without", ["state", "signing key"])
def test_every_archive_is_read_within_the_period(history: History, without: str, tmp_path: Path) -> None:
    """No night reads everything, and no archive waits too long, whichever of the two records is missing."""
    start = history.clock.now()
    archives = [archive.name for archive in history.vaults["cluster"].archives()]
    if without == "signing key":
        (tmp_path / "signing.key").unlink()
    for _ in range(2 * PERIOD.days):
        if without == "state":
            shutil.rmtree(state.state_dir())
        assert history.verify() == []
        for vault in history.watched.values():
            ages = [history.clock.now() - vault.opened.get(name, start) for name in archives]
            assert timedelta(0) == min(ages) < max(ages) < PERIOD
    assert history.overdue() == []


def test_status_reports_overdue_archives_until_a_run_catches_up(history: History) -> None:
    """One run is enough after a long pause, and a machine without records sees that."""
    assert history.overdue() == []
    history.clock.time += PERIOD + timedelta(hours=1)
    assert [reason.partition(" were")[0] for reason in history.overdue()] == [
        f"{POINTS} of {POINTS} archives in vault {name}" for name in BOTH
    ]
    history.verify()
    shutil.rmtree(state.state_dir())
    assert history.overdue() == []


def test_reads_dated_in_the_future_do_not_count(history: History) -> None:
    """One run with a wrong clock does not suspend reading for years."""
    history.clock.time += timedelta(days=1000)
    history.verify()
    history.clock.time -= timedelta(days=980)
    assert history.overdue()


def test_damage_is_reported_every_night_until_it_is_repaired(history: History) -> None:
    """A damaged archive is not forgotten when other archives have their turn."""
    stored = history.vaults["offsite"]._repository()
    first, second = [name for name in stored if "small-sources" in name][:2]
    intact = stored[first]
    other = next(entry for entry in stored.values() if entry.sha256 != intact.sha256)
    stored[first] = replace(other, archive_id=intact.archive_id)
    for _ in range(3):
        (damage,) = history.verify()
        assert first in damage
    assert second in history.watched["offsite"].opened
    stored[first] = intact
    assert history.verify() == []


@pytest.mark.parametrize("damage", ["missing", "changed"])
def test_damage_is_attributed_to_its_source(history: History, damage: str) -> None:
    stored = history.vaults["offsite"]._repository()
    name = next(name for name in stored if "small-sources" in name)
    if damage == "missing":
        del stored[name]
    else:
        stored[name] = replace(stored[name], files={})

    work = start_verification(history.config, history.vaults, history.clock)
    points = history.vaults.classified_points()
    work.check_all_vaults(points)
    work.read_due(points)

    assert work.findings.damaged_sources == {"topology/a"}


def test_a_vault_with_missing_archives_is_not_written_to(history: History) -> None:
    """Deleted archives may still be recoverable as long as the repository is left alone."""
    vault = history.vaults["offsite"]
    vault.delete([vault.archives()[-2].name])
    before = vault.archives()
    assert history.verify()
    assert vault.archives() == before


def test_routine_reads_do_not_change_retention(history: History) -> None:
    """A point that was merely read does not displace the newest verified one."""
    work = start_verification(history.config, history.vaults, history.clock)
    verified = history.vaults.points().points[5]
    work.verify_checksums(verified)
    history.verify()
    assert verified.id in retention.points_to_keep(
        history.vaults.points().points, history.config.retention["cluster"], "cluster"
    )
