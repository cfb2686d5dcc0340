"""The detached process behind ``LocalWatchdog``.

A drill starts it before a fault at the provider, such as a power-off, so that the fault is reverted even if drkit is
killed. The *note* is a file in the state directory that says what to revert. drkit removes it after its own revert.

The process reads a JSON job from stdin: the note's name, the delay and the provider's credentials. It locks the note,
prints its PID, and reverts the fault after the delay. It exits early if the note is removed.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys

from drkit.availability.drill.faults.revert_watchdog import RevertNote, WatchdogJob, note_file
from drkit.common import redaction
from drkit.common.certificate_authorities import trust_machine_authorities
from drkit.common.errors import DrkitError
from drkit.common.progress import PlainReporter
from drkit.common.waiting import poll
from drkit.target.providers.factory import create_power_control
from drkit.target.providers.power_control import PowerControlSpec, apply_revert

_POLL_SECONDS = 0.2
_RETRY_SECONDS = 5.0
_GIVE_UP_SECONDS = 6 * 3600.0


def main() -> int:
    """Wait, then revert the fault. Return 1 if the note does not exist, otherwise 0."""
    # The signal that ends drkit must not end its watchdog too.
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(signum, signal.SIG_IGN)

    job = WatchdogJob.model_validate_json(sys.stdin.read())
    if job.access.token:
        redaction.register_secret(job.access.token)

    note = note_file(job.note).read()
    if note is None:
        return 1

    with note_file(note.name).path.open("rb") as file:
        # drkit waits for the PID, and from then on takes the lock to mean that the revert is armed.
        fcntl.flock(file, fcntl.LOCK_EX)
        sys.stdout.write(f"{os.getpid()}\n")
        sys.stdout.flush()
        _detach_stdio()

        _revert_when_due(job, note, file.fileno())

    return 0


def _revert_when_due(job: WatchdogJob, note: RevertNote, note_fd: int) -> None:
    """Wait for the job's delay, then keep trying to revert. Both end as soon as drkit removes the note."""

    def is_disarmed() -> bool:
        return not _note_is_current(note_fd, note)

    def revert_unless_disarmed() -> bool:
        return is_disarmed() or _try_revert(note, job.access)

    poll(is_disarmed, seconds=job.seconds, interval=_POLL_SECONDS)
    poll(revert_unless_disarmed, seconds=_GIVE_UP_SECONDS, interval=_RETRY_SECONDS)


def _detach_stdio() -> None:
    """Redirect the standard streams to /dev/null, so that the parent sees EOF."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(devnull, fd)


def _note_is_current(fd: int, note: RevertNote) -> bool:
    """Return whether the open note has been neither removed nor replaced."""
    try:
        on_disk = note_file(note.name).path.stat()
    except FileNotFoundError:
        return False

    opened = os.fstat(fd)
    return (on_disk.st_dev, on_disk.st_ino) == (opened.st_dev, opened.st_ino)


def _try_revert(note: RevertNote, power_spec: PowerControlSpec) -> bool:
    try:
        apply_revert(create_power_control(power_spec, PlainReporter()), note.original)
    except DrkitError:
        return False

    note_file(note.name).remove()
    return True


if __name__ == "__main__":
    trust_machine_authorities()
    sys.exit(main())
