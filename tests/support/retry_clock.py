"""drkit's default retries, without their waits."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from drkit.common import process, retries


class RetryClock:
    """The time of ``drkit.common.retries``. It advances only by the pauses between attempts."""

    def __init__(self) -> None:
        self.pauses: list[float] = []
        self._repairs: list[tuple[float, Callable[[], object]]] = []

    def monotonic(self) -> float:
        return sum(self.pauses)

    def after(self, seconds: float, repair: Callable[[], object]) -> None:
        """Call ``repair`` once drkit has waited this much longer."""
        self._repairs.append((self.monotonic() + seconds, repair))

    def pause(self, seconds: float) -> None:
        self.pauses.append(seconds)
        for due, repair in self._repairs.copy():
            if due <= self.monotonic():
                self._repairs.remove((due, repair))
                repair()


@pytest.fixture
def retry_clock(monkeypatch: pytest.MonkeyPatch) -> RetryClock:
    clock = RetryClock()
    monkeypatch.delenv(retries.OUTAGE_VARIABLE)
    monkeypatch.setattr(retries, "time", clock)
    monkeypatch.setattr(retries, "process", SimpleNamespace(pause=clock.pause, is_stopping=process.is_stopping))
    return clock
