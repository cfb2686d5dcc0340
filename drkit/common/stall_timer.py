"""A deadline for making progress, so that a source that hangs costs only itself.

A source is one thing that is backed up or restored, such as a database. Its work may take any time while it advances.

The work runs in a thread, while its caller watches. The code for processes, SQL, pods, nodes and archives finds the
stall timer of its thread, reports progress to it, and registers how to cancel what it waits for.

Python cannot kill a thread, so work without progress is ended in two stages:

1. It is *canceled*: its handlers end what it waits for. It may still clean up after the error that this causes.
2. If it does not end in time, it is *abandoned*: the caller continues without it, and the thread can start no further
   program, statement or request.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from typing import TypeVar

from drkit.common.errors import Stalled

T = TypeVar("T")

_PROGRESS_BYTES = 16 * 1024
"""Less data is no progress: a program that hangs may still print a line now and then."""
_POLL_SECONDS = 0.2
_CLEANUP_SECONDS = 30.0
"""The longest time between the cancellation and the abandonment of work."""
_STALL_HINT = "look for a lock or a program that hangs; if it only needs more time, raise stall_timeout in drkit.yaml"

_log = logging.getLogger(__name__)
_current: ContextVar[StallTimer | None] = ContextVar("stall timer", default=None)


class WorkCanceled(BaseException):
    """Ends canceled work. Like ``KeyboardInterrupt``, it is not caught by the code that retries after errors."""


class StallTimer:
    """Cancels work that makes no progress for ``seconds``. It cannot be used again after that."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.handlers: dict[object, Callable[[], object]] = {}
        """The functions that end what the work has started."""
        self.gauges: set[Callable[[], bool]] = set()
        """Functions that tell whether the work has advanced since their last call."""

        self.is_canceled = False
        self.is_abandoned = False
        self._progress_at = time.monotonic()
        self._bytes_since_progress = 0

    def run(self, work: Callable[[], T]) -> T:
        """Run ``work`` in a new thread, and return its result or raise its error.

        Raises:
            Stalled: the work has made no progress, or was canceled. Its thread may still be running.
        """
        result: Future[T] = Future()
        ended = threading.Event()

        def run_work() -> None:
            self.adopt_thread()
            try:
                result.set_result(work())
            except BaseException as error:  # noqa: BLE001 - raised again in the caller's thread
                result.set_exception(error)
            ended.set()

        self.note_progress()
        threading.Thread(target=run_work, name="watched work", daemon=True).start()

        try:
            self._watch_until(ended)
        except BaseException:
            self._cancel_or_abandon(ended)
            raise

        return result.result()

    def _watch_until(self, ended: threading.Event) -> None:
        with ExitStack() as stack:
            # If another stall timer watches the caller, that one suspends its deadline and passes its cancellation on.
            if _current.get() is not self:
                stack.enter_context(own_deadline())
                stack.enter_context(on_cancel(self.cancel))

            while not ended.wait(_POLL_SECONDS):
                self.require_progress()

    def _cancel_or_abandon(self, ended: threading.Event) -> None:
        self.cancel()

        cleanup_seconds = min(self.seconds, _CLEANUP_SECONDS)
        if ended.wait(cleanup_seconds):
            return

        self.is_abandoned = True
        self.cancel()  # again, for what the cleanup has started
        _log.info("abandoning canceled work: it has not ended within %.0f s", cleanup_seconds)

    def adopt_thread(self) -> None:
        """Count what the calling thread does from now on as part of the work."""
        _current.set(self)

    def run_here(self, work: Callable[[], T]) -> T:
        """Run work in the calling thread, which must call ``require_progress`` while it waits."""
        token = _current.set(self)
        try:
            return work()
        except Stalled:
            self.cancel()
            raise
        finally:
            _current.reset(token)

    def note_progress(self, size: int = _PROGRESS_BYTES) -> None:
        """Start the deadline again: at once, or with a ``size`` in bytes when the sizes add up to 16 KiB."""
        self._bytes_since_progress += size
        if self._bytes_since_progress >= _PROGRESS_BYTES:
            self._progress_at = time.monotonic()
            self._bytes_since_progress = 0

    def require_progress(self) -> None:
        """Raise ``Stalled`` if the deadline has passed, or the work was canceled."""
        if self._is_overdue() and any(has_advanced() for has_advanced in self.gauges.copy()):
            self.note_progress()

        if self.is_canceled or self._is_overdue():
            raise Stalled(f"no progress for {self.seconds:.0f} s", _STALL_HINT)

    def _is_overdue(self) -> bool:
        return time.monotonic() - self._progress_at > self.seconds

    def cancel(self) -> None:
        """End the programs, statements and connections of the work. Each handler gets a thread, because it may hang."""
        self.is_canceled = True
        for handler in self.handlers.copy().values():
            threading.Thread(target=_call_handler, args=(handler,), name="cancel", daemon=True).start()


def _call_handler(handler: Callable[[], object]) -> None:
    with suppress(Exception):  # what the handler cancels may have ended in the meantime
        handler()


def current_timer() -> StallTimer:
    """Return the stall timer of this thread's work. Unwatched work gets a new one, which has no effect."""
    return _current.get() or StallTimer(float("inf"))


def is_watched() -> bool:
    """Return whether this thread's work has a stall timer."""
    return _current.get() is not None


def note_progress(size: int = _PROGRESS_BYTES) -> None:
    """Report that this thread's work has completed an operation, or has transferred ``size`` more bytes."""
    if stall_timer := _current.get():
        stall_timer.note_progress(size)


def raise_if_canceled() -> None:
    """Raise ``WorkCanceled`` to keep canceled work from starting anything.

    Work that is handling an exception may continue its cleanup, until it is abandoned.
    """
    stall_timer = _current.get()
    if stall_timer is None or not stall_timer.is_canceled:
        return

    is_cleaning_up = sys.exception() is not None
    if stall_timer.is_abandoned or not is_cleaning_up:
        raise WorkCanceled


@contextmanager
def on_cancel(handler: Callable[[], object]) -> Iterator[None]:
    """Call ``handler`` if this thread's work is canceled during the block."""
    handlers = current_timer().handlers
    token = object()
    handlers[token] = handler
    try:
        yield
    finally:
        del handlers[token]


@contextmanager
def measured_by(gauge: Callable[[], object]) -> Iterator[None]:
    """Count a change of the gauge's value as progress during the block. The end of the block is progress too.

    The gauge is read at the start, and then only when the deadline has passed.
    """
    stall_timer = current_timer()
    reading = gauge()

    def has_advanced() -> bool:
        nonlocal reading
        previous_reading = reading
        reading = gauge()
        return reading != previous_reading

    stall_timer.gauges.add(has_advanced)
    try:
        yield
    finally:
        stall_timer.note_progress()
        stall_timer.gauges.remove(has_advanced)


@contextmanager
def own_deadline() -> Iterator[None]:
    """Suspend the stall timer's deadline during a wait that has its own timeout, or is not the fault of the source."""
    with measured_by(time.monotonic):  # a gauge that always advances
        yield
