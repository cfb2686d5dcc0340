"""Pruning, verifying and rekeying the repositories of volumes."""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from drkit.backup import linked_repositories
from drkit.backup.accept.loss import accept_losses
from drkit.backup.linked_repositories import due_share, expired_archives, unsealed_transfers
from drkit.backup.prune.run import prune
from drkit.backup.verify.run import VerifyRequest, verify
from drkit.cli.main import app
from drkit.common.clock import SystemClock
from drkit.common.errors import NoRepository, NoSuchPoint, VerificationFailed, WrongKey
from drkit.common.progress import PlainReporter
from drkit.service.status.run import read_status
from drkit.service.status.vault_keys import read_key_findings
from drkit.setup.key_rotation import replace_passphrase
from drkit.sources.interfaces.linked_source import RepositoryShare
from drkit.sources.kinds import linked_kind_of
from drkit.vault.base import Archive
from drkit.vault.borg import BorgVault
from drkit.vault.points.archive_names import new_point_id
from drkit_lab.packages import find_borg
from drkit_lab.storage_box_server import BorgServer, generate_ssh_key
from tests.support.clocks import ManualClock
from tests.support.vault.retention import only_periods
from tests.support.volume_site import SOURCE, VolumeSite, contents, settle

NOW = datetime(2026, 3, 1, tzinfo=UTC)
DAY = timedelta(days=1)


def problems(site: VolumeSite, point: str = "", *, deep: bool = False) -> str:
    report = verify(site.site, VerifyRequest(point=point, deep=deep), PlainReporter())
    return "\n".join(finding.message for finding in report.failures)


def archives(site: VolumeSite) -> list[str]:
    return [archive.name for archive in site.repository.archives()]


@pytest.mark.hours
def test_prune_keeps_an_archive_until_its_last_point_is_removed(site: VolumeSite) -> None:
    site.configure({"keep": only_periods(daily=1, weekly=0).model_dump()})
    clock = ManualClock(datetime.now(UTC) - 5 * DAY)
    for content in ("first", "second", None):
        if content:
            (site.root / "file").write_text(content)
            settle(site.root)
        clock.moment += DAY
        site.back_up(clock)

    linked = site.entry.linked
    assert linked
    _, second = archives(site)
    assert linked.archive == second

    with unsealed_transfers(site.site):
        prune(site.site, SystemClock(), PlainReporter())
    assert len(archives(site)) == 2, "a running backup may refer to either"

    prune(site.site, ManualClock(datetime.now(UTC) + 7 * DAY), PlainReporter())
    assert (len(site.site.read_catalog().points), archives(site)) == (1, [second])
    assert not problems(site, deep=True)


@pytest.mark.slow
def test_deleted_archive_is_reported_and_stops_compaction(site: VolumeSite) -> None:
    (site.root / "file").write_text("first")
    first = site.back_up().linked
    (site.root / "file").write_text("second")
    newest = site.back_up().linked
    assert first
    assert newest
    site.repository.delete([newest.archive])
    assert f"the archive {newest.archive} is missing" in problems(site)
    assert f"has lost the archive {newest.archive}" in str(read_status(site.site, PlainReporter()).status.reasons)
    with pytest.raises(VerificationFailed, match="no space was freed"):
        prune(site.site, SystemClock(), PlainReporter())
    assert (len(site.site.read_catalog().points), archives(site)) == (2, [first.archive])

    accept_losses(site.site, [f"missing/{SOURCE}"], lambda _: None, PlainReporter())
    assert problems(site), "a restore would still choose the lost archive"
    site.back_up()
    assert not problems(site)
    prune(site.site, SystemClock(), PlainReporter())


