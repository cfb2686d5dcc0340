"""Which files a refill takes for those of a first start."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from drkit.cluster.nodes.inventory import LocalNode
from drkit.sources.volumes import survey
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.steps.refill import Refill

HOUR = timedelta(hours=1)


def describe(path: Path, *, cluster_age: timedelta = HOUR, backup_bytes: int = 10**9) -> str:
    created = datetime.now(UTC) - cluster_age
    refill = Refill(kubeconfig=Path(), cluster_uid="", created=created, new_since=created)
    directory = VolumeDirectory(node=LocalNode("new"), path=str(path))
    return survey.describe_files(directory, VolumeDetails(bytes=backup_bytes), refill)


def test_files_are_judged_by_age_and_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey, "FIRST_START_BYTES", 10_000)
    copied_from_image = tmp_path / "index.php"
    copied_from_image.write_bytes(os.urandom(100_000))
    os.utime(copied_from_image, (0, 0))

    assert describe(tmp_path) == ""
    assert describe(tmp_path / "missing") == ""
    assert "were written before" in describe(tmp_path, cluster_age=-HOUR)
    assert "already" in describe(tmp_path, backup_bytes=150_000)
    assert "cannot be listed" in describe(copied_from_image)
