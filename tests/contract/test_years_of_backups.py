"""Resource usage over years of nightly backups and pruning, with an in-memory vault."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from drkit.backup.run import Run
from drkit.config.model import Config, Secret, VaultConfig
from drkit.observe.progress import PlainReporter
from drkit.points import catalogue
from drkit.points.prune import Prune
from drkit.points.signing import verifier
from tests.contract.memory_vault import MemoryVault
from tests.contract.test_several_vaults import Source
from tests.holding import holding
from tests.unit.clocks import SetClock

if TYPE_CHECKING:
    from pathlib import Path

    import pytest

NIGHTS, WARM = 1000, 200
KEPT = 7 + 4 + 1
"""Daily and weekly points, plus the newest one."""


def written(state: Path) -> tuple[int, int]:
    """Return the number and total size of the files in a directory tree."""
    files = [path for path in state.rglob("*") if path.is_file()]
    return len(files), sum(path.stat().st_size for path in files)


def test_a_thousand_nights_hold_no_more_than_the_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    settings = VaultConfig(url=str(tmp_path / "vault"), passphrase=Secret(env="NOT_ASKED_FOR"))
    config = Config.model_validate({"vaults": {"cluster": settings}, "signing_key": {"file": tmp_path / "signing.key"}})
    vaults, reporter = {"cluster": MemoryVault("cluster")}, PlainReporter()
    clock = SetClock(datetime(2026, 1, 1, 3, tzinfo=UTC))
    sources = [Source("topology", ("cluster",)), Source("datastore", ("cluster",), kind="datastore")]
    warm, baseline = holding(), written(tmp_path)
    for night in range(NIGHTS):
        assert Run(config, vaults, clock, reporter).execute(sources).descriptor.complete
        Prune(config, vaults, verifier(config), clock, reporter).execute(carry_out=True, accepted=())
        clock.passes(days=1)
        if night == WARM:
            warm, baseline = holding(), written(tmp_path)
    now, (files, size) = holding(), written(tmp_path)
    assert now.memory - warm.memory < 4 * 1024 * 1024
    assert now.files <= warm.files
    assert now.threads <= warm.threads
    assert files <= baseline[0]
    assert size < 1.1 * baseline[1]
    points = catalogue.read(config.cluster.name, vaults, verifier(config)).points
    assert len(points) <= KEPT
    assert len(vaults["cluster"].archives()) == len(points) * (len(sources) + 1)
