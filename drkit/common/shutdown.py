"""End drkit within ten seconds of a signal, whatever its threads wait for.

A signal raises ``KeyboardInterrupt`` in the main thread, and the command cleans up. If that takes too long, a watchdog
thread stops all child processes and connections, and then ends the process. That is as safe as ``kill -9``: locks are
released, and the next run removes what is left. Only a ``reverting`` block postpones the end.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from drkit.common.errors import DrkitError, Interrupted

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_CLEANUP_SECONDS = 6.0
_STOP_SECONDS = 2.5
_REPORT_SECONDS = 0.5
_MAX_REVERT_SECONDS = 100.0
_POLL_SECONDS = 0.05

_reverts: set[object] = set()
_reporters: list[Callable[[Interrupted], None]] = []
_overdue = threading.Event()


def start_watchdog() -> None:
    """Enforce the deadline in this process. Call this once, in the main thread."""
    # A handler runs only when the main thread returns to the interpreter, but this pipe is written at once.
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    threading.Thread(target=_watch, args=(read_fd,), name="shutdown", daemon=True).start()


@contextmanager
def interruptible(report: Callable[[Interrupted], None]) -> Iterator[None]:
    """Turn signals into ``KeyboardInterrupt``. The watchdog calls ``report`` if it ends the process in the block."""
    _set_handler(_interrupt)
    _reporters.append(report)
    try:
        yield
    except DrkitError as error:
        if _overdue.is_set() and not isinstance(error, Interrupted):  # the watchdog has caused the error
            raise Interrupted(f"interrupted; the cleanup was stopped: {error.message}", error.hint) from error
        raise
    finally:
        _reporters.remove(report)


@contextmanager
def reverting() -> Iterator[None]:
    """Postpone the deadline by up to 100 seconds, for a block that has to revert a change to a live system."""
    token = object()
    try:
        _reverts.add(token)
        yield
    finally:
        _reverts.discard(token)


def _set_handler(handler: Callable[[int, object], None]) -> None:
    for number in _SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # as nohup leaves it
            signal.signal(number, handler)


def _interrupt(*_: object) -> None:
    # A second signal must not interrupt the cleanup. Child processes would inherit SIG_IGN.
    _set_handler(lambda *_: None)
    if "drkit.common.process" in sys.modules:  # otherwise nothing could swallow the exception yet
        sys.modules["drkit.common.process"].note_interrupt()
    raise KeyboardInterrupt


def _watch(signals: int) -> None:
    while (number := os.read(signals, 1)[0]) not in _SIGNALS:
        pass
    limit = time.monotonic() + _MAX_REVERT_SECONDS
    try:
        _wake_main_thread(number)
        _wait(_CLEANUP_SECONDS, limit)
        _overdue.set()
        threading.Thread(target=_stop_all, daemon=True).start()
        _wait(_STOP_SECONDS, limit)
        error = Interrupted(
            "interrupted; the cleanup did not finish in time",
            "continue a restore with --resume; revert a drill with drkit drill revert, "
            "and a final backup with --reopen",
        )
        for report in _reporters[-1:]:  # in a thread, because printing can block too
            printing = threading.Thread(target=report, args=(error,), daemon=True)
            printing.start()
            printing.join(_REPORT_SECONDS)
    finally:
        os._exit(Interrupted.exit_code)


def _wake_main_thread(number: int) -> None:
    """Repeat a signal that was not handled. If another thread received it, the main thread's system call continues."""
    time.sleep(_POLL_SECONDS)
    if signal.getsignal(number) is _interrupt and (main := threading.main_thread().ident):
        signal.pthread_kill(main, number)


def _wait(seconds: float, revert_limit: float) -> None:
    """Return after ``seconds`` without a revert."""
    deadline = time.monotonic() + seconds
    while (now := time.monotonic()) < deadline:
        if _reverts and now < revert_limit:
            deadline = now + seconds
        time.sleep(_POLL_SECONDS)


def _stop_all() -> None:
    from drkit.common import process  # noqa: PLC0415 - slow import

    process.stop_all()
