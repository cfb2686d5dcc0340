"""When a job is due. Pure.

Times of a cron line are those of a clock on the wall, by the rules of Debian's cron (cron(8)). At daylight saving a job
of a certain hour comes once in any case: right after the gap where its time is left out, the first time where its time
comes twice. One whose minute or hour begins with ``*`` goes by the time that passes.

``served`` is the latest due time that was taken care of. It makes a run come once: however often the machine was off or
the clock was set, due is what lies between it and now.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from cronsim import CronSim

from drkit.config.cron import zone_of

if TYPE_CHECKING:
    from collections.abc import Iterator

CORRECTION = timedelta(hours=3)
"""A larger backward jump is a correction, and jobs do not wait for the old time to return (cron(8))."""
_COUNTED = timedelta(days=7)
"""Limits the counting of missed runs, so that it stays fast after a long downtime."""


@dataclass(frozen=True)
class Times:
    """A cron expression with its time zone."""

    cron: str
    zone: str = "UTC"


@dataclass(frozen=True)
class Due:
    """A run that is due.

    Attributes:
        at: the latest due time.
        count: the number of due times that the run covers; 0 for a retry.
    """

    at: datetime
    times: int


def after(times: Times, moment: datetime) -> datetime:
    """Return the first due time after ``moment``, in UTC."""
    return next(_all_after(times, moment))


def due(times: Times, served: datetime, now: datetime) -> Due | None:
    """Return one run that covers all due times since ``served``, or None."""
    beginning = max(served, now - _COUNTED)
    due_times = _between(times, beginning, now)
    if not due_times and beginning != served:
        due_times = _between(times, served, now)  # an infrequent schedule, so a full scan is cheap
    return Due(due_times[-1], len(due_times)) if due_times else None


def believable(served: datetime, now: datetime) -> datetime:
    """Return ``served``, or ``now`` if the clock has since been corrected backward."""
    return now if served - now > CORRECTION else served


def _between(times: Times, begin: datetime, end: datetime) -> list[datetime]:
    due_times = []
    for moment in _all_after(times, begin):
        if moment > end:
            break
        due_times.append(moment)
    return due_times


def _all_after(times: Times, moment: datetime) -> Iterator[datetime]:
    last = moment.astimezone(UTC)
    for local in CronSim(times.cron, moment.astimezone(zone_of(times.zone))):
        # In a repeated hour, CronSim starts from the first occurrence. Skip times that are already past.
        utc = local.astimezone(UTC)
        if utc > last:
            last = utc
            yield utc
