"""On another system than Linux, drkit and its installer print the runbook's line for Docker."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT
from tests.support.installation import emergency_line

_ON_WINDOWS = """
import platform, runpy, sys
platform.system = lambda: "Windows"
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "termios", "borg"]))
runpy.run_module("drkit", run_name="__main__")
"""


def test_command_names_the_image() -> None:
    result = subprocess.run([sys.executable, "-c", _ON_WINDOWS], capture_output=True, text=True, check=False)

    assert result.returncode == 16
    assert emergency_line() in result.stderr.splitlines()


def test_installer_names_the_image(tmp_path: Path) -> None:
    uname = tmp_path / "uname"
    uname.write_text("#!/bin/sh\necho Darwin arm64\n")
    uname.chmod(0o755)

    env = {"PATH": f"{tmp_path}:{os.defpath}"}
    result = subprocess.run([ROOT / "install", tmp_path], env=env, capture_output=True, text=True, check=False)

    assert result.returncode == 1
    assert emergency_line() in result.stderr.splitlines()
    assert list(tmp_path.iterdir()) == [uname]
