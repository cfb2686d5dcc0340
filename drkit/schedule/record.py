"""The state of each job between runs: its pure transitions, and its storage in one file per job."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from pydantic import AwareDatetime, BaseModel, ConfigDict

from drkit.points.shrinkage import ShrinkageNotice
from drkit.schedule.events import Health, Outcome, health
from drkit.schedule.timing import Due, Times, after, believable, due

if TYPE_CHECKING:
    from drkit.schedule.jobs import Job

PASSING = frozenset({10, 11})
"""An unreachable or locked vault. Other errors mark themselves as transient in the JSON output."""
_FIRST_RETRY = timedelta(minutes=10)
_LAST_RETRY = timedelta(hours=1)
_MOST_CUT_SHORT = 2
"""After this many crashes, a job waits for its next due time, since it may be causing them."""
LATE = timedelta(minutes=5)
"""A run that starts later than this is reported as missed."""


class _Kept(BaseModel):
    model_config = ConfigDict(frozen=True, extra="ignore")


class Run(_Kept):
    """A run that has started."""

    due: AwareDatetime
    started: AwareDatetime


class Ended(Run):
    """A run that has finished.

    Attributes:
        seconds: the duration on the monotonic clock.
        passes: whether the error was marked as transient.
        sealed: whether the run sealed a recovery point, even a partial one.
    """

    ended: AwareDatetime
    seconds: float
    outcome: Outcome
    exit_code: int | None
    summary: str
    passes: bool = False
    sealed: bool = False
    shrinkage: tuple[ShrinkageNotice, ...] = ()


class Record(_Kept):
    """The state of one job. ``served`` is the latest handled due time; ``cut_short`` counts crashes."""

    cron: str
    zone: str
    served: AwareDatetime
    retry_at: AwareDatetime | None = None
    health: Health = Health.UNKNOWN
    failures: int = 0
    cut_short: int = 0
    running: Run | None = None
    last: Ended | None = None
    last_success: AwareDatetime | None = None


def new(times: Times, now: datetime) -> Record:
    """Return the record of a new job, which first runs at its next due time."""
    return Record(cron=times.cron, zone=times.zone, served=now)


def settled(record: Record, times: Times, now: datetime) -> Record:
    """Adjust a record to the current schedule and clock.

    A changed schedule starts from now. Times from before a large backward clock jump are discarded.
    """
    if (record.cron, record.zone) != (times.cron, times.zone):
        return record.model_copy(update={"cron": times.cron, "zone": times.zone, "served": now, "retry_at": None})
    changes: dict[str, datetime] = {}
    if (served := believable(record.served, now)) != record.served:
        changes["served"] = served
    if record.retry_at is not None and record.retry_at - now > _LAST_RETRY:
        changes["retry_at"] = now + _LAST_RETRY
    return record.model_copy(update=changes) if changes else record


def wanted(record: Record, now: datetime) -> Due | None:
    """Return the run or retry that is due now, if any."""
    due_run = due(_times(record), record.served, now)
    if due_run is None and record.retry_at is not None and record.retry_at <= now and record.last is not None:
        return Due(record.last.due, 0)
    return due_run


def upcoming(record: Record) -> datetime:
    """Return when the next run starts, not counting a running one. The time is past if a run is due."""
    if record.running is not None:
        return after(_times(record), max(record.served, record.running.due))
    following = after(_times(record), record.served)
    return following if record.retry_at is None else min(following, record.retry_at)


def missed(record: Record, found: Due, now: datetime) -> bool:
    """Return whether a run is late enough to report and has not been attempted yet."""
    attempted = record.last is not None and record.last.due == found.at
    return not attempted and now - found.at > LATE


def begun(record: Record, found: Due, now: datetime) -> Record:
    """Return the record after a run has started."""
    return record.model_copy(update={"running": Run(due=found.at, started=now)})


def ended(record: Record, job: Job, ending: Ended) -> Record:
    """Return the record after a run has finished. An interrupted run stays due."""
    updated = record.model_copy(update={"running": None, "last": ending, "health": health(ending.outcome, record.health)})
    if ending.outcome is Outcome.INTERRUPTED:
        return updated
    served = max(record.served, ending.due)
    if ending.outcome is Outcome.DONE:
        reset = {"failures": 0, "retry_at": None, "cut_short": 0, "last_success": ending.ended}
        return updated.model_copy(update={"served": served, **reset})
    failures = record.failures + 1
    if ending.outcome is Outcome.CUT_SHORT and record.cut_short + 1 < _MOST_CUT_SHORT:
        return updated.model_copy(update={"failures": failures, "cut_short": record.cut_short + 1})
    retry = None
    if (ending.passes or ending.exit_code in PASSING) and job.tried_again:
        retry = ending.ended + min(_FIRST_RETRY * 2 ** min(failures - 1, 8), _LAST_RETRY)
    return updated.model_copy(update={"served": served, "failures": failures, "cut_short": 0, "retry_at": retry})


def died(run: Run, now: datetime) -> Ended:
    """Return the result for a run that a dead scheduler left marked as running."""
    seconds = max(0.0, (now - run.started).total_seconds())
    return Ended(
        due=run.due,
        started=run.started,
        ended=now,
        seconds=seconds,
        outcome=Outcome.CUT_SHORT,
        exit_code=None,
        summary="the scheduler or the machine died during the run",
    )


def _times(record: Record) -> Times:
    return Times(record.cron, record.zone)
