"""Waiting for conditions."""

from __future__ import annotations

import time
from collections.abc import Callable

_SECONDS = 60.0


def until(condition: Callable[[], object], seconds: float = _SECONDS, every: float = 0.01) -> float:
    """Wait until ``condition`` is true and return the elapsed seconds.

    Args:
        seconds: the timeout, after which the test fails.
        every: the polling interval in seconds. Raise it for expensive conditions.
    """
    started = time.monotonic()
    while not condition():
        assert time.monotonic() < started + seconds, f"the condition was not met within {seconds:.0f} s"
        time.sleep(every)
    return time.monotonic() - started
