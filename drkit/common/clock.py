"""Clocks and timestamps. Code that needs the time takes a ``Clock``, so that tests can control it."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Protocol


class Clock(Protocol):
    """A source of wall-clock and monotonic time."""

    def now(self) -> datetime:
        """Return the wall-clock time in UTC."""
        ...

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary start. The value never decreases."""
        ...


class SystemClock:
    """The operating system's clock."""

    def now(self) -> datetime:
        return datetime.now(UTC)

    def monotonic(self) -> float:
        return time.monotonic()


def format_timestamp(moment: datetime) -> str:
    """Format a time as RFC 3339 in UTC with whole seconds, for descriptors and JSON output."""
    return moment.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_timestamp_ms(moment: datetime) -> str:
    """Format a time as RFC 3339 in UTC with milliseconds, for journals, logs and drill records."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_timestamp_exact(moment: datetime) -> str:
    """Format a time as RFC 3339 in UTC with microseconds, which tell one commit from the next."""
    return moment.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def parse_timestamp(text: str) -> datetime:
    """Parse an ISO 8601 time and convert it to UTC. A time without a zone is taken as UTC.

    Raises:
        ValueError: ``text`` is not a valid time.
    """
    return to_utc(datetime.fromisoformat(text))


def to_utc(moment: datetime) -> datetime:
    """Convert a time to UTC. A time without a zone is taken as UTC.

    Raises:
        ValueError: the time is out of range in UTC.
    """
    if moment.tzinfo is None:
        return moment.replace(tzinfo=UTC)

    try:
        return moment.astimezone(UTC)
    except OverflowError as error:  # the conversion crossed year 1 or 9999
        raise ValueError(f"{moment.isoformat()} is out of range in UTC") from error
