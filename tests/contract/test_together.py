"""Sealing the runs of several pods into one recovery point."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import pytest

from drkit.backup.run import Run
from drkit.backup.together import seal
from drkit.clock import SystemClock
from drkit.cluster import indexed_job
from drkit.config.model import Config
from drkit.errors import BackupFailed, ConfigurationError, DrkitError, SourceFailed
from drkit.observe.progress import PlainReporter
from drkit.points import catalogue, names, pins, signing, vanished
from drkit.sources.port import MemoryStream
from tests.contract.memory_vault import MemoryVault

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from drkit.cluster.kube import Object
    from drkit.points.catalogue import Catalogue
    from drkit.points.descriptor import Descriptor
    from drkit.sources.port import SourceStream
    from drkit.vault.port import StoredArchive, Stream

POINT = names.shared_point(datetime(2026, 3, 1, 3, tzinfo=UTC), "the Job's uid")
NAMES = ("a", "b", "c")
EXPECTED = [f"database/main/{name}" for name in NAMES]


@dataclass(frozen=True)
class Small:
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
        settings = {"url": str(directory / "vault"), "passphrase": {"env": "NOT_ASKED_FOR"}}
        vaults = {"databases": settings} | {f"databases-{name}": settings for name in NAMES}
        key = {"file": str(directory / "signing.key")}
        self.config = Config.model_validate({"vaults": vaults, "signing_key": key, "sealing": "together"})
        signing.signer(self.config, may_create=True)
        self.vaults = {f"databases-{name}": MemoryVault(f"databases-{name}") for name in NAMES}

    def store(self, name: str, *, fails: bool = False) -> Descriptor:
        """Run the backup of one pod."""
        run = Run(self.config, self.vaults, SystemClock(), PlainReporter(), part_of=POINT)
        return run.execute([Small(f"database/main/{name}", (f"databases-{name}",), fails)]).descriptor

    def seal(self) -> Descriptor:
        """Seal the point, as the last pod does."""
        return seal(self.config, self.vaults, POINT, EXPECTED, PlainReporter()).descriptor

    def points(self) -> Catalogue:
        """Return the combined catalog."""
        return catalogue.read(self.config.cluster.name, self.vaults, signing.verifier(self.config))

    def archives(self) -> Mapping[str, list[str]]:
        """Return the last component of each archive name, by vault."""
        return {
            name: [archive.name.rpartition(".")[2] for archive in vault.archives()] for name, vault in self.vaults.items()
        }


@pytest.fixture
def shares(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shares:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Shares(tmp_path)


def test_several_runs_are_one_point(shares: Shares) -> None:
    for name in NAMES:
        shares.store(name)
    before = shares.points()
    assert before.points == ()
    assert {len(archives) for archives in before.unsealed.values()} == {2}
    shares.seal()
    [point] = shares.points().points
    assert (point.id, point.complete, set(point.vaults)) == (POINT, True, set(shares.vaults))
    assert {entry.name: entry.vault for entry in point.whole_sources} == dict(zip(EXPECTED, shares.vaults, strict=True))
    assert not any("part" in archives for archives in shares.archives().values())
    opened = catalogue.open_descriptor(point, shares.vaults, signing.verifier(shares.config))
    assert [entry.size for entry in opened.sources] == [len(entry) for entry in EXPECTED]


def test_what_a_run_lacks_is_said(shares: Shares) -> None:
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


def test_nothing_of_anybody_is_no_point(shares: Shares) -> None:
    for vault in shares.vaults.values():
        vault.create()
    with pytest.raises(BackupFailed, match="no run stored anything"):
        shares.seal()


def test_sealing_that_was_cut_off_is_gone_on_with(shares: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        shares.store(name)
    vault = shares.vaults["databases-c"]

    def refuse(name: str, stream: Stream, **_: object) -> StoredArchive:
        raise DrkitError("cut off")

    with monkeypatch.context() as context:
        context.setattr(vault, "store", refuse)
        outcome = seal(shares.config, shares.vaults, POINT, EXPECTED, PlainReporter())
    assert set(outcome.unsealed) == {"databases-c"}
    assert shares.seal() == outcome.descriptor
    [point] = shares.points().points
    assert set(point.vaults) == set(shares.vaults)
    assert shares.points().problems == ()


def test_what_was_sealed_together_is_missed_where_it_vanishes(shares: Shares) -> None:
    """The archives are recorded outside the vaults, so even deleting all of them is noticed."""
    for name in NAMES:
        shares.store(name)
    shares.seal()
    cluster, verifier = names.slug(shares.config.cluster.name), signing.verifier(shares.config)
    known = {name: pins.read(vault, cluster) for name, vault in shares.vaults.items()}
    stored = {(name, archive.name) for name, vault in shares.vaults.items() for archive in vault.archives()}
    assert {(name, archive) for name, record in known.items() for archive in record.archives} == stored
    for vault in shares.vaults.values():
        vault.delete([archive.name for archive in vault.archives()])
    listings = catalogue.ask(cluster, shares.vaults).listings
    rules = {name: shares.config.vaults[name].keep for name in shares.vaults}
    results = vanished.look(cluster, listings, known, rules, verifier)
    assert {(missing.vault, missing.archive) for found in results.values() for missing in found.vanished} == stored


def test_sealing_that_was_cut_off_before_it_was_remembered_is_remembered(
    shares: Shares, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in NAMES:
        shares.store(name)

    def died(*_: object) -> None:
        raise SystemExit  # simulate a killed pod

    with monkeypatch.context() as context:
        context.setattr(pins, "add", died)
        with pytest.raises(SystemExit):
            shares.seal()
    cluster = names.slug(shares.config.cluster.name)
    assert not pins.read(shares.vaults["databases-a"], cluster).archives
    shares.seal()
    for vault in shares.vaults.values():
        assert pins.read(vault, cluster).archives == {archive.name: archive.archive_id for archive in vault.archives()}


def test_a_point_that_is_sealed_stays_what_it_is(shares: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in NAMES:
        shares.store(name)

    def refuse(_: object) -> None:
        raise DrkitError("cut off")

    with monkeypatch.context() as context:
        context.setattr(shares.vaults["databases-b"], "delete", refuse)
        with pytest.raises(DrkitError, match="cut off"):
            shares.seal()
    [before] = shares.points().points
    again = shares.seal()
    assert all(entry.ok for entry in again.sources)
    assert not any("part" in archives for archives in shares.archives().values())
    assert shares.seal() == again
    assert (shares.points().points, shares.points().problems) == ((before,), ())


def test_a_pod_that_comes_again_begins_anew(shares: Shares, monkeypatch: pytest.MonkeyPatch) -> None:
    vault = shares.vaults["databases-a"]
    original_store = vault.store

    def died(name: str, stream: Stream, **more: str) -> StoredArchive:
        if name.endswith(names.PART):
            raise SystemExit  # simulate a killed pod, without cleanup
        return original_store(name, stream, **more)  # type: ignore[arg-type]  # arguments are passed through

    with monkeypatch.context() as context:
        context.setattr(vault, "store", died)
        with pytest.raises(SystemExit):
            shares.store("a")
    for name in NAMES:
        shares.store(name)
    assert shares.seal().complete
    assert shares.archives()["databases-a"] == ["database-main-a-" + shares.archives()["databases-a"][0][-8:], "point"]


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
    found = indexed_job.wait_for_others(lambda: job_states[len(waited)], waited.append)
    assert len(waited) == 3
    assert indexed_job.point(found) == POINT
    assert indexed_job.indexes("0-2,5") == {0, 1, 2, 5}
    with pytest.raises(ConfigurationError, match="do not name a Job"):
        indexed_job.asked(None, {})  # type: ignore[arg-type]  # the API is not used
