"""Waiting for conditions."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime

from drkit.common.clock import format_timestamp

_SECONDS = 60.0
_MAX_CPU_SHARE = 0.05
_LONGEST_PAUSE_SECONDS = 0.1


def until(condition: Callable[[], object], seconds: float = _SECONDS, every: float = 0.01) -> float:
    """Wait until ``condition`` is true and return the elapsed seconds.

    Args:
        seconds: the timeout, after which the test fails.
        every: the polling interval in seconds. Raise it for expensive conditions.
    """
    started = time.monotonic()

    while True:
        cpu_before = time.thread_time()
        if condition():
            return time.monotonic() - started

        assert time.monotonic() < started + seconds, f"the condition was not met within {seconds:.0f} s"
        pause_after_polling(cpu_before, every)


def next_second() -> str:
    """Wait for the next whole second, and return it as a timestamp. S3's times and drkit's ids have no fractions."""
    second = int(time.time()) + 1
    until(lambda: time.time() >= second)
    return format_timestamp(datetime.fromtimestamp(second, UTC))


def pause_after_polling(cpu_before: float, seconds: float) -> None:
    """Pause for ``seconds``, or longer if polling would otherwise take the CPU from what it waits for.

    Args:
        cpu_before: the result of ``time.thread_time`` before this round of polling.
    """
    cpu_seconds = time.thread_time() - cpu_before
    time.sleep(max(seconds, min(cpu_seconds / _MAX_CPU_SHARE, _LONGEST_PAUSE_SECONDS)))
