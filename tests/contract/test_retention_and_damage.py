"""Pruned archives are never reported as damage; archives deleted in any other way always are."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, NoReturn

import pytest

from drkit.backup.run import Run
from drkit.config.model import Keep
from drkit.errors import VaultUnreachable, VerificationFailed
from drkit.observe.progress import PlainReporter
from drkit.observe.standing.gather import gather
from drkit.observe.standing.judge import AT_RISK, judge
from drkit.points import catalogue, pins
from drkit.points.prune import Prune
from drkit.points.signing import verifier
from drkit.verify import remembered
from drkit.verify.run import Finding, Verify
from tests.contract.test_several_vaults import Source, Vaults

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

    from drkit.observe.standing.judge import Standing

DAY = timedelta(days=1)
SHORT, LONG = Keep(daily=2, weekly=0), Keep(daily=30, weekly=0)


class Days:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.time = datetime(2026, 3, 1, 3, tzinfo=UTC)

    def now(self) -> datetime:
        return self.time

    def monotonic(self) -> float:
        return self.time.timestamp()


class Site:
    """Two vaults with separate retention rules, and the commands that operate on them."""

    def __init__(self, directory: Path, short: Keep = SHORT, long: Keep = LONG) -> None:
        self.vaults, self.clock = Vaults(directory), Days()
        self.keep(short, long)

    def keep(self, short: Keep, long: Keep) -> None:
        """Set the retention of the vaults ``cluster`` and ``offsite``."""
        config = self.vaults.config
        rules = {"cluster": short, "offsite": long}
        vaults = {name: vault.model_copy(update={"keep": rules[name]}) for name, vault in config.vaults.items()}
        self.vaults.config = config.model_copy(update={"vaults": vaults})

    def back_up(self, days: int, *sources: Source) -> list[str]:
        """Run one backup per day and return the point IDs."""
        point_ids = []
        for _ in range(days):
            run = Run(self.vaults.config, self.vaults, self.clock, PlainReporter())
            point_ids.append(run.execute(list(sources)).descriptor.id)
            self.clock.time += DAY
        return point_ids

    def prune(self, accepted: Collection[str] = ()) -> None:
        config = self.vaults.config
        Prune(config, self.vaults, verifier(config), self.clock, PlainReporter()).execute(
            carry_out=True, accepted=accepted
        )

    def verify(self, point: str = "") -> list[str]:
        """Return the problems that ``drkit verify [POINT]`` would report."""
        config = self.vaults.config
        work = Verify(config, self.vaults, verifier(config), self.clock, PlainReporter())
        points = self.vaults.judged()
        work.checksums(points.find(point)) if point else work.everything(points)
        return work.findings.wrong

    def standing(self) -> Standing:
        """Return the status behind ``drkit status`` and ``drkit metrics``."""
        config, cluster = self.vaults.config, self.vaults.config.cluster.name
        remembered, listings = pins.read_all(self.vaults, cluster), catalogue.ask(cluster, self.vaults)
        return judge(gather(config, self.vaults, verifier(config), remembered, listings, self.clock.now()))


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    """Return a site whose vault ``cluster`` keeps two days and ``offsite`` a month."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Site(tmp_path)


@pytest.mark.parametrize("elsewhere", [False, True], ids=["this-machine", "another-machine"])
def test_an_old_point_may_be_verified(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, elsewhere: bool
) -> None:
    """Retention keeps the last verified point, but must not expect its pruned archives to exist."""
    points = site.back_up(6, Source("topology"))
    site.prune()
    assert site.verify() == []
    if elsewhere:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert site.verify(points[1]) == []
    assert site.verify() == []
    site.prune()


def test_more_may_be_kept_from_now_on(site: Site) -> None:
    site.back_up(6, Source("topology", vaults=("cluster",)), Source("globals/x", vaults=("offsite",), kind="globals"))
    site.prune()
    site.keep(Keep(daily=5, weekly=0), LONG)
    assert site.verify() == []
    site.prune()
    site.prune()


