"""Writes the record in a thread of its own: a disk that takes its time delays no question."""

from __future__ import annotations

import threading
import time
from queue import SimpleQueue
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.drill.record import Entry, Recorder


_GATHER_SECONDS = 0.02
"""Entries are batched, because waking the thread for each one would cost as much as the request."""


class Writer:
    """A thread that writes entries in order, so that a slow disk delays no request.

    Args:
        on_error: called from the thread if a write fails.
    """

    def __init__(self, recorder: Recorder, on_trouble: Callable[[OSError], None]) -> None:
        self._recorder, self._on_trouble = recorder, on_trouble
        self._queue: SimpleQueue[tuple[Entry, bool] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="writer")
        self._thread.start()

    def put(self, entry: Entry, *, durably: bool = False) -> None:
        """Queue an entry. With ``durably``, its batch is synced to disk."""
        self._queue.put((entry, durably))

    def close(self) -> None:
        """Wait until all entries are written."""
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        try:
            while batch := self._batch():
                last = len(batch) - 1
                # One fsync covers the whole batch.
                durably = any(item[1] for item in batch)
                for index, (entry, _) in enumerate(batch):
                    self._recorder.write(entry, durably=durably and index == last)
        except OSError as error:
            self._on_trouble(error)

    def _batch(self) -> list[tuple[Entry, bool]]:
        """Wait for queued entries and return them. Return an empty list after ``close``."""
        batch: list[tuple[Entry, bool]] = []
        while True:
            if (item := self._queue.get()) is None:
                self._queue.put(None)
                return batch
            if not batch:
                time.sleep(_GATHER_SECONDS)
            batch.append(item)
            if self._queue.empty():
                return batch
