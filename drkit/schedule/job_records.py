"""The state of each job between runs: its transitions, its storage in one file per job, and its display."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from pydantic import AwareDatetime, BaseModel, ConfigDict, ValidationError

from drkit.common import state
from drkit.common.progress import LogLevel
from drkit.monitor.notify.job_events import JobHealth, JobOutcome, health_after
from drkit.points import archive_names
from drkit.points.shrinkage import ShrinkageNotice
from drkit.schedule.jobs import CronSchedule, DueRun, clamp_handled_until, due_since, next_due_time

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from drkit.common.progress import Log
    from drkit.schedule.jobs import ScheduledJob


TRANSIENT_EXIT_CODES = frozenset({10, 11})
"""An unreachable or locked vault. Other errors mark themselves as transient in the JSON output."""
_FIRST_RETRY_DELAY = timedelta(minutes=10)
_MAX_RETRY_DELAY = timedelta(hours=1)
_MAX_CRASHES = 2
"""After this many crashes, a job waits for its next due time, since it may be causing them."""
MISSED_AFTER = timedelta(minutes=5)
"""A run that starts later than this is reported as missed."""


class _StoredModel(BaseModel):
    model_config = ConfigDict(frozen=True, extra="ignore")


class StartedRun(_StoredModel):
    """A run that has started."""

    due: AwareDatetime
    started: AwareDatetime


class FinishedRun(StartedRun):
    """A run that has finished.

    Attributes:
        seconds: the duration on the monotonic clock.
        transient: whether the error was marked as transient.
        sealed: whether the run sealed a recovery point, even a partial one.
    """

    ended: AwareDatetime
    seconds: float
    outcome: JobOutcome
    exit_code: int | None
    summary: str
    transient: bool = False
    sealed: bool = False
    shrinkage: tuple[ShrinkageNotice, ...] = ()


class JobRecord(_StoredModel):
    """The state of one job. ``handled_until`` is the latest handled due time."""

    cron: str
    zone: str
    handled_until: AwareDatetime
    retry_at: AwareDatetime | None = None
    health: JobHealth = JobHealth.UNKNOWN
    failures: int = 0
    crashes: int = 0
    running: StartedRun | None = None
    last: FinishedRun | None = None
    last_success: AwareDatetime | None = None


def new_record(times: CronSchedule, now: datetime) -> JobRecord:
    """Return the record of a new job, which first runs at its next due time."""
    return JobRecord(cron=times.cron, zone=times.zone, handled_until=now)


def reconcile(record: JobRecord | None, times: CronSchedule, now: datetime) -> JobRecord:
    """Adjust a record to the current schedule and clock.

    A new job or a changed schedule starts from now. Times from before a large backward clock jump are discarded.
    """
    if record is None:
        return new_record(times, now)
    if (record.cron, record.zone) != (times.cron, times.zone):
        return record.model_copy(
            update={"cron": times.cron, "zone": times.zone, "handled_until": now, "retry_at": None}
        )
    changes: dict[str, datetime] = {}
    if (handled_until := clamp_handled_until(record.handled_until, now)) != record.handled_until:
        changes["handled_until"] = handled_until
    if record.retry_at is not None and record.retry_at - now > _MAX_RETRY_DELAY:
        changes["retry_at"] = now + _MAX_RETRY_DELAY
    return record.model_copy(update=changes) if changes else record


def pending_run(record: JobRecord, now: datetime) -> DueRun | None:
    """Return the run or retry that is due now, if any."""
    due_run = due_since(_times(record), record.handled_until, now)
    if due_run is None and record.retry_at is not None and record.retry_at <= now and record.last is not None:
        return DueRun(record.last.due, 0)
    return due_run


def next_start(record: JobRecord) -> datetime:
    """Return when the next run starts, not counting a running one. The time is past if a run is due."""
    if record.running is not None:
        return next_due_time(_times(record), max(record.handled_until, record.running.due))
    following = next_due_time(_times(record), record.handled_until)
    return following if record.retry_at is None else min(following, record.retry_at)


def was_missed(record: JobRecord, due_run: DueRun, now: datetime) -> bool:
    """Return whether a run is late enough to report and has not been attempted yet."""
    attempted = record.last is not None and record.last.due == due_run.at
    return not attempted and now - due_run.at > MISSED_AFTER


def mark_started(record: JobRecord, due_run: DueRun, now: datetime) -> JobRecord:
    """Return the record after a run has started."""
    return record.model_copy(update={"running": StartedRun(due=due_run.at, started=now)})


def mark_finished(record: JobRecord, job: ScheduledJob, result: FinishedRun) -> JobRecord:
    """Return the record after a run has finished. An interrupted run stays due."""
    updated = record.model_copy(
        update={"running": None, "last": result, "health": health_after(result.outcome, record.health)}
    )
    if result.outcome is JobOutcome.INTERRUPTED:
        return updated
    handled_until = max(record.handled_until, result.due)
    if result.outcome is JobOutcome.DONE:
        reset = {"failures": 0, "retry_at": None, "crashes": 0, "last_success": result.ended}
        return updated.model_copy(update={"handled_until": handled_until, **reset})
    failures = record.failures + 1
    if result.outcome is JobOutcome.CRASHED and record.crashes + 1 < _MAX_CRASHES:
        return updated.model_copy(update={"failures": failures, "crashes": record.crashes + 1})
    retry = None
    if (result.transient or result.exit_code in TRANSIENT_EXIT_CODES) and job.is_retryable:
        retry = result.ended + min(_FIRST_RETRY_DELAY * 2 ** min(failures - 1, 8), _MAX_RETRY_DELAY)
    return updated.model_copy(
        update={"handled_until": handled_until, "failures": failures, "crashes": 0, "retry_at": retry}
    )


def crashed_run(run: StartedRun, now: datetime) -> FinishedRun:
    """Return the result for a run that a dead scheduler left marked as running."""
    seconds = max(0.0, (now - run.started).total_seconds())
    return FinishedRun(
        due=run.due,
        started=run.started,
        ended=now,
        seconds=seconds,
        outcome=JobOutcome.CRASHED,
        exit_code=None,
        summary="the scheduler or the machine died during the run",
    )


def _times(record: JobRecord) -> CronSchedule:
    return CronSchedule(record.cron, record.zone)


def lock_name(cluster: str) -> str:
    """Return the name of the lock that a cluster's scheduler holds."""
    return f"schedule-{archive_names.slug(cluster)}"


