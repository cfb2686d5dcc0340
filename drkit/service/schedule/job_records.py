"""The state of each job between runs: its transitions, and its storage in one file per job."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta
from pathlib import Path

from drkit.common import state
from drkit.common.errors import DrkitError, Interrupted
from drkit.common.findings import Finding
from drkit.common.progress import Log, LogLevel, TextLog
from drkit.common.retries import Backoff
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.service.monitor.job_events import BACKUP, DRILLS, HARDEN, WAL_LAG, JobHealth, JobOutcome, health_after
from drkit.service.schedule.job_queue import JobQueue, schedule_dir
from drkit.service.schedule.jobs import (
    CronSchedule,
    DueRun,
    ScheduledJob,
    clamp_handled_until,
    configured_jobs,
    due_since,
    find_job,
    next_due_time,
)
from drkit.service.status.facts import JobFacts, SchedulerFacts
from drkit.vault.points import archive_names
from drkit.verify import recoverability

TRANSIENT_EXIT_CODES = frozenset({10, 11})
"""An unreachable or locked vault. Other errors mark themselves as transient in the JSON output."""
_JOB_BACKOFF = Backoff(first_pause=600.0, longest_pause=3600.0)
_MAX_RETRY_DELAY = timedelta(seconds=_JOB_BACKOFF.longest_pause)
_MAX_CRASHES = 2
"""After this many crashes, a job waits for its next due time, since it may be causing them."""
MISSED_AFTER = timedelta(minutes=5)
"""A run that starts later than this is reported as missed."""


class StartedRun(Value):
    """A run that has started."""

    due: Timestamp
    started: Timestamp


class FinishedRun(StartedRun):
    """A run that has finished.

    Attributes:
        seconds: the duration on the monotonic clock.
        transient: whether the error was marked as transient.
    """

    ended: Timestamp
    seconds: float
    outcome: JobOutcome
    exit_code: int | None
    summary: str
    transient: bool = False
    shrinkage: tuple[Finding, ...] = ()

    @property
    def exit_status(self) -> int:
        """The exit code that reports this run to an external scheduler."""
        if self.outcome is JobOutcome.INTERRUPTED:
            return Interrupted.exit_code
        if self.exit_code is None or self.exit_code < 0 or self.outcome is JobOutcome.TIMED_OUT:
            return DrkitError.exit_code
        return self.exit_code


class JobRecord(Value):
    """The state of one job. ``handled_until`` is the latest handled due time."""

    cron: str
    zone: str
    handled_until: Timestamp
    retry_at: Timestamp | None = None
    health: JobHealth = JobHealth.UNKNOWN
    failures: int = 0
    crashes: int = 0
    running: StartedRun | None = None
    last: FinishedRun | None = None
    last_success: Timestamp | None = None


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
        return record.replace(cron=times.cron, zone=times.zone, handled_until=now, retry_at=None)
    changes: dict[str, datetime] = {}
    if (handled_until := clamp_handled_until(record.handled_until, now)) != record.handled_until:
        changes["handled_until"] = handled_until
    if record.retry_at is not None and record.retry_at - now > _MAX_RETRY_DELAY:
        changes["retry_at"] = now + _MAX_RETRY_DELAY
    return record.replace(**changes)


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
    return record.replace(running=StartedRun(due=due_run.at, started=now))


def mark_finished(record: JobRecord, job: ScheduledJob, result: FinishedRun) -> JobRecord:
    """Return the record after a run has finished. An interrupted run stays due."""
    updated = record.replace(running=None, last=result, health=health_after(result.outcome, record.health))
    if result.outcome is JobOutcome.INTERRUPTED:
        return updated
    handled_until = max(record.handled_until, result.due)
    if result.outcome is JobOutcome.DONE:
        return updated.replace(
            handled_until=handled_until, failures=0, retry_at=None, crashes=0, last_success=result.ended
        )
    failures = record.failures + 1
    if result.outcome is JobOutcome.CRASHED and record.crashes + 1 < _MAX_CRASHES:
        return updated.replace(failures=failures, crashes=record.crashes + 1)
    retry = None
    if (result.transient or result.exit_code in TRANSIENT_EXIT_CODES) and job.is_retryable:
        retry = result.ended + timedelta(seconds=_JOB_BACKOFF.pause_after(failures))
    return updated.replace(handled_until=handled_until, failures=failures, crashes=0, retry_at=retry)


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
    """The records of one cluster's jobs. One that cannot be written is kept in memory."""

    def __init__(self, cluster: str, log: Log) -> None:
        self._directory = schedule_dir(cluster)
        self._log = log
        self._unsaved: dict[str, JobRecord] = {}

    def get(self, job: str) -> JobRecord | None:
        return self._unsaved.get(job) or self._read(self._file(job))

    def put(self, job: str, record: JobRecord) -> None:
        """Save a record. Errors are only logged, so that a full disk does not stop the jobs."""
        try:
            self._file(job).write(record)
        except OSError as error:
            self._unsaved[job] = record
            self._log.emit(LogLevel.ERROR, f"cannot save the job record: {error.strerror or error}", job=job)
        else:
            self._unsaved.pop(job, None)

    def all(self, jobs: Iterable[str]) -> dict[str, JobRecord]:
        """Return the existing records of these jobs."""
        return {job: record for job in jobs if (record := self.get(job)) is not None}

    def _file(self, job: str) -> StateFile[JobRecord | None]:
        return StateFile(self._directory / f"{job.replace('/', '.')}.json", JobRecord, default=None)

    def _read(self, file: StateFile[JobRecord | None]) -> JobRecord | None:
        record = file.read()
        if record is None and file.is_unreadable():
            # Starting over loses the job's history but none of its future runs.
            self._log.emit(LogLevel.WARNING, f"{file.path} cannot be read: treating the job as new")
        return record


