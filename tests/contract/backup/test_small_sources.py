"""Small sources share an archive, and still succeed, fail and are verified one by one."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.backup import open_sources
from drkit.backup.open_sources import SMALL_SOURCE_BYTES
from drkit.backup.store_sources import split_in_proportion
from drkit.common.clock import SystemClock
from drkit.common.errors import (
    BackupFailed,
    DrkitError,
    HostKeyError,
    SourceFailed,
    VaultConnectionLost,
    VaultFull,
    VaultUnreachable,
)
from drkit.common.streams import background_stream
from drkit.vault.base import StoredFiles
from drkit.vault.borg import BorgVault
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from tests.support.vault.engines import run_backup, start_verification
from tests.support.vault.memory_vault import MemoryVault
from tests.support.vault.several_vaults import LARGE, Source, Vaults

pytestmark = pytest.mark.slow


class ScriptedSource(Source):
    """A source whose content is written by a function."""

    def __init__(self, name: str, work: Callable[[Callable[[bytes], None]], object]) -> None:
        super().__init__(name, ("cluster",))
        self._work = work

    @contextmanager
    def open(self) -> Iterator[Any]:
        with background_stream(lambda write: {"result": self._work(write)}, lambda: None) as stream:
            yield stream


class SilentSource(Source):
    """A source that neither sends data nor ends."""

    def __init__(self) -> None:
        super().__init__("datastore", ("cluster",))
        self.opened = threading.Event()

    @contextmanager
    def open(self) -> Iterator[Any]:
        read_end, write_end = os.pipe()
        with os.fdopen(read_end, "rb") as stream, os.fdopen(write_end, "wb"):
            self.opened.set()
            yield stream


class FailingVault(MemoryVault):
    """A vault that reports these errors after it has committed an archive of small sources."""

    def __init__(self, *errors: DrkitError) -> None:
        super().__init__("cluster")
        self._errors = list(errors)

    def store_files(self, name: str, files: Mapping[str, bytes]) -> StoredFiles:
        stored = super().store_files(name, files)
        if self._errors:
            raise self._errors.pop(0)
        return stored


def sources_of(*sizes: int) -> list[Source]:
    return [Source(f"topology/{number}", ("cluster",), size=size) for number, size in enumerate(sizes)]


def back_up(vaults: Vaults, sources: list[Source]) -> Descriptor:
    return run_backup(vaults.config, vaults, sources).descriptor


def read(vaults: Vaults, entry: SourceEntry) -> bytes:
    blocks: list[bytes] = []
    stream_archive(vaults[entry.vault], entry, blocks.append)
    return b"".join(blocks)


def test_only_sources_up_to_the_limit_share_an_archive(vaults: Vaults) -> None:
    sizes = (20, LARGE, SMALL_SOURCE_BYTES, 2 * LARGE, 30)
    entries = back_up(vaults, sources_of(*sizes)).sources
    assert [entry.archive.endswith(".small-sources-1") for entry in entries] == [True, False, True, False, True]
    assert len(vaults["cluster"].archives()) == 4
    for entry, size in zip(entries, sizes, strict=True):
        assert read(vaults, entry) == f"{entry.name} 1".encode().ljust(size)


@pytest.mark.parametrize(("size", "expected"), [(20, "small-sources-1"), (LARGE, "topology-0")])
def test_repeated_backup_starts_borg_for_the_first_source_before_reading_it(
    vaults: Vaults, size: int, expected: str
) -> None:
    """A wrong guess would start Borg in vain, and the right one late."""

    class PreparingVault(MemoryVault):
        def prepare(self, name: str, *, file_name: str = "") -> None:  # noqa: ARG002 - part of the interface
            prepared.append((name, sources[0].reads))

        prepare_files = prepare

    vaults["cluster"] = PreparingVault("cluster")
    sources = sources_of(size)
    prepared: list[tuple[str, int]] = []
    back_up(vaults, sources)
    prepared.clear()
    (entry,) = back_up(vaults, sources).sources
    assert expected in entry.archive
    for_descriptor = {"point"} if entry.path else set()  # it starts while small sources are being stored
    assert {name.rpartition(".")[2] for name, _ in prepared} == {entry.archive.rpartition(".")[2], *for_descriptor}
    assert prepared[0][1] == 1, "only the earlier backup has read the source"


def test_many_small_sources_are_not_all_kept_in_memory(vaults: Vaults) -> None:
    entries = back_up(vaults, sources_of(*[SMALL_SOURCE_BYTES] * 5)).sources
    assert [entry.archive.rpartition("-")[2] for entry in entries] == ["1", "1", "2", "2", "3"]


def test_source_that_fails_midway_leaves_no_file_and_costs_no_other_source(vaults: Vaults) -> None:
    def fail(write: Callable[[bytes], None]) -> None:
        write(b"half a dump")
        raise SourceFailed("the server crashed")

    first, failed, last = back_up(
        vaults, [*sources_of(20), ScriptedSource("topology/1", fail), Source("topology/2", ("cluster",))]
    ).sources
    assert (first.ok, failed.stored, failed.error, last.ok) == (True, False, "the server crashed", True)
    with vaults["cluster"].open(first.archive) as reader:
        assert b"half" not in reader.read(1000)


def test_stalled_source_fails_alone(vaults: Vaults) -> None:
    config = vaults.config.model_copy(update={"stall_timeout": 1.0})
    stalled, other = run_backup(config, vaults, [SilentSource(), *sources_of(20)]).descriptor.sources
    assert (stalled.error, other.ok) == ("no progress for 1 s", True)


@pytest.mark.parametrize("trickle", [b"", b"."])
def test_large_source_that_stalls_releases_the_vault(vaults: Vaults, borg_vault: BorgVault, trickle: bytes) -> None:
    def stall(write: Callable[[bytes], None]) -> None:
        write(bytes(2 * LARGE))
        while not ended.wait(0.05):
            write(trickle)

    ended = threading.Event()
    borg_vault.name = "cluster"
    config = vaults.config.model_copy(update={"stall_timeout": 1.0})
    outcome = run_backup(config, {"cluster": borg_vault}, [ScriptedSource("datastore", stall), *sources_of(20)])
    ended.set()
    assert [entry.error for entry in outcome.descriptor.sources] == ["no progress for 1 s", ""]


def test_flood_of_sources_costs_no_others(vaults: Vaults) -> None:
    names = [f"volumes/flood/{os.urandom(100).hex()}" for _ in range(1000)]
    back_up(vaults, [Source(name, ("cluster",)) for name in (*names, "volumes/shop/data")])
    (point,) = vaults.points().points
    assert [entry.name for entry in point.sources if not entry.ok] == ["volumes/flood"]
    assert "volumes/shop/data" in {entry.name for entry in point.complete_sources}


def test_largest_source_is_given_up_if_all_together_fill_the_descriptor(
    vaults: Vaults, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.vault.points.descriptor.MAX_DESCRIPTOR_BYTES", 100_000)
    small = [ScriptedSource(f"volumes/shop/{number}", lambda _: "x" * 25_000) for number in range(3)]
    point = back_up(vaults, [*small, ScriptedSource("volumes/shop/large", lambda _: "x" * 40_000)])
    assert [entry.name for entry in point.sources if not entry.ok] == ["volumes/shop/large"]


def test_oversized_source_fails_alone(vaults: Vaults, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_sources, "_MAX_SOURCE_GB", 1e-6)
    point = back_up(vaults, sources_of(2000, 20))
    assert [entry.ok for entry in point.sources] == [False, True]


def test_closing_does_not_wait_for_a_silent_prefetched_source(vaults: Vaults) -> None:
    source = SilentSource()
    lock = threading.Lock()
    opener = open_sources.SourceOpener(
        [source], {"datastore": lock}, SystemClock(), lambda *_, **__: None, vaults.config
    )
    opener.prefetch(0)
    assert source.opened.wait(60)
    opener.close()
    assert not lock.locked()


def test_lost_connection_is_retried_without_reading_the_sources_again(vaults: Vaults) -> None:
    vaults["cluster"] = FailingVault(VaultConnectionLost("lost the connection"))
    sources = sources_of(20, 30)
    point = back_up(vaults, sources)
    assert point.complete
    assert [source.reads for source in sources] == [1, 1]
    assert [len(read(vaults, entry)) for entry in point.sources] == [20, 30]


@pytest.mark.parametrize("error", [HostKeyError("the host key has changed"), VaultUnreachable("refused the login")])
def test_failed_login_is_not_retried(vaults: Vaults, error: DrkitError) -> None:
    vaults["cluster"] = FailingVault(error)
    entries = back_up(vaults, sources_of(LARGE, 20)).sources
    assert [entry.error for entry in entries] == ["", error.message]


def test_small_sources_fail_if_their_archive_does(vaults: Vaults) -> None:
    lost = VaultConnectionLost("lost the connection")
    vaults["cluster"] = FailingVault(lost, lost)
    entries = back_up(vaults, sources_of(20, LARGE, 30)).sources
    assert [entry.error for entry in entries] == [lost.message, "", lost.message]


def test_nothing_is_sealed_if_the_vault_is_full(vaults: Vaults) -> None:
    vaults["cluster"] = FailingVault(VaultFull("is full"))
    with pytest.raises(BackupFailed, match="is full"):
        back_up(vaults, sources_of(LARGE, 20))
    assert not [archive for archive in vaults["cluster"].archives() if archive.name.endswith(".point")]


@pytest.mark.parametrize("damaged", [0, 1])
def test_intact_file_does_not_hide_a_damaged_one(vaults: Vaults, damaged: int) -> None:
    entry = back_up(vaults, sources_of(20, 30)).sources[damaged]
    stored = vaults["cluster"]._repository()
    stored[entry.archive] = replace(stored[entry.archive], files={**stored[entry.archive].files, entry.path: b"other"})
    for _ in range(2):
        work = start_verification(vaults.config, vaults)
        coverage = work.read_due(vaults.points())["cluster"]
        (problem,) = work.findings.problems
        assert entry.name in problem
        assert (coverage.read, coverage.archives) == (0, 1)


@given(st.integers(0, 2**40), st.lists(st.integers(0, SMALL_SOURCE_BYTES), min_size=1))
def test_shares_of_the_added_bytes_add_up(total: int, sizes: list[int]) -> None:
    shares = split_in_proportion(total, sizes)
    assert (sum(shares), len(shares)) == (total, len(sizes))
    assert min(shares) >= 0
