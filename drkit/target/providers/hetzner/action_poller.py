"""Polling for all running actions together, so that the number of requests does not grow with that of the machines.

An *action* is a task that Hetzner's API runs in the background, such as the creation of a Hetzner server. The poller
has no thread of its own. All waiting threads sleep until the next poll is due. The first one that wakes up moves the
due time forward and sends the request for all. The others see that the due time has moved, and send nothing.
"""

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
        self._watchers: Counter[int] = Counter()
        """The number of waiting threads, by action id."""
        self._latest: dict[int, BoundAction] = {}
        self._next_poll = 0.0
        """In seconds of the monotonic clock."""

    @contextmanager
    def watching(self, ids: Iterable[int]) -> Iterator[None]:
        """Include these actions in the polls of all threads, until the block ends."""
        added = Counter(list(ids))
        with self._lock:
            self._watchers += added

        try:
            yield
        finally:
            with self._lock:
                self._watchers -= added  # a Counter drops the ids that reach zero
                self._latest = {
                    action_id: action for action_id, action in self._latest.items() if action_id in self._watchers
                }

    def poll(self) -> None:
        """Wait until the next poll is due, and send it unless another thread has done so."""
        due = self._next_poll
        process.pause(max(0.0, due - time.monotonic()))

        with self._lock:
            sent_by_another_thread = self._next_poll != due
            if sent_by_another_thread:
                return

            self._next_poll = time.monotonic() + self._pause
            ids = [action_id for action_id in self._watchers if self._may_be_running(action_id)]

        # The lock is not held, so that a request that hangs or is retried holds up only its own thread.
        fetched = list(self._fetch(ids))

        with self._lock:
            self._latest |= {action.id: action for action in fetched}

    def latest(self, action: BoundAction) -> BoundAction:
        """Return the newest known state of a watched action."""
        return self._latest.get(action.id, action)

    def _may_be_running(self, action_id: int) -> bool:
        return action_id not in self._latest or self._latest[action_id].status == "running"