def adoption_time(cluster: str) -> StateFile[datetime | None]:
    """Return when an adoption backed up the new cluster. Jobs that failed to reach the old one no longer count."""
    return StateFile(state.state_dir() / "adopted" / f"{archive_names.slug(cluster)}.json", datetime, default=None)


def read_job_facts(config: Config, file: Path, now: datetime) -> tuple[JobFacts, ...]:
    """Return the state of each job that a scheduler has recorded on this machine."""
    cluster = config.cluster.name
    configured = configured_jobs(config, file)
    full_backup = find_job(config, file, BACKUP)
    by_name = JobStore(cluster, TextLog()).all(
        job.name for job in (*configured, *((full_backup,) if full_backup else ()))
    )
    if full_backup is not None and f"{BACKUP}/cluster" not in by_name:
        # An external scheduler may run one backup job instead of one per vault.
        configured = (full_backup, *configured)
    scheduler_running = state.lock_holder(lock_name(cluster)) is not None
    adopted = adoption_time(cluster).read()
    queue = JobQueue(cluster)

    def will_start(job: ScheduledJob) -> bool:
        return queue.has(job.name) or (scheduler_running and not (config.is_in_pod and job.is_cronjob))

    recorded = (job for job in configured if job.name in by_name)
    return tuple(_job_facts(job, by_name[job.name], now, adopted, will_start=will_start(job)) for job in recorded)


def read_scheduler_facts(config: Config) -> SchedulerFacts:
    """Return whether anything will take the next backup."""
    running = state.lock_holder(lock_name(config.cluster.name)) is not None
    external = config.schedule.external or config.is_remote_control
    return SchedulerFacts(running=running, external=external, unscheduled_vaults=config.unscheduled_vaults)


def _job_facts(
    job: ScheduledJob, record: JobRecord, now: datetime, adopted: datetime | None, *, will_start: bool
) -> JobFacts:
    # A job that waits for another one is not late.
    due = max(next_start(record), now) if will_start else next_start(record)
    last = record.last
    is_obsolete = job.kind in {BACKUP, WAL_LAG, HARDEN, DRILLS} and last and adopted and last.started <= adopted <= now
    return JobFacts(
        job.name,
        job.kind,
        failing=record.health is JobHealth.FAILING and not is_obsolete,
        exit_code=None if last is None else last.exit_code,
        started=None if last is None else last.started,
        ended=None if last is None else last.ended,
        succeeded=record.last_success,
        due=due,
        every=recoverability.longest_interval(job.times.cron),
        summary="" if last is None else last.summary,
    )
