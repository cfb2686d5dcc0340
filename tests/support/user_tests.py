"""A user's own test suite, in a pytest process that finds drkit's plugin through its entry point."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.runbooks import Page


def python_example(page: Page, containing: str) -> str:
    """Return the only Python block of a page that contains this text."""
    blocks: list[str] = re.findall(r"(?ms)^```python\n(.*?)^```$", page.text)
    (example,) = (block for block in blocks if containing in block)
    return example


def start_pytest(directory: Path, code: str, *options: str, env: Mapping[str, str]) -> subprocess.Popen[str]:
    """Write a test module, and start pytest on it. Other plugins are left out, because they take seconds to load."""
    (directory / "test_own.py").write_text(code)
    command = [sys.executable, "-m", "pytest", "-p", "drkit", "--assert=plain", "test_own.py", *options]

    return subprocess.Popen(
        ["env", "--default-signal=INT", *command],
        cwd=directory,
        env={**env, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
