"""The lock that ``drkit init`` and ``drkit adopt`` hold while they change a configuration and its keys."""

from __future__ import annotations

import hashlib
import math
from contextlib import AbstractContextManager
from pathlib import Path

from drkit.common import state
from drkit.common.errors import PreflightFailed
from drkit.common.progress import Reporter


def lock_setup(file: Path, command: str, reporter: Reporter) -> AbstractContextManager[None]:
    """Wait for another such command. Both can be repeated, so the second one does what is left."""
    name = f"setup-{hashlib.sha256(bytes(file.resolve().parent)).hexdigest()[:12]}"
    return state.exclusive_lock(
        name, command, math.inf, PreflightFailed, lambda holder: reporter.note(f"waiting for {holder}")
    )
