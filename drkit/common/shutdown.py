"""End drkit within ten seconds of a signal, whatever its threads wait for.

A signal raises ``KeyboardInterrupt`` in the main thread, and the command cleans up. If that takes too long, an exit
timer thread stops all child processes and connections, and then ends the process. That is as safe as ``kill -9``: locks
are released, and the next run removes what is left. Only a ``reverting`` block postpones the end.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

from drkit.common.errors import DrkitError, Interrupted

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_WRAPPING_FUNCTIONS = frozenset({"__set_name__", "create_schema_validator"})
"""Python 3.11 turns an exception in the first into a RuntimeError, and pydantic one in the other into a SchemaError."""

# The three stages after a signal: the command cleans up, its children are stopped, and the last message is printed.
_CLEANUP_SECONDS = 6.0
_STOP_SECONDS = 2.5
_REPORT_SECONDS = 0.5

_MAX_REVERT_SECONDS = 100.0
_POLL_SECONDS = 0.05

_reverts: set[object] = set()
"""One token for each open ``reverting`` block."""
_reporters: list[Callable[[Interrupted], None]] = []
"""One function for each open ``interruptible`` block, the innermost last."""
_overdue = threading.Event()
"""Set when the time for the command's own cleanup has passed."""


def start_exit_timer() -> None:
    """Enforce the deadline in this process. Call this once, in the main thread."""
    # A handler runs only when the main thread returns to the interpreter, but this pipe is written at once.
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)

    threading.Thread(target=_watch, args=(read_fd,), name="shutdown", daemon=True).start()


@contextmanager
def interruptible(report: Callable[[Interrupted], None]) -> Iterator[None]:
    """Turn signals into ``KeyboardInterrupt``. The exit timer calls ``report`` if it ends the process in the block."""
    _set_handler(_interrupt)
    _reporters.append(report)

    try:
        yield
    except DrkitError as error:
        # The exit timer has stopped the cleanup's programs and connections, so their errors follow from the signal.
        if _overdue.is_set() and not isinstance(error, Interrupted):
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


def _set_handler(handler: Callable[[int, FrameType | None], None]) -> None:
    for number in _SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # an ignored signal, as under nohup, stays ignored
            signal.signal(number, handler)


def _interrupt(number: int, frame: FrameType | None) -> None:
    """Handle the first signal, in the main thread."""
    # An exception of another type would look like a bug, so the signal is sent again a moment later.
    if _would_wrap_exception(frame):
        threading.Thread(target=_wake_main_thread, args=(number,), daemon=True).start()
        return

    # A second signal must not interrupt the cleanup. The handler is not SIG_IGN, which child processes would inherit.
    _set_handler(lambda *_: None)

    # Python discards an exception that is raised in a finalizer, so the signal is also recorded.
    # Until the process module is imported, nothing runs that could swallow the exception.
    if "drkit.common.process" in sys.modules:
        sys.modules["drkit.common.process"].note_interrupt()

    raise KeyboardInterrupt


def _would_wrap_exception(frame: FrameType | None) -> bool:
    while frame is not None:
        if frame.f_code.co_name in _WRAPPING_FUNCTIONS:
            return True
        frame = frame.f_back

    return False


def _watch(wakeup_fd: int) -> None:
    """Wait for a signal, and then end the process in stages. A command that exits in time takes this thread with it."""
    number = _wait_for_signal(wakeup_fd)
    revert_deadline = time.monotonic() + _MAX_REVERT_SECONDS

    try:
        _wake_main_thread(number)
        _wait(_CLEANUP_SECONDS, revert_deadline)

        _overdue.set()
        threading.Thread(target=_stop_all, daemon=True).start()
        _wait(_STOP_SECONDS, revert_deadline)

        _report_unfinished_cleanup()
    finally:
        os._exit(Interrupted.exit_code)


def _wait_for_signal(wakeup_fd: int) -> int:
    """Return the number of the first signal that ends drkit. Python writes each number to the pipe as one byte."""
    while True:
        number = ord(os.read(wakeup_fd, 1))
        if number in _SIGNALS:
            return number


def _wake_main_thread(number: int) -> None:
    """Send the signal again, to the main thread, unless that has handled it.

    If another thread has received the signal, the main thread stays in its system call and runs no handler.
    """
    time.sleep(_POLL_SECONDS)

    is_unhandled = signal.getsignal(number) is _interrupt  # the handler replaces itself
    main_thread_id = threading.main_thread().ident
    if is_unhandled and main_thread_id:
        signal.pthread_kill(main_thread_id, number)


def _wait(seconds: float, revert_deadline: float) -> None:
    """Wait until no ``reverting`` block has been open for ``seconds``. After ``revert_deadline``, they are ignored."""
    deadline = time.monotonic() + seconds
    while (now := time.monotonic()) < deadline:
        if _reverts and now < revert_deadline:
            deadline = now + seconds
        time.sleep(_POLL_SECONDS)


def _stop_all() -> None:
    from drkit.common import process  # noqa: PLC0415 - slow import

    process.stop_all()


def _report_unfinished_cleanup() -> None:
    reporters = _reporters.copy()  # the main thread may leave its block at any moment
    if not reporters:
        return

    error = Interrupted(
        "interrupted; the cleanup did not finish in time",
        "continue a restore with --resume; revert a drill with drkit drill revert",
    )

    # Printing can block too, so it gets a thread.
    printing = threading.Thread(target=reporters[-1], args=(error,), daemon=True)
    printing.start()
    printing.join(_REPORT_SECONDS)
