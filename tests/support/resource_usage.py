"""Resource usage of the test process, for leak tests."""

from __future__ import annotations

import resource
import threading
from pathlib import Path
from typing import NamedTuple


class ResourceUsage(NamedTuple):
    """Resident memory in bytes (statm in proc(5)), open files and threads."""

    memory: int
    files: int
    threads: int


def current_usage() -> ResourceUsage:
    """Return the current resource usage of this process."""
    _size, resident, *_ = Path("/proc/self/statm").read_text().split()
    pages = int(resident)
    return ResourceUsage(
        pages * resource.getpagesize(), len(list(Path("/proc/self/fd").iterdir())), threading.active_count()
    )
