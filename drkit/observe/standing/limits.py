"""Maximum ages of backups and verifications, derived from their schedules."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from cronsim import CronSim, CronSimError

DAY = 86400.0
UNSCHEDULED_SECONDS = 26 * 3600.0
"""Age limit for a vault without a schedule. The same as the default of ``drills.backup_limit``."""
PROOF_SECONDS = 8 * DAY
"""Age limit for deep verifications without a schedule."""
LATE_SECONDS = 1800.0
"""A run counts as missed if it has not started this long after it was due."""
_MORE_SECONDS = 3600.0
_MORE_PART = 0.1
_FEWEST_RUNS = 13
_WEEK = timedelta(days=8)
_ANY_DAY = datetime(2026, 1, 1, tzinfo=UTC)
"""A fixed start makes the result independent of the current time."""


def every(schedule: str) -> float | None:
    """Return the longest interval of a cron expression in seconds, or None if it is invalid or never runs.

    The sample covers at least eight days, to include a weekend, and at least a year of monthly runs.
    """
    longest, previous = None, _ANY_DAY
    try:
        for number, run in enumerate(CronSim(schedule, _ANY_DAY)):
            if number:  # the first run has no predecessor
                longest = max(longest or 0.0, (run - previous).total_seconds())
            if number >= _FEWEST_RUNS and run - _ANY_DAY > _WEEK:
                break
            previous = run
    except CronSimError:
        return None
    return longest


def allowed(between: float | None, otherwise: float, took: float = 0.0) -> float:
    """Return the age limit in seconds: the interval plus slack, or ``default`` without a schedule.

    The slack is the largest of one hour, a tenth of the interval, and twice the duration of the last run.
    """
    return otherwise if between is None else between + max(_MORE_SECONDS, _MORE_PART * between, 2 * took)
