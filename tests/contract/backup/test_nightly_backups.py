"""Resource usage of nightly backups and pruning, with an in-memory vault."""

from __future__ import annotations

import gc
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from drkit.common import progress
from drkit.config.model import Config
from drkit.config.sections import Secret, VaultConfig
from drkit.vault.points import catalog
from drkit.vault.points.signing import load_verifier
from tests.support.clocks import ManualClock
from tests.support.resource_usage import current_usage
from tests.support.vault.engines import run_backup, run_prune
from tests.support.vault.memory_vault import MemoryVault
from tests.support.vault.several_vaults import Source

pytestmark = [pytest.mark.slow, pytest.mark.own_borg]


NIGHTS = 300
WARM_UP_NIGHTS = 210
"""The record of archives on this machine reaches its final size after about 200 nights."""
RETAINED_POINTS = 7 + 4 + 1
"""Daily and weekly points, plus the newest one."""


def disk_usage(state: Path) -> tuple[int, int]:
    """Return the number and total size of the files in a directory tree."""
    files = [path for path in state.rglob("*") if path.is_file()]
    return len(files), sum(path.stat().st_size for path in files)


def live_objects() -> int:
    """Count Python's allocations. Unlike resident memory, the count shows a leak of a few objects a night."""
    # The buffer of the diagnostic log has a limit, but would take more nights to reach it.
    assert progress._recent_messages.maxlen
    progress._recent_messages.clear()

    gc.collect()
    return sys.getallocatedblocks()


@pytest.mark.hours
def test_memory_state_and_vault_stay_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    settings = VaultConfig(url=str(tmp_path / "vault"), passphrase=Secret(env="UNSET_VARIABLE"))
    config = Config.model_validate({"vaults": {"cluster": settings}, "signing_key": {"file": tmp_path / "signing.key"}})
    vaults = {"cluster": MemoryVault("cluster")}
    clock = ManualClock(datetime(2026, 1, 1, 3, tzinfo=UTC))
    sources = [Source("topology", ("cluster",)), Source("datastore", ("cluster",), kind="datastore")]

    warm = current_usage()
    baseline = disk_usage(tmp_path)
    objects = live_objects()

    for night in range(NIGHTS):
        assert run_backup(config, vaults, sources, clock).descriptor.complete
        run_prune(config, vaults, clock)
        clock.advance(days=1)
        if night == WARM_UP_NIGHTS:
            warm = current_usage()
            baseline = disk_usage(tmp_path)
            objects = live_objects()

    now = current_usage()
    (files, size) = disk_usage(tmp_path)
    assert live_objects() - objects < 3 * (NIGHTS - WARM_UP_NIGHTS)
    assert now.memory - warm.memory < 4 * 1024 * 1024
    assert now.files <= warm.files
    assert now.threads <= warm.threads
    assert files <= baseline[0]
    assert size < 1.01 * baseline[1]

    points = catalog.read_catalog(config.cluster.name, vaults, load_verifier(config)).points
    assert len(points) <= RETAINED_POINTS
    assert len(vaults["cluster"].archives()) == len(points) * 2, "one shared archive and one descriptor each"
