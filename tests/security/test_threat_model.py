"""The threat model claims nothing without a test."""

import re

from tests.support import ROOT


def test_every_cited_test_exists() -> None:
    """Renaming or deleting a test must update ``docs/security.md``."""
    cited = set(re.findall(r"`(test_\w+)`", (ROOT / "docs/security.md").read_text(encoding="utf-8")))
    sources = "".join(file.read_text(encoding="utf-8") for file in (ROOT / "tests").rglob("test_*.py"))
    assert cited
    assert cited - set(re.findall(r"^def (test_\w+)", sources, re.MULTILINE)) == set()
