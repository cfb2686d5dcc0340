"""The one way to wait for a condition. Every wait has a deadline, and ends when drkit shuts down.

During a shutdown, ``process.pause`` raises ``KeyboardInterrupt``, which the functions here pass on.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sized
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial
from operator import not_
from typing import TypeVar

from drkit.common import process, stall_timer
from drkit.common.errors import DrkitError
from drkit.common.text_format import join_truncated

T = TypeVar("T")
K = TypeVar("K")
C = TypeVar("C", bound=Sized)

# The pauses of poll_with_backoff, in seconds.
_FIRST_INTERVAL = 0.1
_MAX_INTERVAL = 5.0

_MAX_THREADS = 32
_MAX_SHOWN = 3

_log = logging.getLogger(__name__)


_reasons: dict[object, str] = {}
"""Why each wait of this process has not ended yet, oldest first."""


def present_reason() -> str:
    """Return why the oldest wait that knows its reason continues, or an empty string."""
    return next(filter(None, _reasons.copy().values()), "")


@contextmanager
def _showing_reason() -> Iterator[Callable[[str], None]]:
    wait_id = object()
    try:
        yield partial(_reasons.__setitem__, wait_id)
    finally:
        _reasons.pop(wait_id, None)


def _describe_pending(pending: object) -> str:
    """Return the text of what is pending, if that is a text or consists of names. Other values may hold secrets."""
    if isinstance(pending, str):
        return pending
    if not isinstance(pending, Collection) or not all(map(_is_name, pending)):
        return ""

    reasons = pending if isinstance(pending, Mapping) else {}
    lines = [f"{item}: {reasons[item]}" if isinstance(reasons.get(item), str) else str(item) for item in pending]
    return join_truncated(lines, _MAX_SHOWN)


def _is_name(item: object) -> bool:
    """Accept a text, and a pair of texts such as a ``Ref``."""
    parts = item if isinstance(item, tuple) else (item,)
    return all(isinstance(part, str) for part in parts)


class NotReady(Exception):
    """The awaited condition does not hold yet. The argument is the reason."""


def wait_for(
    subject: str,
    attempt: Callable[[], T],
    *,
    seconds: float,
    interval: float = 1.0,
    error: Callable[[str, str], Exception] = DrkitError,
    hint: str = "",
) -> T:
    """Repeat ``attempt`` while it raises ``NotReady``, and return its result.

    Args:
        subject: completes "waiting for", such as "a ready pod of shop/web".
        interval: the seconds between two attempts.
        error: the class of the error that is raised after ``seconds``. It gets ``hint``, and a message that names the
            subject, the time and the last reason.
    """
    logged_reasons: set[str] = set()

    def try_once() -> T | NotReady:
        try:
            return attempt()
        except NotReady as reason:
            if str(reason) not in logged_reasons:
                logged_reasons.add(str(reason))
                _log.info("waiting for %s", _describe(subject, reason))
            show(_describe(subject, reason))
            return reason

    with _showing_reason() as show:
        result = poll(try_once, until=lambda value: not isinstance(value, NotReady), seconds=seconds, interval=interval)
    if isinstance(result, NotReady):
        raise error(f"timed out after {seconds:.0f} s waiting for {_describe(subject, result)}", hint) from result
    return result


def _describe(subject: str, reason: NotReady) -> str:
    return f"{subject}: {reason}" if str(reason) else subject


def poll(read: Callable[[], T], *, until: Callable[[T], object] = bool, seconds: float, interval: float = 1.0) -> T:
    """Return the first result of ``read`` that satisfies ``until``, or the last one after ``seconds``.

    This is ``wait_for`` for a caller that continues after a timeout. ``read`` is called at least once.
    With ``until=not_``, it returns what is pending, and that is shown as the reason of the wait.
    """
    deadline = time.monotonic() + seconds

    with _showing_reason() as show:
        while True:
            value = read()
            remaining = deadline - time.monotonic()
            if until(value) or remaining <= 0:
                return value

            if until is not_:
                show(_describe_pending(value))

            with stall_timer.own_deadline():  # the pause must not count as work that has stalled
                process.pause(min(interval, remaining))


def run_within(seconds: float, tasks: Mapping[K, Callable[[], T]]) -> dict[K, T]:
    """Run tasks in parallel and in order. Return the results of those that end in time, or raise a task's error.

    This is for work that cannot be interrupted, such as a lookup in DNS or a response that arrives byte by byte. Its
    threads are left behind. Unlike those of an executor, they do not keep the process from ending.
    """
    outcomes = {key: Future[T]() for key in tasks}
    waiting = deque(tasks)

    def work() -> None:
        while True:
            try:
                key = waiting.popleft()
            except IndexError:
                return

            try:
                outcomes[key].set_result(tasks[key]())
            except Exception as error:  # noqa: BLE001 - the caller gets it
                outcomes[key].set_exception(error)

    for _ in range(min(_MAX_THREADS, len(tasks))):
        threading.Thread(target=work, name="bounded", daemon=True).start()

    poll(lambda: wait(outcomes.values(), _FIRST_INTERVAL).not_done, until=not_, seconds=seconds, interval=0.0)
    waiting.clear()
    return {key: outcome.result() for key, outcome in outcomes.items() if outcome.done()}


def poll_with_backoff(read_pending: Callable[[], C], *, seconds: float, items: int | None = None) -> C:
    """Repeat an expensive call at growing intervals until nothing is pending, or until ``seconds`` have passed.

    Args:
        items: how many are pending at first. If given, ``seconds`` start again whenever that number changes.

    Returns:
        The last result of ``read_pending``, which is empty unless the time has run out.
    """
    deadline = time.monotonic() + seconds
    interval = _FIRST_INTERVAL

    with _showing_reason() as show:
        while pending := read_pending():
            has_changed = items is not None and items != len(pending)
            if has_changed:
                deadline = time.monotonic() + seconds
                interval = _FIRST_INTERVAL
                items = len(pending)
            elif time.monotonic() >= deadline:
                break

            show(_describe_pending(pending))
            remaining = max(deadline - time.monotonic(), _FIRST_INTERVAL)
            process.pause(min(interval, remaining))
            interval = min(2 * interval, _MAX_INTERVAL)

    return pending
