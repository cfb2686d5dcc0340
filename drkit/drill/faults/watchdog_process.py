"""The detached process behind ``LocalWatchdog``.

It reads a JSON job from stdin: the note's name, the delay and the provider's credentials. It locks the note, prints its
PID, and reverts the fault after the delay. It exits early if the note is removed.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys

from drkit.common import redaction
from drkit.common.certificate_authorities import trust_machine_authorities
from drkit.common.errors import DrkitError
from drkit.common.progress import PlainReporter
from drkit.common.waiting import poll
from drkit.drill.faults import revert_watchdog
from drkit.drill.faults.revert_watchdog import RevertNote, WatchdogJob
from drkit.providers.factory import create_power_control
from drkit.providers.power_control import PowerControlSpec, apply_revert

_POLL_SECONDS = 0.2
_RETRY_SECONDS = 5.0
_RETRY_TIMEOUT = 6 * 3600.0


def main() -> int:
    """Wait, then revert the fault. Return 1 if the note does not exist, otherwise 0."""
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(signum, signal.SIG_IGN)
    job = WatchdogJob.model_validate_json(sys.stdin.read())
    for value in job.access.arguments.values():
        redaction.register_secret(value)
    note = revert_watchdog.note_file(job.note).read()
    if note is None:
        return 1
    path = revert_watchdog.note_file(note.name).path
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        sys.stdout.write(f"{os.getpid()}\n")
        sys.stdout.flush()
        _detach_stdio()

        def is_disarmed() -> bool:
            return not _note_is_current(file.fileno(), note)

        poll(is_disarmed, seconds=job.seconds, interval=_POLL_SECONDS)
        poll(lambda: is_disarmed() or _try_revert(note, job.access), seconds=_RETRY_TIMEOUT, interval=_RETRY_SECONDS)
    return 0


def _detach_stdio() -> None:
    """Redirect the standard streams to /dev/null, so that the parent sees EOF."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(devnull, fd)


def _note_is_current(fd: int, note: RevertNote) -> bool:
    """Return whether the open note has been neither removed nor replaced."""
    try:
        on_disk = revert_watchdog.note_file(note.name).path.stat()
    except FileNotFoundError:
        return False
    opened = os.fstat(fd)
    return (on_disk.st_dev, on_disk.st_ino) == (opened.st_dev, opened.st_ino)


def _try_revert(note: RevertNote, access: PowerControlSpec) -> bool:
    try:
        apply_revert(create_power_control(access, PlainReporter()), note.original)
    except DrkitError:
        return False
    revert_watchdog.note_file(note.name).remove()
    return True


if __name__ == "__main__":
    trust_machine_authorities()
    sys.exit(main())
