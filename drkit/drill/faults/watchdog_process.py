"""The detached process behind ``LocalWatchdog``.

It reads a JSON job from stdin: the note's name, the delay and the provider's credentials. It locks the note, prints its
PID, and reverts the fault after the delay. It exits early if the note is removed.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import sys
import time
from typing import Any

from drkit.common import redaction
from drkit.common.errors import DrkitError
from drkit.common.progress import PlainReporter
from drkit.drill.faults import watchdog
from drkit.drill.faults.watchdog import RevertNote
from drkit.providers.factory import create_power_control
from drkit.providers.power_control import PowerControlSpec, apply_revert

_POLL_SECONDS = 0.2
_RETRY_SECONDS = 5.0
_RETRY_TIMEOUT = 6 * 3600.0


def main() -> int:
    """Wait, then revert the fault. Return 1 if the note does not exist, otherwise 0."""
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(signum, signal.SIG_IGN)
    job: dict[str, Any] = json.load(sys.stdin)
    access = PowerControlSpec(
        str(job["provider"]), {key: redaction.register_secret(str(value)) for key, value in job["arguments"].items()}
    )
    deadline = time.monotonic() + float(job["seconds"])
    note = watchdog.read_note(str(job["note"]))
    if note is None:
        return 1
    path = watchdog.note_path(note.name)
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        sys.stdout.write(f"{os.getpid()}\n")
        sys.stdout.flush()
        _detach_stdio()
        while time.monotonic() < deadline:
            if not _note_is_current(file.fileno(), note):
                return 0
            time.sleep(_POLL_SECONDS)
        _revert_with_retries(note, access, file.fileno())
    return 0


def _detach_stdio() -> None:
    """Redirect the standard streams to /dev/null, so that the parent sees EOF."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(devnull, fd)


def _note_is_current(fd: int, note: RevertNote) -> bool:
    """Return whether the open note has been neither removed nor replaced."""
    try:
        on_disk = watchdog.note_path(note.name).stat()
    except FileNotFoundError:
        return False
    opened = os.fstat(fd)
    return (on_disk.st_dev, on_disk.st_ino) == (opened.st_dev, opened.st_ino)


def _revert_with_retries(note: RevertNote, access: PowerControlSpec, fd: int) -> None:
    deadline = time.monotonic() + _RETRY_TIMEOUT
    while _note_is_current(fd, note) and time.monotonic() < deadline:
        try:
            apply_revert(create_power_control(access, PlainReporter()), note.original)
        except DrkitError:
            time.sleep(_RETRY_SECONDS)
        else:
            watchdog.remove_note(note.name)
            return


if __name__ == "__main__":
    sys.exit(main())