class JobStore:
    """The records of one cluster's jobs, cached in memory in case a write fails."""

    def __init__(self, cluster: str, log: Log) -> None:
        self._directory = state.state_dir() / "schedule" / archive_names.slug(cluster)
        self._log = log
        self._cache: dict[str, JobRecord] = {}

    def get(self, job: str) -> JobRecord | None:
        if job not in self._cache:
            record = self._read(self._file(job))
            if record is None:
                return None
            self._cache[job] = record
        return self._cache[job]

    def put(self, job: str, record: JobRecord) -> None:
        """Save a record. Errors are only logged, so that a full disk does not stop the jobs."""
        self._cache[job] = record
        try:
            state.write_durably(self._file(job), record.model_dump_json(indent=2) + "\n")
        except OSError as error:
            self._log.emit(LogLevel.ERROR, f"cannot save the job record: {error.strerror or error}", job=job)

    def all(self, jobs: Iterable[str]) -> dict[str, JobRecord]:
        """Return the existing records of these jobs."""
        return {job: record for job in jobs if (record := self.get(job)) is not None}

    def _file(self, job: str) -> Path:
        return self._directory / f"{job.replace('/', '.')}.json"

    def _read(self, file: Path) -> JobRecord | None:
        try:
            return JobRecord.model_validate_json(file.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, ValidationError):
            # Starting over loses the job's history but none of its future runs.
            self._log.emit(LogLevel.WARNING, f"{file} cannot be read: treating the job as new")
            return None
