"""The packages that the Makefile's targets install."""

from __future__ import annotations

import re
from pathlib import Path


def test_only_the_demo_omits_the_development_tools() -> None:
    makefile = (Path(__file__).parents[2] / "Makefile").read_text(encoding="utf-8")
    options = dict(re.findall(r"^([\w-]+):.*\n\t@tools/setup *(.*)", makefile, re.MULTILINE))
    assert options == {"setup": "", "demo": "--demo"}
