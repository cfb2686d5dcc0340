"""A clock controlled by the test."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta


class ManualClock:
    """A clock that moves only on request. Only ``advance`` changes the monotonic time."""

    def __init__(self, moment: datetime) -> None:
        self.moment = moment
        self.seconds = 0.0

    def now(self) -> datetime:
        return self.moment.astimezone(UTC)

    def monotonic(self) -> float:
        return self.seconds

    def advance(self, **time: float) -> None:
        """Advance both clocks; the arguments are those of ``timedelta``."""
        self.moment += timedelta(**time)
        self.seconds += timedelta(**time).total_seconds()

    def set(self, moment: datetime) -> None:
        """Set the wall clock without changing the monotonic time."""
        self.moment = moment
