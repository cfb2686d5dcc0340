"""Polling for all running actions together, so that the number of requests does not grow with that of the servers."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit.common import process

if TYPE_CHECKING:
    from hcloud.actions import BoundAction


class ActionPoller:
    """Shares each poll among the threads that wait for an action.

    Args:
        fetch: returns the actions with these ids.
        pause: seconds between polls.
    """

    def __init__(self, fetch: Callable[[Sequence[int]], Iterable[BoundAction]], pause: float) -> None:
        self._fetch = fetch
        self._pause = pause
        self._lock = threading.Lock()
        self._watched: Counter[int] = Counter()
        self._latest: dict[int, BoundAction] = {}
        self._next_poll = 0.0

    @contextmanager
    def watching(self, ids: Iterable[int]) -> Iterator[None]:
        """Include these actions in the polls of all threads."""
        own = Counter(list(ids))
        with self._lock:
            self._watched += own
        try:
            yield
        finally:
            with self._lock:
                self._watched -= own
                self._latest = {key: action for key, action in self._latest.items() if key in self._watched}

    def poll(self) -> None:
        """Wait until the next poll is due, and send it unless another thread has done so."""
        due = self._next_poll
        process.pause(max(0.0, due - time.monotonic()))
        with self._lock:
            if self._next_poll != due:
                return
            self._next_poll = time.monotonic() + self._pause
            ids = [key for key in self._watched if key not in self._latest or self._latest[key].status == "running"]
        # Without the lock, so that a request that hangs or is retried holds up only its own thread.
        fetched = list(self._fetch(ids))
        with self._lock:
            self._latest |= {action.id: action for action in fetched}

    def latest(self, action: BoundAction) -> BoundAction:
        """Return the newest known state of a watched action."""
        return self._latest.get(action.id, action)
