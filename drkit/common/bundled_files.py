"""The location of the drill scenarios, the runbooks and the changelog that come with drkit."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import drkit


def bundled_path(name: Literal["chaos", "runbooks", "CHANGELOG.md"]) -> Path:
    """Return a bundled directory or file: inside the installed package, or next to the package in a checkout."""
    package = Path(drkit.__file__).parent
    installed = package / name
    return installed if installed.exists() else package.parent / name