def test_what_the_user_knows_of_is_told_by_no_command(site: Site) -> None:
    site.keep(LONG, LONG)
    points = site.back_up(4, Source("topology"))
    site.prune()
    cluster = site.vaults["cluster"]
    cluster.delete([archive.name for archive in cluster.archives() if points[1] in archive.name])
    assert site.verify()
    with pytest.raises(VerificationFailed):
        site.prune()
    site.prune(accepted=[points[1]])
    assert site.verify() == []
    cluster.delete([archive.name for archive in cluster.archives() if points[2] in archive.name])
    assert any(points[2] in problem for problem in site.verify())


def test_a_descriptor_that_is_gone_from_one_vault_is_told(site: Site) -> None:
    """If the other vault were lost, this vault's archives would have no descriptor."""
    points = site.back_up(2, Source("topology"))
    cluster = site.vaults["cluster"]
    cluster.delete([f"cluster.{points[0]}.point"])
    assert any(f"cluster.{points[0]}.point of recovery point {points[0]} is missing" in problem for problem in site.verify())


def test_what_a_prune_was_kept_from_removing_is_guarded_again(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    points = site.back_up(6, Source("topology", vaults=("cluster",)))

    def refuse(_names: object) -> NoReturn:
        raise VaultUnreachable("the connection broke")

    with monkeypatch.context() as broken:
        broken.setattr(site.vaults["cluster"], "delete", refuse)
        with pytest.raises(VaultUnreachable):
            site.prune()
    site.keep(LONG, LONG)
    site.prune()
    cluster = site.vaults["cluster"]
    cluster.delete([archive.name for archive in cluster.archives() if points[1] in archive.name])
    assert any(points[1] in problem for problem in site.verify())
    with pytest.raises(VerificationFailed):
        site.prune()


def test_a_note_of_a_verification_that_is_gone_is_told(site: Site) -> None:
    """Without the record, retention would keep the wrong point as the last verified one."""
    [point] = site.back_up(1, Source("topology", vaults=("cluster",)))
    site.verify(point)
    site.prune()
    cluster = site.vaults["cluster"]
    cluster.delete([archive.name for archive in cluster.archives() if "verified" in archive.name])
    assert any("verified" in problem for problem in site.verify())
    assert any("missing or changed" in finding.text for finding in site.standing().findings)


def test_what_is_left_of_a_point_can_be_proven(site: Site) -> None:
    """Databases may have a shorter retention than the cluster."""
    shorter = Source("globals/x", vaults=("cluster",), kind="globals")
    points = site.back_up(4, Source("topology", vaults=("offsite",)), shorter)
    site.prune()
    assert site.vaults.judged().find(points[0]).removed == ("globals/x",)
    assert site.verify(points[0]) == []
    assert site.vaults.judged().find(points[0]).proofs().keys() == {"topology"}
    assert site.verify() == []
    site.prune()


def test_status_tells_both_apart(site: Site) -> None:
    shorter = Source("globals/x", vaults=("cluster",), kind="globals")
    points = site.back_up(4, Source("topology", vaults=("offsite",)), shorter)
    site.prune()
    before = site.standing()
    assert all(point.complete for point in before.known.points)
    assert not any("missing or changed" in finding.text for finding in before.findings)
    offsite = site.vaults["offsite"]
    offsite.delete([archive.name for archive in offsite.archives() if points[1] in archive.name])
    [reported] = [finding for finding in site.standing().findings if "missing or changed" in finding.text]
    assert reported.weight == AT_RISK


def test_status_names_what_a_verification_found_wrong(site: Site) -> None:
    site.back_up(1, Source("topology"))
    cluster = site.vaults.config.cluster.name
    remembered.note(cluster, [Finding("topology", ("it ends early",))], "2026-03-01T03:00:00Z", deep=True)
    [reported] = [finding.text for finding in site.standing().findings if "verification failed" in finding.text]
    assert reported == "verification failed: topology: it ends early (found 2026-03-01T03:00:00Z)"
    remembered.note(cluster, [Finding("topology")], "2026-03-02T03:00:00Z", deep=True)
    assert not any("verification failed" in finding.text for finding in site.standing().findings)