@pytest.mark.hours
def test_lost_segment_is_damage_until_it_is_back(site: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    (site.root / "file").write_bytes(os.urandom(100_000))
    site.back_up()
    (site.root / "other").touch()
    site.back_up()
    segment = max(Path(site.repository.repository.url).glob("data/*/*"), key=lambda path: path.stat().st_size)
    moved = segment.rename(site.directory / "segment")
    assert "is damaged" in problems(site, "latest")
    monkeypatch.setattr(linked_repositories, "_MIN_SHARE_BYTES", 0)
    assert "is damaged" in problems(site), "the share of one day would miss it"
    moved.rename(segment)
    assert not problems(site)


@pytest.mark.hours
def test_shares_read_everything_once_and_find_damage(site: VolumeSite) -> None:
    for number in range(200):
        (site.root / str(number)).write_bytes(os.urandom(10_000))
    entry = site.back_up()
    vault = site.site.vaults["cluster"]
    with PlainReporter().task("") as task:
        shares = [RepositoryShare(start, size) for start, size in ((0, 1), (0.75, 0.5), (0.25, 0.5))]
        whole, *halves = (linked_kind_of(entry).read_share(vault, [entry], share, task).bytes for share in shares)
    assert sum(halves) == whole > 2_000_000 > 1.4 * max(halves)
    site.damage_data()
    assert "is damaged" in problems(site)
    for options in ({"point": "latest"}, {"point": "latest", "deep": True}):
        assert "has lost data of" in problems(site, **options)


def test_shares_of_irregular_runs_leave_no_gap() -> None:
    cycle = 28 * DAY.total_seconds()
    last = None
    covered = 0.0
    end = due_share(None, NOW, cycle, 10**12).start
    for days in (0, 1, 1.5, 9, 27):
        share = due_share(last, NOW + days * DAY, cycle, 10**12)
        assert share.start == pytest.approx(end)
        last = NOW + days * DAY
        end = (share.start + share.share) % 1
        covered = covered + share.share
    assert covered == pytest.approx(1)


def test_archives_of_a_running_backup_do_not_expire() -> None:
    old, needed, dropped, running = (new_point_id(NOW - days * DAY) for days in (9, 3, 2, 1))
    present = ["by hand", f"{old}.checkpoint", old, needed, dropped, f"{running}.checkpoint"]
    assert expired_archives(present, [needed], [dropped], NOW) == [f"{old}.checkpoint", old, dropped]
    assert expired_archives(present, [dropped], [], NOW) == [f"{old}.checkpoint", old]
    assert expired_archives(present, [], [], NOW) == [f"{old}.checkpoint", old]


@pytest.mark.hours
def test_rotation_changes_the_derived_passphrase_and_can_be_repeated(site: VolumeSite) -> None:
    (site.root / "file").write_text("content")
    site.back_up()
    old = site.repository.passphrase
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BorgVault, "change_passphrase", _then_fail)
        with pytest.raises(InterruptedError):
            replace_passphrase(site.site.file, "cluster", PlainReporter())
    replace_passphrase(site.site.file, "cluster", PlainReporter())
    site.configure()
    assert site.repository.passphrase != old
    site.lose_files()
    site.load()
    assert contents(site.root) == {"file": b"content"}


def _then_fail(vault: BorgVault, new: str, change: Any = BorgVault.change_passphrase) -> None:
    change(vault, new)
    raise InterruptedError


@pytest.mark.hours
def test_one_call_finds_the_problem_of_each_remote_repository(relayed: VolumeSite) -> None:
    vault = relayed.site.vaults["cluster"]
    first, second, absent = (vault.linked(digit * 32) for digit in "123")
    first.create()
    second.create()
    in_first = first.store_files("backup", {"a": b"1"}).archive
    in_second = second.store_files("backup", {"a": b"2"}).archive
    with_other_key = BorgVault(vault.name, first.repository, "another passphrase")

    cases: list[tuple[BorgVault, Archive, type | None]] = [
        (absent, in_first, NoRepository),
        (first, in_first, None),
        (second, in_second, None),
        (first, in_second, NoSuchPoint),
        (with_other_key, in_first, WrongKey),
        (second, in_second, None),
    ]

    found = first.find_archives([(repository, archive) for repository, archive, _ in cases])
    assert [type(error) if error else None for error in found] == [expected for _, _, expected in cases]


@pytest.mark.hours
def test_key_with_a_shell_is_a_risk_until_it_is_accepted(relayed: VolumeSite, borg_server: BorgServer) -> None:
    def accept(*arguments: str) -> int:
        return CliRunner().invoke(app, ["status", "accept", *arguments, "--config", str(relayed.site.file)]).exit_code

    def is_a_risk() -> bool:
        return "not append-only" in str(read_status(relayed.site, PlainReporter()).status.reasons)

    relayed.site.vaults["cluster"].create()
    assert not list(read_key_findings(relayed.site, ["cluster"], NOW))

    key = relayed.directory / "open_key"
    generate_ssh_key(key)
    with (borg_server.directory / "authorized_keys").open("a") as lines:
        lines.write(key.with_suffix(".pub").read_text())
    ssh = {"key": key, "known_hosts": borg_server.known_hosts}
    relayed.configure({"url": borg_server.url("vault"), "ssh": ssh, "remote_path": find_borg()})

    assert accept("risk/points") == 2, "having no backup cannot be accepted"
    assert (accept("risk/open-key/cluster"), is_a_risk()) == (0, False)
    assert (accept("risk/open-key/cluster", "--revoke"), is_a_risk()) == (0, True)
