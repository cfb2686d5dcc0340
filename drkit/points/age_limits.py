"""Maximum ages of backups and verifications, derived from their schedules."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from cronsim import CronSim, CronSimError

DAY = 86400.0
UNSCHEDULED_SECONDS = 26 * 3600.0
"""Age limit for a vault without a schedule. The same as the default of ``drills.backup_limit``."""
DEEP_VERIFY_SECONDS = 8 * DAY
"""Age limit for deep verifications without a schedule."""
LATE_SECONDS = 1800.0
"""A run counts as missed if it has not started this long after it was due."""
_MIN_SLACK_SECONDS = 3600.0
_SLACK_RATIO = 0.1
_MIN_SAMPLE_RUNS = 13
_MIN_SAMPLE_PERIOD = timedelta(days=8)
_SAMPLE_START = datetime(2026, 1, 1, tzinfo=UTC)
"""A fixed start makes the result independent of the current time."""


def longest_interval(schedule: str) -> float | None:
    """Return the longest interval of a cron expression in seconds, or None if it is invalid or never runs.

    The sample covers at least eight days, to include a weekend, and at least a year of monthly runs.
    """
    longest, previous = None, _SAMPLE_START
    try:
        for number, run in enumerate(CronSim(schedule, _SAMPLE_START)):
            if number:  # the first run has no predecessor
                longest = max(longest or 0.0, (run - previous).total_seconds())
            if number >= _MIN_SAMPLE_RUNS and run - _SAMPLE_START > _MIN_SAMPLE_PERIOD:
                break
            previous = run
    except CronSimError:
        return None
    return longest


def max_age(interval: float | None, default: float, last_duration: float = 0.0) -> float:
    """Return the age limit in seconds: the interval plus slack, or ``default`` without a schedule.

    The slack is the largest of one hour, a tenth of the interval, and twice the duration of the last run.
    """
    if interval is None:
        return default
    return interval + max(_MIN_SLACK_SECONDS, _SLACK_RATIO * interval, 2 * last_duration)
