"""Backup, prune and verify with several in-memory vaults, some of which fail."""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NoReturn, cast

import pytest
from typer.testing import CliRunner

from drkit.backup.run import Run
from drkit.cli.common import Setup
from drkit.cli.main import app
from drkit.clock import SystemClock
from drkit.config.model import Config, Keep, Secret, VaultConfig
from drkit.errors import NoRepository, NoSuchPoint, SourceFailed, StartAgain, VaultUnreachable, VerificationFailed
from drkit.observe.progress import PlainReporter
from drkit.points import catalogue, pins
from drkit.points.names import DESCRIPTOR
from drkit.points.prune import Prune
from drkit.points.select import recovery_set
from drkit.points.signing import verifier
from drkit.points.vanished import judged
from drkit.sources.port import MemoryStream
from drkit.verify import remembered
from drkit.verify.run import Verify
from tests.contract.memory_vault import MemoryVault
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from drkit.vault.port import Reader, StoredArchive, Stream

BOTH = ("cluster", "offsite")


class Vaults(dict[str, MemoryVault]):
    """Two vaults and their configuration."""

    def __init__(self, directory: Path) -> None:
        super().__init__({name: MemoryVault(name) for name in BOTH})
        settings = VaultConfig(url=str(directory / "vault"), passphrase=Secret(env="NOT_ASKED_FOR"))
        self.config = Config.model_validate(
            {
                "cluster": {"vaults": list(BOTH)},
                "vaults": dict.fromkeys(BOTH, settings),
                "signing_key": {"file": directory / "signing.key"},
            }
        )

    def points(self) -> catalogue.Catalogue:
        """Return the combined catalog."""
        return catalogue.read(self.config.cluster.name, self, verifier(self.config))

    def judged(self) -> catalogue.Catalogue:
        """Return the catalog with absent archives classified, as ``drkit verify`` sees it."""
        return judged(self.points(), self.config.retention, pins.read_all(self, self.config.cluster.name))


@dataclass
class Source:
    """A source that counts its readers and fails the first ``failures`` reads."""

    name: str
    vaults: Sequence[str] = BOTH
    failures: int = 0
    kind: str = "topology"
    file_name: str = "content"
    open_now: int = 0
    most: int = 0
    times: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)

    @contextmanager
    def open(self) -> Iterator[MemoryStream]:
        """Yield content that includes the number of this read."""
        with self.lock:
            self.times += 1
            self.open_now += 1
            self.most = max(self.most, self.open_now)
            number = self.times
        try:
            if number <= self.failures:
                raise SourceFailed("not now")
            with MemoryStream(f"{self.name} {number}".encode(), {"reading": number}) as stream:
                yield stream
        finally:
            with self.lock:
                self.open_now -= 1


class Slow(MemoryVault):
    """A vault that stores slowly, so that other vaults overtake it."""

    def store(
        self,
        name: str,
        stream: Stream,
        *,
        file_name: str,
        comment: str = "",
        progress: Callable[[int], None] = lambda _: None,
    ) -> StoredArchive:
        time.sleep(0.05)
        return super().store(name, stream, file_name=file_name, comment=comment, progress=progress)


class Clock(SystemClock):
    """A clock that can skip ahead."""

    passed = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.passed


class Long(MemoryVault):
    """A vault that takes an hour to store the first of two sources."""

    def __init__(self, name: str, clock: Clock, second: Source) -> None:
        super().__init__(name)
        self._clock, self._second = clock, second

    def store(
        self,
        name: str,
        stream: Stream,
        *,
        file_name: str,
        comment: str = "",
        progress: Callable[[int], None] = lambda _: None,
    ) -> StoredArchive:
        """Wait until the second source is prefetched, then skip ahead until it is closed again."""
        if not self._second.times:
            progress(1)
            until(lambda: self._second.open_now == 1)

            def closed_after_an_hour() -> bool:
                self._clock.passed += 3600
                progress(2)
                return self._second.open_now == 0

            until(closed_after_an_hour)
        return super().store(name, stream, file_name=file_name, comment=comment, progress=progress)


class Lost(MemoryVault):

    def _repository(self) -> NoReturn:
        raise VaultUnreachable("nobody answers")


class Rotten(MemoryVault):
    """A vault whose descriptors are listed but unreadable."""

    @contextmanager
    def open(self, name: str) -> Iterator[Reader]:
        if name.endswith(f".{DESCRIPTOR}"):
            raise VerificationFailed(f"vault {self.name}: the archive {name} is damaged")
        with super().open(name) as reader:
            yield reader


