"""``make acceptance`` against the lab's stand-ins."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]


def test_acceptance_passes_in_the_lab(lab_user: LabUser, tmp_path: Path) -> None:
    file = tmp_path / "record.json"
    argv = ["make", "acceptance", f"ARGS=--lab --record {file}"]
    result = subprocess.run(
        argv, cwd=ROOT, env=lab_user.env(), input="yes\n", capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    record = json.loads(file.read_text())
    _, backup, rehearsal, _, restore, removal = (stage["details"] for stage in record["stages"])
    assert record["passed"]
    assert "database/postgres/main-db/docfast" in backup["sources"]
    assert rehearsal["outcome"] == "passed"
    assert "database/postgres/main-db/docfast" in rehearsal["verified"]
    assert any(drill["name"].startswith("worker-down") for drill in rehearsal["drills"])
    assert restore["verified"]
    assert removal == {"left": []}
