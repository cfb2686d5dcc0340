"""A long transfer continues after a cut, and blocks nothing."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from drkit.backup import create_point as backup
from drkit.common.clock import SystemClock
from drkit.common.errors import BackupFailed, VaultConnectionLost
from drkit.common.progress import PlainReporter
from drkit.restore.extract_files import extract
from drkit.steps.request import RestoreRequest
from tests.support.tcp_proxy import CuttingProxy
from tests.support.vault.several_vaults import Source
from tests.support.volume_site import SOURCE, VolumeSite, contents
from tests.support.waiting import until

pytestmark = pytest.mark.hours

MB = 10**6
NO_LIMIT = 10**12


def fill(root: Path, files: int, size: int) -> None:
    for number in range(files):
        (root / f"photo{number:03}").write_bytes(os.urandom(size))


def find_agents(site: VolumeSite) -> list[int]:
    pids = []
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with suppress(OSError):
            if link.readlink() == site.root and b"memfd_create" in link.with_name("cmdline").read_bytes():
                pids.append(int(link.parent.name))

    return pids


def signal_the_agent(site: VolumeSite, number: signal.Signals) -> None:
    for pid in find_agents(site):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def test_only_the_agent_of_a_backup_is_killed_before_the_pods(relayed: VolumeSite, proxy: CuttingProxy) -> None:
    def note_scores() -> None:
        scores.extend(int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in find_agents(relayed))

    fill(relayed.root, 1, MB)
    scores: list[int] = []
    proxy.on_limit = note_scores

    proxy.cut_after(MB // 2)
    relayed.back_up()

    relayed.lose_files()
    proxy.cut_after(MB // 2, downstream=True)
    relayed.load()

    of_backup, of_restore = scores
    assert of_backup == 1000
    assert of_restore == int(Path("/proc/self/oom_score_adj").read_text())


def test_backup_and_restore_continue_after_a_cut(relayed: VolumeSite, proxy: CuttingProxy) -> None:
    fill(relayed.root, 1, 100 * MB)
    before = contents(relayed.root)
    proxy.on_limit = lambda: signal_the_agent(relayed, signal.SIGTERM)
    proxy.cut_after(50 * MB)
    assert relayed.back_up().added < 50 * MB
    assert proxy.forwarded < 110 * MB

    for restore in (relayed.load, relayed.merge):
        relayed.lose_files()
        proxy.on_limit = None
        proxy.cut_once_after(90 * MB, downstream=True)
        with pytest.raises(VaultConnectionLost):
            restore()
        proxy.cut_after(NO_LIMIT, downstream=True)
        restore()
        assert proxy.forwarded < 30 * MB
        assert contents(relayed.root) == before


@pytest.mark.slow
def test_long_transfer_blocks_neither_a_restore_nor_other_sources(
    relayed: VolumeSite, proxy: CuttingProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    (relayed.root / "old").write_text("of yesterday")
    relayed.back_up()

    fill(relayed.root, 1, 20 * MB)
    is_held = threading.Event()
    may_continue = threading.Event()
    proxy.on_limit = lambda: (is_held.set(), may_continue.wait(120))  # type: ignore[func-returns-value]
    proxy.cut_after(5 * MB)
    monkeypatch.setattr(backup, "FIRST_INTERIM_SECONDS", 0)
    sources: list[Any] = [
        relayed.cluster.source(relayed.node),
        Source("globals/shop", vaults=("cluster",), kind="globals"),
    ]

    with ThreadPoolExecutor() as pool:
        running = pool.submit(backup.create_point, relayed.site, sources, SystemClock(), PlainReporter())
        try:
            assert is_held.wait(60)
            until(lambda: len(relayed.site.read_catalog().points) == 2, 60)
            interim, old = relayed.site.read_catalog().points
            assert [source.name for source in interim.complete_sources] == ["globals/shop"]

            request = RestoreRequest(only=(SOURCE,), point=old.id)
            (output,) = extract(relayed.site, request, relayed.directory / "out", PlainReporter()).files
            assert contents(Path(output)) == {"old": b"of yesterday"}
            assert not running.done()
        finally:
            may_continue.set()

    assert running.result().complete


def test_stall_ends_a_transfer(relayed: VolumeSite, proxy: CuttingProxy) -> None:
    relayed.back_up()
    fill(relayed.root, 1, 20 * MB)
    relayed.configure(relayed.site.config.vaults["cluster"].model_dump(exclude_none=True), stall_timeout=5)
    ended = threading.Event()
    proxy.on_limit = lambda: ended.wait(120)
    proxy.cut_after(5 * MB)
    try:
        with pytest.raises(BackupFailed, match="no progress for 5 s"):
            relayed.back_up()
    finally:
        ended.set()