@pytest.fixture
def vaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Vaults:
    """Return two vaults with their own state and cache directories."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Vaults(tmp_path)


def test_a_source_is_read_once_for_each_vault_and_by_one_at_a_time(vaults: Vaults) -> None:
    """Each archive gets the details of its own read, and the vaults do not deadlock."""
    vaults["offsite"] = Slow("offsite")
    sources = [Source(f"topology/{number}") for number in range(8)]
    sealed = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(sources).descriptor
    assert [item.most for item in sources] == [1] * 8
    assert [item.times for item in sources] == [2] * 8
    for source in sources:
        readings = {entry.vault: entry.details["reading"] for entry in sealed.sources if entry.name == source.name}
        assert readings.keys() == set(BOTH)
        assert sorted(readings.values()) == [1, 2]
    (point,) = vaults.points().points
    assert (point.complete, point.incomplete_in, set(point.vaults)) == (True, (), set(BOTH))


def test_a_server_that_crashed_gets_time_to_start(vaults: Vaults) -> None:
    """The server refuses connections immediately, which must not use up all attempts."""

    class Crashed(Source):
        """A source that recovers after two seconds."""

        @contextmanager
        def open(self) -> Iterator[MemoryStream]:
            if time.monotonic() < recovered_at:
                raise StartAgain("the database system is starting up")
            with super().open() as stream:
                yield stream

    recovered_at = time.monotonic() + 2
    assert Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute([Crashed("topology/a")]).complete


def test_a_source_does_not_wait_for_its_turn_for_long(vaults: Vaults) -> None:
    """A dump that was started early holds locks, so it is stopped and restarted when its turn comes."""
    clock, second = Clock(), Source("topology/b", vaults=("cluster",))
    vaults["cluster"] = Long("cluster", clock, second)
    first = Source("topology/a", vaults=("cluster",))
    outcome = Run(vaults.config, vaults, clock, PlainReporter()).execute([first, second])
    assert outcome.complete
    assert (first.times, second.times, second.open_now) == (1, 2, 0)
    assert [entry.details["reading"] for entry in outcome.descriptor.sources] == [1, 2]


def test_a_reading_that_fails_for_one_vault_is_whole_in_the_other(vaults: Vaults) -> None:
    outcome = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(
        [Source("topology/a", failures=1), Source("topology/b")]
    )
    assert outcome.complete
    (failed_vault,) = outcome.incomplete_in
    (point,) = vaults.points().points
    assert (point.complete, point.incomplete_in, point.missing) == (True, (failed_vault,), ())
    selection = recovery_set([point])
    assert {choice.source.vault for choice in selection.chosen if choice.source.name == "topology/a"} == set(BOTH) - {failed_vault}
    assert all(choice.source.ok for choice in selection.chosen)


def test_a_vault_that_does_not_answer_is_not_drawn_on(vaults: Vaults) -> None:
    run = Run(vaults.config, vaults, SystemClock(), PlainReporter())
    assert run.execute([Source("topology/a")]).complete
    vaults["cluster"] = Lost("cluster")
    outcome = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute([Source("topology/a")])
    assert (outcome.complete, outcome.incomplete_in, dict(outcome.unsealed)) == (True, ("cluster",), {})
    listed = vaults.points()
    assert [point.complete for point in listed.points] == [True, True]
    assert {choice.source.vault for point in listed.points for choice in recovery_set([point]).chosen} == {"offsite"}


def test_where_a_vault_is_gone_no_other_is_thinned_out(vaults: Vaults) -> None:
    """The other vaults may hold the only remaining copies."""
    for _ in range(3):
        Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute([Source("topology/a")])
    vaults["cluster"] = MemoryVault("cluster")
    pruning = Prune(vaults.config, vaults, verifier(vaults.config), SystemClock(), PlainReporter())
    with pytest.raises(NoRepository):
        pruning.execute(carry_out=True)
    assert len(vaults.points().points) == 3


def test_a_source_that_goes_to_one_vault_is_lost_with_it(vaults: Vaults) -> None:
    Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(
        [Source("topology/a"), Source("topology/b", vaults=("cluster",))]
    )
    vaults["cluster"] = MemoryVault("cluster")
    with pytest.raises(NoRepository):
        vaults["cluster"].archives()
    (point,) = vaults.points().points
    assert (point.complete, point.missing) == (False, ("topology/b",))
    assert [entry.name for entry in point.whole_sources] == ["topology/a"]


def _keep_one(vaults: Vaults) -> None:
    last = {
        name: vault.model_copy(update={"keep": Keep(daily=1, weekly=0)}) for name, vault in vaults.config.vaults.items()
    }
    vaults.config = vaults.config.model_copy(update={"vaults": last})


def test_a_part_that_retention_removed_is_not_found_wrong(vaults: Vaults) -> None:
    _keep_one(vaults)
    both = [Source("topology/a", vaults=("cluster",)), Source("topology/b", vaults=("offsite",))]
    first = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(both).descriptor
    newer = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(both[1:]).descriptor
    Prune(vaults.config, vaults, verifier(vaults.config), SystemClock(), PlainReporter()).execute(carry_out=True)
    [old] = [point for point in vaults.points().points if point.id == first.id]
    assert (set(old.vaults), old.missing) == ({"cluster"}, ("topology/b",))
    assert _wrong(vaults) == []
    Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(both)
    vaults["offsite"].delete([archive.name for archive in vaults["offsite"].archives() if newer.id not in archive.name])
    assert any("topology/b in vault offsite is gone" in problem for problem in _wrong(vaults))


def test_a_point_that_is_asked_for_may_be_thinned_out(
    vaults: Vaults, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _keep_one(vaults)
    both = [Source(f"globals/{name}", vaults=(name,), kind="globals") for name in BOTH]
    first = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(both).descriptor
    Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute(both[1:])
    Prune(vaults.config, vaults, verifier(vaults.config), SystemClock(), PlainReporter()).execute(carry_out=True)
    setup = Setup(vaults.config, cast("Any", vaults), verifier(vaults.config), tmp_path / "drkit.yaml")
    monkeypatch.setattr("drkit.cli.verify.set_up", lambda _: setup)

    def verified(*options: str) -> int:
        return CliRunner().invoke(app, ["verify", first.id, *options]).exit_code

    assert vaults.points().find(first.id).missing == ("globals/offsite",)
    assert setup.catalogue().find(first.id).removed == ("globals/offsite",)
    assert (verified(), verified("--deep")) == (0, 0)
    vaults["cluster"].delete([entry.archive for entry in first.sources if entry.vault == "cluster"])
    assert (verified(), verified("--deep")) == (13, 15)
    assert any(first.id in key for key in remembered.read(vaults.config.cluster.name))


def test_a_descriptor_that_only_this_machine_has_is_found_wrong(vaults: Vaults) -> None:
    """A new machine has no cache, so the vault's copy must be readable."""
    vaults["offsite"] = Rotten("offsite")
    Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute([Source("topology/a")])
    work = Verify(vaults.config, vaults, verifier(vaults.config), SystemClock(), PlainReporter())
    work.checksums(vaults.points().find("latest"))
    (problem,) = work.findings.wrong
    assert "its descriptor in vault offsite" in problem
    assert vaults.points().find("latest").verified is None


