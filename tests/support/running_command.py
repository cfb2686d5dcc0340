"""The output of a command that is still running."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress


def stderr_so_far(child: subprocess.Popen[str]) -> str:
    """Return everything that the command has written to stderr, without blocking."""
    assert child.stderr is not None
    output = getattr(child, "stderr_so_far", "")
    os.set_blocking(child.stderr.fileno(), False)
    with suppress(BlockingIOError):
        output += os.read(child.stderr.fileno(), 65536).decode()
    child.stderr_so_far = output  # type: ignore[attr-defined]
    return output
