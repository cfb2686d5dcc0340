"""The way of changes into the record, which no trouble leaves."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from drkit.drill.record import WATCH_TROUBLE
from drkit.drill.watch.changes import Change

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.drill.record import Recorder

_SHOWN = 400


class Teller:
    """A thread-safe writer of changes to the record. It never raises, so it cannot abort a drill."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._lock = threading.Lock()
        self._trouble: dict[str, str] = {}

    def tell(self, found: Iterable[Change], within: float | None = None) -> None:
        """Record changes as observed now. See ``ClusterChange.to_event`` for ``within``."""
        at = self._recorder.at()
        for change in found:
            with suppress(OSError):  # the judge detects a full disk by the prober's missing entries
                self._recorder.write(change.seen(at, within))

    def trouble(self, who: str, said: str) -> None:
        """Record a watch error, unless it repeats the previous error for ``subject``."""
        line = (said.splitlines() or [""])[0][:_SHOWN]
        with self._lock:
            if self._trouble.get(who) == line:
                return
            self._trouble[who] = line
        self.tell([Change(WATCH_TROUBLE, who, {"said": line})])

    def well(self, who: str) -> None:
        """Forget the last error for ``subject``, so that a recurrence is recorded."""
        with self._lock:
            self._trouble.pop(who, None)
