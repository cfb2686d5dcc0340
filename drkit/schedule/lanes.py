"""Who may work in which vault: one at a time in each, in the order in which they came."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_LOOK_SECONDS = 0.2


class Lanes:
    """A FIFO queue for exclusive use of vaults. A job gets all its vaults at once, to avoid deadlocks."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._line: list[tuple[str, frozenset[str]]] = []

    @contextmanager
    def hold(
        self, who: str, vaults: frozenset[str], ending: threading.Event, waiting: Callable[[str], None]
    ) -> Iterator[bool]:
        """Hold the vaults for the duration of the context. Yield False if ``stopping`` is set first.

        Args:
            on_wait: called once with the name of the blocking job, if there is one.
        """
        entry = (who, vaults)
        with self._changed:
            self._line.append(entry)
        try:
            yield self._wait(entry, ending, waiting)
        finally:
            with self._changed:
                self._line.remove(entry)
                self._changed.notify_all()

    def _wait(self, mine: tuple[str, frozenset[str]], ending: threading.Event, waiting: Callable[[str], None]) -> bool:
        reported = False
        with self._changed:
            while (blocker := self._before(mine)) is not None and not ending.is_set():
                if not reported:
                    waiting(blocker)
                    reported = True
                self._changed.wait(_LOOK_SECONDS)
        return not ending.is_set()

    def _before(self, mine: tuple[str, frozenset[str]]) -> str | None:
        """Return an earlier job that uses one of the same vaults."""
        earlier = self._line[: self._line.index(mine)]
        return next((job for job, vaults in earlier if vaults & mine[1]), None)
