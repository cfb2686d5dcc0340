"""The location of the drill scenarios and runbooks that come with drkit."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import drkit


def bundled_dir(name: Literal["chaos", "runbooks"]) -> Path:
    """Return a directory of bundled files: inside the installed package, or next to the package in a checkout."""
    package = Path(drkit.__file__).parent
    installed = package / name
    return installed if installed.is_dir() else package.parent / name
