"""Sealing the runs of several pods into one recovery point."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest

from drkit.backup import merge_runs
from drkit.backup.backup_run import BackupRequest, BackupRun
from drkit.backup.merge_runs import seal_merged_point
from drkit.cluster.kube.api import Object
from drkit.common.clock import SystemClock
from drkit.common.config.model import Config
from drkit.common.errors import BackupFailed, ConfigurationError, DrkitError, SourceFailed
from drkit.common.progress import PlainReporter
from drkit.common.streams import MemoryStream
from drkit.steps.source import SourceStream
from drkit.vault.points import archive_names, catalog, missing_archives, signing
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import Descriptor
from drkit.vault.vault import ArchiveInput, StoredArchive
from tests.support.vault.memory_vault import MemoryVault

POINT = archive_names.shared_point_id(datetime(2026, 3, 1, 3, tzinfo=UTC), "the Job's uid")
NAMES = ("a", "b", "c")
EXPECTED = [f"database/main/{name}" for name in NAMES]


@dataclass(frozen=True)
class SmallSource:
    """A source of a few bytes, or one that fails."""

    name: str
    vaults: tuple[str, ...]
    fails: bool = False
    kind: str = "database"
    file_name: str = "dump"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        if self.fails:
            raise SourceFailed("it does not answer")
        with MemoryStream(self.name.encode()) as stream:
            yield stream


class Shares:
    """A repository for each pod."""

    def __init__(self, directory: Path) -> None:
        settings = {"url": str(directory / "vault"), "passphrase": {"env": "UNSET_VARIABLE"}}
        vaults = {"databases": settings} | {f"databases-{name}": settings for name in NAMES}
        key = {"file": str(directory / "signing.key")}
        self.config = Config.model_validate({"vaults": vaults, "signing_key": key, "sealing": "together"})
        signing.load_or_create_signer(self.config, may_create=True)
        self.vaults = {f"databases-{name}": MemoryVault(f"databases-{name}") for name in NAMES}

    def store(self, name: str, *, fails: bool = False) -> Descriptor:
        """Run the backup of one pod."""
        run = BackupRun(self.config, self.vaults, SystemClock(), PlainReporter())
        return run.execute(
            BackupRequest(sources=[SmallSource(f"database/main/{name}", (f"databases-{name}",), fails)], part_of=POINT)
        ).descriptor

    def seal(self) -> Descriptor:
        """Seal the point, as the last pod does."""
        return seal_merged_point(self.config, self.vaults, POINT, EXPECTED, PlainReporter()).descriptor

    def points(self) -> Catalog:
        """Return the combined catalog."""
        return catalog.read_catalog(self.config.cluster.name, self.vaults, signing.load_verifier(self.config))

    def archives(self) -> Mapping[str, list[str]]:
        """Return the last component of each archive name, by vault."""
        return {
            name: [archive.name.rpartition(".")[2] for archive in vault.archives()]
            for name, vault in self.vaults.items()
        }


@pytest.fixture
def shares(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shares:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Shares(tmp_path)


def test_runs_become_one_point_only_when_sealed(shares: Shares) -> None:
    for name in NAMES:
        shares.store(name)
    before = shares.points()
    assert before.points == ()
    assert {len(archives) for archives in before.unsealed.values()} == {2}
    shares.seal()
    [point] = shares.points().points
    assert (point.id, point.complete, set(point.vaults)) == (POINT, True, set(shares.vaults))
    assert {entry.name: entry.vault for entry in point.complete_sources} == dict(
        zip(EXPECTED, shares.vaults, strict=True)
    )
    assert not any("part" in archives for archives in shares.archives().values())
    opened = catalog.open_descriptor(point, shares.vaults, signing.load_verifier(shares.config))
    assert [entry.size for entry in opened.sources] == [len(entry) for entry in EXPECTED]


def test_missing_and_failed_sources_make_the_point_incomplete(shares: Shares) -> None:
    shares.store("a")
    with pytest.raises(BackupFailed):
        shares.store("b", fails=True)
    sealed = shares.seal()
    assert {entry.name: entry.status for entry in sealed.sources} == dict(
        zip(EXPECTED, ("ok", "failed", "failed"), strict=True)
    )
    assert all("no run stored it" in entry.error for entry in sealed.sources[1:])
    [point] = shares.points().points
    assert not point.complete


def test_sealing_fails_if_no_run_stored_anything(shares: Shares) -> None:
    for vault in shares.vaults.values():
        vault.create()
    with pytest.raises(BackupFailed, match="no run stored anything"):
        shares.seal()


def test_interrupted_sealing_resumes_with_the_same_descriptor(shares: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        shares.store(name)
    vault = shares.vaults["databases-c"]

    def refuse(name: str, stream: ArchiveInput, **_: object) -> StoredArchive:
        raise DrkitError("interrupted")

    with monkeypatch.context() as context:
        context.setattr(vault, "store", refuse)
        outcome = seal_merged_point(shares.config, shares.vaults, POINT, EXPECTED, PlainReporter())
    assert set(outcome.unsealed) == {"databases-c"}
    assert shares.seal() == outcome.descriptor
    [point] = shares.points().points
    assert set(point.vaults) == set(shares.vaults)
    assert shares.points().problems == ()


def test_deleted_archives_of_a_merged_point_are_detected(shares: Shares) -> None:
    """The archives are recorded outside the vaults, so even deleting all of them is noticed."""
    for name in NAMES:
        shares.store(name)
    shares.seal()
    cluster, verifier = archive_names.slug(shares.config.cluster.name), signing.load_verifier(shares.config)
    recorded = {name: missing_archives.read_recorded_archives(vault, cluster) for name, vault in shares.vaults.items()}
    stored = {(name, archive.name) for name, vault in shares.vaults.items() for archive in vault.archives()}
    assert {(name, archive) for name, record in recorded.items() for archive in record.archives} == stored
    for vault in shares.vaults.values():
        vault.delete([archive.name for archive in vault.archives()])
    listings = catalog.list_vaults(cluster, shares.vaults).listings
    rules = {name: shares.config.vaults[name].keep for name in shares.vaults}
    results = missing_archives.find_missing_archives(cluster, listings, recorded, rules, verifier)
    assert {(missing.vault, missing.archive) for result in results.values() for missing in result.missing} == stored


def test_resumed_sealing_records_archives_of_the_killed_pod(shares: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        shares.store(name)

    def crash(*_: object) -> None:
        raise SystemExit  # simulate a killed pod

    with monkeypatch.context() as context:
        context.setattr("drkit.backup.merge_runs.record_sealed_point", crash)
        with pytest.raises(SystemExit):
            shares.seal()
    cluster = archive_names.slug(shares.config.cluster.name)
    assert not missing_archives.read_recorded_archives(shares.vaults["databases-a"], cluster).archives
    shares.seal()
    for vault in shares.vaults.values():
        assert missing_archives.read_recorded_archives(vault, cluster).archives == {
            archive.name: archive.archive_id for archive in vault.archives()
        }


def test_interrupted_cleanup_does_not_change_a_sealed_point(shares: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        shares.store(name)

    def refuse(_: object) -> None:
        raise DrkitError("interrupted")

    with monkeypatch.context() as context:
        context.setattr(shares.vaults["databases-b"], "delete", refuse)
        with pytest.raises(DrkitError, match="interrupted"):
            shares.seal()
    [before] = shares.points().points
    resealed = shares.seal()
    assert all(entry.ok for entry in resealed.sources)
    assert not any("part" in archives for archives in shares.archives().values())
    assert shares.seal() == resealed
    assert (shares.points().points, shares.points().problems) == ((before,), ())


def test_restarted_pod_replaces_its_leftover_archives(shares: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    vault = shares.vaults["databases-a"]
    original_store = vault.store

    def crash(name: str, stream: ArchiveInput, **args: str) -> StoredArchive:
        if name.endswith(archive_names.PART):
            raise SystemExit  # simulate a killed pod, without cleanup
        return original_store(name, stream, **args)  # type: ignore[arg-type]  # arguments are passed through

    with monkeypatch.context() as context:
        context.setattr(vault, "store", crash)
        with pytest.raises(SystemExit):
            shares.store("a")
    for name in NAMES:
        shares.store(name)
    assert shares.seal().complete
    assert shares.archives()["databases-a"] == ["small-sources-1", "point"]


def job(completed: str = "", failed: str = "") -> Object:
    """Return an indexed Job with four pods."""
    status = {"completedIndexes": completed} | ({"failedIndexes": failed} if failed else {})
    return {
        "metadata": {"creationTimestamp": "2026-03-01T03:00:00Z", "uid": "the Job's uid"},
        "spec": {"completions": 4},
        "status": status,
    }


def test_the_last_pod_waits_for_all_others() -> None:
    """Permanently failed pods count as finished; running and pending pods do not."""
    job_states = [job(), job("0"), job("0-1"), job("0-1", "2")]
    waited: list[float] = []
    outcome = merge_runs.wait_for_others(lambda: job_states[len(waited)], waited.append)
    assert len(waited) == 3
    assert merge_runs.job_point_id(outcome) == POINT
    assert merge_runs.parse_indexes("0-2,5") == {0, 1, 2, 5}
    with pytest.raises(ConfigurationError, match="do not name a Job"):
        merge_runs.get_job(None, {})  # type: ignore[arg-type]  # the API is not used
