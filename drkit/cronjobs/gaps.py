"""Times that Kubernetes passes over: those that the clock on the wall skips at daylight saving. Pure.

A CronJob whose time is left out does not run on that day (github.com/robfig/cron, "Time zones"); ``drkit schedule``
runs it right after the gap.
"""

from __future__ import annotations

from datetime import datetime, time, timedelta
from typing import TYPE_CHECKING

from cronsim import CronSim

from drkit.config.cron import zone_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import tzinfo

    from drkit.cronjobs.jobs import Job
    from drkit.schedule.timing import Times

_DAY = timedelta(days=1)
_YEAR = 366


def warnings(jobs: Iterable[Job], now: datetime) -> tuple[str, ...]:
    """Return a warning for each job whose time falls into a daylight saving gap within a year.

    Kubernetes skips such a run (github.com/robfig/cron, "Time zones"), whereas ``drkit schedule`` runs it right after
    the gap.
    """
    gaps = ((job, skipped(job.times, now)) for job in jobs)
    return tuple(
        f"{job.name}: Kubernetes will not run it when clocks in {job.times.zone} skip {at}; choose another hour"
        for job, at in gaps
        if at
    )


def skipped(times: Times, now: datetime) -> str:
    """Return the first scheduled local time within a year that does not exist, or an empty string.

    Schedules with a wildcard hour are ignored, since their next run follows soon.
    """
    if times.cron.split()[1].startswith("*"):
        return ""
    zone = zone_of(times.zone)
    missing = (moment for day in _other_days(zone, now) for moment in _on(times, day) if not _exists(moment, zone))
    return next((f"{moment:%Y-%m-%d %H:%M}" for moment in missing), "")


def _other_days(zone: tzinfo, now: datetime) -> Iterator[datetime]:
    """Yield the midnight of each day on which the UTC offset changes."""
    midnight = datetime.combine(now.astimezone(zone), time())
    for day in (midnight + number * _DAY for number in range(_YEAR)):
        if day.replace(tzinfo=zone).utcoffset() != (day + _DAY).replace(tzinfo=zone).utcoffset():
            yield day


def _on(times: Times, day: datetime) -> Iterator[datetime]:
    """Yield the scheduled local times of a day, including nonexistent ones."""
    for moment in CronSim(times.cron, day - timedelta(minutes=1)):
        if moment >= day + _DAY:
            return
        yield moment


def _exists(at: datetime, zone: tzinfo) -> bool:
    from_utc = at.replace(tzinfo=zone).astimezone(zone_of("UTC")).astimezone(zone)
    return from_utc.replace(tzinfo=None) == at
