"""The threat model claims nothing without a test that runs on every change."""

import re
import subprocess
import sys

from tests.support import ROOT


def test_every_cited_test_runs_in_ci() -> None:
    """Renaming or deleting a test, or moving it out of CI, must update ``docs/security.md``."""
    cited = set(re.findall(r"`(test_\w+)`", (ROOT / "docs/security.md").read_text(encoding="utf-8")))
    defined = {
        file: cited.intersection(re.findall(r"^def (test_\w+)", file.read_text(encoding="utf-8"), re.MULTILINE))
        for file in (ROOT / "tests").rglob("test_*.py")
    }
    assert cited
    assert cited.difference(*defined.values()) == set()

    files = [str(file) for file, names in defined.items() if names]
    argv = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "--stage=hours", "--stage=release", *files]
    listing = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    assert "deselected" in listing
    assert cited.intersection(re.findall(r"::(test_\w+)", listing)) == set()