def test_a_vault_that_is_configured_no_more_is_named(vaults: Vaults) -> None:
    both, one = Source("globals/a", kind="globals"), Source("globals/b", vaults=("offsite",), kind="globals")
    first = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute([both]).descriptor
    second = Run(vaults.config, vaults, SystemClock(), PlainReporter()).execute([both, one]).descriptor
    del vaults["offsite"]
    for id_, unread in ((first.id, 0), (second.id, 1)):
        for deep in (False, True):
            work = Verify(vaults.config, vaults, verifier(vaults.config), SystemClock(), PlainReporter())
            point = vaults.points().find(id_)
            work.restored(recovery_set([point])) if deep else work.checksums(point)
            assert "globals/a" in {item.what.partition(" ")[0] for item in work.findings.items}
            assert (work.findings.wrong, len(work.unreached)) == ([], unread)
            assert all("only vault offsite has globals/b" in error.message for error in work.unreached)
        assert (vaults.points().find(id_).verified is None) == bool(unread)


def test_nothing_is_not_verified(vaults: Vaults) -> None:
    for vault in vaults.values():
        vault.create()
    with pytest.raises(NoSuchPoint, match="no recovery point"):
        _wrong(vaults)


def _wrong(vaults: Vaults) -> list[str]:
    work = Verify(vaults.config, vaults, verifier(vaults.config), SystemClock(), PlainReporter())
    work.everything(vaults.judged())
    return [problem for item in work.findings.items for problem in item.wrong]
