"""Pause the lab's Storage Box during a write, so that a test can act without racing the backup."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

_THRESHOLD_BYTES = 1_000_000
"""More than a backup writes before its first large source."""
_SECONDS = 600
# `borg serve` names its lock file HOST@ID.PID-THREAD, with the thread in hexadecimal (Borg, "locking.py").
_PAUSE_SCRIPT = """
cd "$1" || exit 1
size() { du -sb data | cut -f 1; }
enough=$(($(size) + $2))
until [ "$(size)" -gt "$enough" ] && held=$(echo lock.exclusive/*) && [ "$held" != 'lock.exclusive/*' ]; do
  sleep 0.05
done
pid=${held##*.}; pid=${pid%-*}
kill -STOP "$pid" && echo "$pid"
"""


class PausableRepository:
    """The Borg repository at ``path`` in the Storage Box's container."""

    def __init__(self, container: str, path: str) -> None:
        self._container = container
        self._path = path

    @contextmanager
    def paused_mid_write(self) -> Iterator[None]:
        """Wait for a large write, then pause its ``borg serve`` until exit. The lock stays held."""
        pid = self._run(
            "timeout", str(_SECONDS), "sh", "-c", _PAUSE_SCRIPT, "hold", self._path, str(_THRESHOLD_BYTES)
        ).strip()
        try:
            yield
        finally:
            self._run("kill", "-CONT", pid)

    @property
    def lock_holder(self) -> str:
        """The holder of the repository lock, or an empty string."""
        return self._run("sh", "-c", 'ls "$1/lock.exclusive" 2>/dev/null || :', "look", self._path).strip()

    def _run(self, *argv: str) -> str:
        command = ["docker", "exec", self._container, *argv]
        return subprocess.run(command, capture_output=True, text=True, timeout=2 * _SECONDS, check=True).stdout
