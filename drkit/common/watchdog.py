"""A deadline for making progress, so that a source that hangs costs only itself.

The work runs in a thread, while its caller watches. The code for processes, SQL, pods, nodes and archives finds the
watchdog of its thread, reports progress to it, and registers how to cancel what it waits for. Work that does not end
after its cancellation is left behind, and can start no further program, statement or request.
"""

from __future__ import annotations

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
_current: ContextVar[Watchdog | None] = ContextVar("watchdog", default=None)


class WorkCanceled(BaseException):
    """Ends canceled work. Like ``KeyboardInterrupt``, it passes the handlers that would try again."""


class Watchdog:
    """Cancels work that makes no progress for ``seconds``. It cannot be used again after that."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.handlers: dict[object, Callable[[], object]] = {}
        """The functions that end what the work has started."""
        self.gauges: set[Callable[[], bool]] = set()
        """Functions that tell whether the work has advanced since their last call."""
        self.is_canceled = self.is_abandoned = False
        self._progress_at = time.monotonic()
        self._bytes = 0

    def run(self, work: Callable[[], T]) -> T:
        """Return the result of ``work``. Raise its error, or ``Stalled``."""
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
            with ExitStack() as outer:
                if _current.get() is not self:
                    outer.enter_context(own_deadline())
                    outer.enter_context(on_cancel(self.cancel))
                while not ended.wait(_POLL_SECONDS):
                    self.require_progress()
        except BaseException:
            self.cancel()
            if not ended.wait(min(self.seconds, _CLEANUP_SECONDS)):
                self.is_abandoned = True
                self.cancel()
            raise
        return result.result()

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
        self._bytes += size
        if self._bytes >= _PROGRESS_BYTES:
            self._progress_at = time.monotonic()
            self._bytes = 0

    def require_progress(self) -> None:
        """Raise ``Stalled`` if the deadline has passed, or the work was canceled."""
        if self._is_overdue() and any(has_advanced() for has_advanced in self.gauges.copy()):
            self.note_progress()
        if self.is_canceled or self._is_overdue():
            hint = (
                "look for a lock or a program that hangs; if it only needs more time, raise stall_timeout in drkit.yaml"
            )
            raise Stalled(f"no progress for {self.seconds:.0f} s", hint)

    def _is_overdue(self) -> bool:
        return time.monotonic() - self._progress_at > self.seconds

    def cancel(self) -> None:
        """End the programs, statements and connections of the work. Each handler gets a thread, because it may hang."""
        self.is_canceled = True
        for handler in self.handlers.copy().values():
            threading.Thread(target=_call_handler, args=(handler,), name="cancel", daemon=True).start()


def _call_handler(handler: Callable[[], object]) -> None:
    with suppress(Exception):  # its subject has ended in the meantime
        handler()


def current_watchdog() -> Watchdog:
    """Return the watchdog of this thread's work, or one that nothing watches."""
    return _current.get() or Watchdog(float("inf"))


def is_watched() -> bool:
    """Return whether this thread's work has a watchdog."""
    return _current.get() is not None


def note_progress(size: int = _PROGRESS_BYTES) -> None:
    """Report that this thread's work has completed an operation, or has transferred ``size`` more bytes."""
    if watchdog := _current.get():
        watchdog.note_progress(size)


def raise_if_canceled() -> None:
    """Keep canceled work from starting anything, except to clean up after an error while its caller still waits."""
    watchdog = _current.get()
    if watchdog and watchdog.is_canceled and (watchdog.is_abandoned or sys.exception() is None):
        raise WorkCanceled


@contextmanager
def on_cancel(handler: Callable[[], object]) -> Iterator[None]:
    """Call ``handler`` if this thread's work is canceled during the block."""
    handlers = current_watchdog().handlers
    token = object()
    handlers[token] = handler
    try:
        yield
    finally:
        del handlers[token]


@contextmanager
def measured_by(gauge: Callable[[], object]) -> Iterator[None]:
    """Count a change of the gauge as progress during the block. It is read only when the deadline has passed."""
    watchdog = current_watchdog()
    last = gauge()

    def has_advanced() -> bool:
        nonlocal last
        before = last
        last = gauge()
        return last != before

    watchdog.gauges.add(has_advanced)
    try:
        yield
    finally:
        watchdog.note_progress()
        watchdog.gauges.remove(has_advanced)


@contextmanager
def own_deadline() -> Iterator[None]:
    """Suspend the deadline for a wait that has its own, or that is not the fault of the source."""
    with measured_by(time.monotonic):
        yield
