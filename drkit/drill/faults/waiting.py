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
from typing import TYPE_CHECKING, Any

from drkit import masking
from drkit.drill.faults import notes
from drkit.errors import DrkitError
from drkit.observe.progress import PlainReporter
from drkit.providers.power import Way, power_of, recall

if TYPE_CHECKING:
    from drkit.drill.faults.notes import Note

_LOOK_SECONDS = 0.2
_AGAIN_SECONDS = 5.0
_LONGEST_SECONDS = 6 * 3600.0


def main() -> int:
    """Wait, then revert the fault. Return 1 if the note does not exist, otherwise 0."""
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(signum, signal.SIG_IGN)
    job: dict[str, Any] = json.load(sys.stdin)
    access = Way(str(job["provider"]), {key: masking.register(str(value)) for key, value in job["arguments"].items()})
    deadline = time.monotonic() + float(job["seconds"])
    note = notes.read(str(job["note"]))
    if note is None:
        return 1
    path = notes.path_of(note.name)
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        sys.stdout.write(f"{os.getpid()}\n")
        sys.stdout.flush()
        _let_go()
        while time.monotonic() < deadline:
            if not _is_same(file.fileno(), note):
                return 0
            time.sleep(_LOOK_SECONDS)
        _put_right(note, access, file.fileno())
    return 0


def _let_go() -> None:
    """Redirect the standard streams to /dev/null, so that the parent sees EOF."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(devnull, descriptor)


def _is_same(descriptor: int, note: Note) -> bool:
    """Return whether the open note has been neither removed nor replaced."""
    try:
        on_disk = notes.path_of(note.name).stat()
    except FileNotFoundError:
        return False
    opened = os.fstat(descriptor)
    return (on_disk.st_dev, on_disk.st_ino) == (opened.st_dev, opened.st_ino)


def _put_right(note: Note, way: Way, descriptor: int) -> None:
    deadline = time.monotonic() + _LONGEST_SECONDS
    while _is_same(descriptor, note) and time.monotonic() < deadline:
        try:
            recall(power_of(way, PlainReporter()), note.recall)
        except DrkitError:
            time.sleep(_AGAIN_SECONDS)
        else:
            notes.remove(note.name)
            return


if __name__ == "__main__":
    sys.exit(main())
