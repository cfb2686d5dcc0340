"""The one way to wait for a condition. Every wait has a deadline, and ends when drkit shuts down."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sized
from typing import TypeVar

from drkit.common import process, watchdog
from drkit.common.errors import DrkitError

T = TypeVar("T")
C = TypeVar("C", bound=Sized)
_FIRST_INTERVAL = 0.1
_MAX_INTERVAL = 5.0

_logger = logging.getLogger(__name__)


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
        error: the class of the timeout, whose message names the subject, the time and the last reason.
    """
    reasons: set[str] = set()

    def try_once() -> T | NotReady:
        try:
            return attempt()
        except NotReady as reason:
            if str(reason) not in reasons:
                reasons.add(str(reason))
                _logger.info("waiting for %s", _describe(subject, reason))
            return reason

    result = poll(try_once, until=lambda value: not isinstance(value, NotReady), seconds=seconds, interval=interval)
    if isinstance(result, NotReady):
        raise error(f"timed out after {seconds:.0f} s waiting for {_describe(subject, result)}", hint) from result
    return result


def poll(read: Callable[[], T], *, until: Callable[[T], object] = bool, seconds: float, interval: float = 1.0) -> T:
    """Return the first result of ``read`` that satisfies ``until``, or the last one after ``seconds``.

    This is ``wait_for`` for a caller that continues after a timeout. ``read`` is called at least once.
    """
    deadline = time.monotonic() + seconds
    while not until(value := read()) and (remaining := deadline - time.monotonic()) > 0:
        with watchdog.own_deadline():
            process.pause(min(interval, remaining))
    return value


def _describe(subject: str, reason: NotReady) -> str:
    return f"{subject}: {reason}" if str(reason) else subject


def poll_with_backoff(read_pending: Callable[[], C], *, seconds: float, items: int | None = None) -> C:
    """Repeat an expensive call at growing intervals until nothing is pending, and return its last result.

    Args:
        items: how many are pending at first. If given, ``seconds`` start again whenever that number changes.
    """
    deadline = time.monotonic() + seconds
    interval = _FIRST_INTERVAL
    while pending := read_pending():
        if items is not None and items != len(pending):
            deadline = time.monotonic() + seconds
            interval = _FIRST_INTERVAL
            items = len(pending)
        elif time.monotonic() >= deadline:
            break
        process.pause(min(interval, max(deadline - time.monotonic(), _FIRST_INTERVAL)))
        interval = min(2 * interval, _MAX_INTERVAL)
    return pending
