"""Apply objects concurrently, with retries."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

from drkit import process
from drkit.errors import KubeUnreachable
from drkit.restore.objects.put import NotPut

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from drkit.restore.objects.gather import Entry
    from drkit.restore.objects.put import Put

    Act = Callable[[Entry], Put | None]

THREADS: Final = 8
_FIRST_PAUSE: Final = 0.1
_LONGEST_PAUSE: Final = 5.0


class Pace:
    """An exponential backoff that expires ``timeout`` seconds after the last ``reset``."""

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self.begin()

    def begin(self) -> None:
        self._until = time.monotonic() + self._patience
        self._pause = _FIRST_PAUSE

    def is_over(self) -> bool:
        return time.monotonic() >= self._until

    def wait(self) -> None:
        process.pause(min(self._pause, max(self._until - time.monotonic(), _FIRST_PAUSE)))
        self._pause = min(2 * self._pause, _LONGEST_PAUSE)


class Round:
    """One concurrent attempt for each object in a batch.

    Args:
        apply_entry: may raise ``ApplyRejected`` or ``KubeUnreachable``.
        on_finished: called for each object that succeeded or failed permanently.
    """

    def __init__(self, act: Act, tell: Callable[[], None]) -> None:
        self._act, self._tell = act, tell
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self.done: dict[Entry, Put | None] = {}
        self.failed: dict[Entry, str] = {}
        self.refused: dict[Entry, str] = {}
        self.gone: KubeUnreachable | None = None
        """Set if the round stopped early because the API server was unreachable."""

    def run(self, entries: Sequence[Entry]) -> list[Entry]:
        """Attempt all entries and return those that need a retry."""
        pending = iter(entries)
        with ThreadPoolExecutor(THREADS, "objects") as pool:
            futures = [pool.submit(self._work, pending) for _ in range(min(THREADS, len(entries)))]
            try:
                for future in futures:
                    future.result()
            finally:
                self._stop.set()
        return [entry for entry in entries if entry not in self.done and entry not in self.failed]

    def _work(self, waiting: Iterator[Entry]) -> None:
        try:
            while not self._stop.is_set():
                with self._lock:
                    entry = next(waiting, None)
                if entry is None:
                    return
                self._one(entry)
        except BaseException:
            self._stop.set()
            raise

    def _one(self, entry: Entry) -> None:
        try:
            result = self._act(entry)
        except NotPut as error:
            with self._lock:
                (self.refused if error.again else self.failed)[entry] = error.why
                if not error.again:
                    self._tell()
        except KubeUnreachable as error:
            self.gone = error
            self._stop.set()
        else:
            with self._lock:
                self.done[entry] = result
                self._tell()


def settle(entries: Sequence[Entry], act: Act, patience: float, tell: Callable[[], None]) -> Round:
    """Run rounds until all entries are finished or progress stalls. Remaining entries count as failed.

    Raises:
        KubeUnreachable: the API server stayed unreachable.
    """
    total = Round(act, tell)
    backoff = Pace(patience)
    while entries:
        current = Round(act, tell)
        remaining = current.run(entries)
        total.done |= current.done
        total.failed |= current.failed
        if len(remaining) < len(entries):
            backoff.begin()
        elif backoff.is_over():
            if current.gone is not None:
                raise current.gone
            total.failed |= current.refused
            return total
        entries = remaining
        if entries:
            backoff.wait()
    return total
