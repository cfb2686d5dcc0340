"""``make demo-database``, which ``make demo`` also runs on a machine without Docker."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


def test_database_demo_passes(tmp_path: Path) -> None:
    argv = [sys.executable, "-m", "drkit_lab.demo", "shop"]
    result = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
