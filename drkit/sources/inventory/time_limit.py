"""A limit on the time that the inventory waits for programs in pods.

No source is backed up before the inventory is complete, and the owner of a pod decides how long its programs take.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable
from typing import TypeVar

from drkit.common.errors import SourceFailed, Stalled
from drkit.common.isolated_work import run_isolated
from drkit.common.watchdog import Watchdog

T = TypeVar("T")

_CALLS_PER_NAMESPACE = 3
"""How many calls of one namespace may take their full time."""


class TimeLimit:
    """Gives each call ``seconds``, and all calls of one namespace a few times as much."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._lock = threading.Lock()
        self._spent: dict[str, float] = defaultdict(float)

    def run(self, namespace: str, work: Callable[[], T]) -> T:
        """Return the result of ``work``, or raise ``SourceFailed`` if it fails or has no time left."""
        with self._lock:
            if self._spent[namespace] >= self._seconds * _CALLS_PER_NAMESPACE:
                raise SourceFailed("other pods of its namespace have used up the time for the inventory")

        started = time.monotonic()
        try:
            return run_isolated(_Deadline(self._seconds), work)
        except Stalled as error:
            raise SourceFailed(f"no answer within {self._seconds:.0f} s") from error
        finally:
            with self._lock:
                self._spent[namespace] += time.monotonic() - started


class _Deadline(Watchdog):
    """A watchdog whose time is not extended by progress."""

    def note_progress(self, size: int = 0) -> None:
        """Ignore the progress."""
