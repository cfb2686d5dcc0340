"""Signal handling and cleanup of the demo's descendant processes, including orphans."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType

_PR_SET_CHILD_SUBREAPER = 36
"""Linux, ``prctl(2)``: descendants that lose their parent become our children instead of the init process's."""
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_GRACE_SECONDS = 10.0


def adopt_orphans() -> None:
    """Become the parent of any descendant whose own parent exits."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def handle_signals() -> None:
    """Turn termination signals into ``KeyboardInterrupt``, so that the cleanup runs."""
    for number in _SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # respect nohup
            signal.signal(number, _interrupted)


def ignore_signals() -> None:
    """Ignore termination signals, so that the cleanup is not interrupted."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _interrupted(_: int, __: FrameType | None) -> None:
    ignore_signals()
    raise KeyboardInterrupt


def is_alive(pid: int) -> bool:
    """Return whether a process with this id exists."""
    return Path(f"/proc/{pid}").exists()


def descendants() -> tuple[int, ...]:
    """Reap exited children and return the ids of all remaining descendants."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    parents = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            with suppress(OSError):
                # The program's name, in parentheses, may hold anything; the fields after it are numbers.
                parents[int(entry.name)] = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
    pids: set[int] = {os.getpid()}
    while children := {pid for pid, parent in parents.items() if parent in pids} - pids:
        pids |= children
    return tuple(sorted(pids - {os.getpid()}))


def stop_descendants() -> tuple[str, ...]:
    """Wait for all descendants to exit. Kill those that do not, and return their ids and names."""
    if not _wait_for_exit(_GRACE_SECONDS):
        killed = tuple(f"{pid} ({_name(pid)})" for pid in descendants())
        for pid in descendants():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        _wait_for_exit(_GRACE_SECONDS)
        return killed
    return ()


def _wait_for_exit(seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while descendants():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)  # there is no notification when a grandchild exits
    return True


def _name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return "already exited"
