"""Waiting for conditions."""

from __future__ import annotations

import time
from collections.abc import Callable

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


def pause_after_polling(cpu_before: float, seconds: float) -> None:
    """Pause for ``seconds``, or longer if polling would otherwise take the CPU from what it waits for.

    Args:
        cpu_before: the result of ``time.thread_time`` before this round of polling.
    """
    cpu_seconds = time.thread_time() - cpu_before
    time.sleep(max(seconds, min(cpu_seconds / _MAX_CPU_SHARE, _LONGEST_PAUSE_SECONDS)))
