"""Run a command that runs tests, and report their coverage: ``python -m tools.branch_coverage COMMAND…``."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from tools.branch_coverage import recorder, report

# Python reads these files in alphabetical order, and an earlier one puts the checkout on its path.
_STARTUP_FILE = Path(sysconfig.get_path("purelib"), "zz_branch_coverage.pth")


def main(command: list[str]) -> int:
    """Return the command's exit code. The report is also written if tests have failed."""
    shutil.rmtree(recorder.OUTPUT, ignore_errors=True)
    recorder.RECORDS.mkdir(parents=True)
    recorder.CURRENT_TESTS.mkdir()

    _STARTUP_FILE.write_text(f"import {recorder.__name__} as recorder; recorder.start_in_subprocess()\n")
    try:
        status = subprocess.call(command, env={**os.environ, "PYTEST_PLUGINS": f"{__package__}.plugin"})
    finally:
        _STARTUP_FILE.unlink()

    report.write_reports()

    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
