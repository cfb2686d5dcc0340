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
_POLL_SECONDS = 0.05


def adopt_orphans() -> None:
    """Become the parent of any descendant whose own parent exits."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def handle_signals() -> None:
    """Turn termination signals into ``KeyboardInterrupt``, so that the cleanup runs."""
    for number in _SIGNALS:
        # An ignored signal stays ignored, so that the demo can run under nohup.
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupted)


def ignore_signals() -> None:
    """Ignore termination signals, so that the cleanup is not interrupted."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def _interrupted(_number: int, _frame: FrameType | None) -> None:
    ignore_signals()
    raise KeyboardInterrupt


def is_alive(pid: int) -> bool:
    """Return whether a process with this id exists."""
    return Path(f"/proc/{pid}").exists()


def descendants() -> tuple[int, ...]:
    """Reap exited children and return the ids of all remaining descendants."""
    _reap_children()
    parents = _read_parents()

    family: set[int] = set()
    generation = {os.getpid()}
    while generation:
        family |= generation
        children = {pid for pid, parent in parents.items() if parent in generation}
        generation = children - family

    family.remove(os.getpid())
    return tuple(sorted(family))


def _reap_children() -> None:
    with suppress(ChildProcessError):
        while True:
            exited_pid, _status = os.waitpid(-1, os.WNOHANG)
            if not exited_pid:
                return


def _read_parents() -> dict[int, int]:
    """Return the parent's id for the id of each process on this machine."""
    parents = {}
    for entry in Path("/proc").iterdir():
        if not entry.name.isdecimal():
            continue

        # The process may have exited since the listing.
        with suppress(OSError):
            # The file reads "42 (name) S 1 …". The name may contain spaces and parentheses.
            _, _, after_name = (entry / "stat").read_text().rpartition(")")
            _state, parent, *_other_fields = after_name.split()
            parents[int(entry.name)] = int(parent)

    return parents


def stop_descendants() -> tuple[str, ...]:
    """Wait for all descendants to exit. Kill those that do not, and return each in the form ``42 (postgres)``."""
    if _wait_for_exit(_GRACE_SECONDS):
        return ()

    killed = tuple(f"{pid} ({_program_name(pid)})" for pid in descendants())
    for pid in descendants():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    _wait_for_exit(_GRACE_SECONDS)
    return killed


def _wait_for_exit(seconds: float) -> bool:
    """Return whether all descendants exit in time. This polls, because no signal reports the exit of a grandchild."""
    deadline = time.monotonic() + seconds

    while descendants():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_SECONDS)

    return True


def _program_name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return "already exited"
