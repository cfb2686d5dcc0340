"""The state of scheduled jobs from the local records, for ``drkit status`` and ``drkit schedule show``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.config.time_formats import load_time_zone
from drkit.common.progress import TextLog
from drkit.common.text_format import format_duration, printable
from drkit.monitor.notify.job_events import BACKUP, JobHealth, JobOutcome
from drkit.monitor.status.status_facts import JobFacts, SchedulerFacts
from drkit.points import age_limits
from drkit.schedule import job_records
from drkit.schedule.job_records import JobStore, lock_name
from drkit.schedule.jobs import configured_jobs, find_job

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime
    from pathlib import Path

    from drkit.common.config.model import Config
    from drkit.schedule.job_records import FinishedRun, JobRecord
    from drkit.schedule.jobs import ScheduledJob


HEADINGS = ("JOB", "WHEN", "NEXT", "LAST RUN", "TOOK", "LAST SUCCESS", "RESULT")
"""The unbounded column comes last, so that a narrow terminal truncates nothing else."""


def read_job_facts(config: Config, file: Path, now: datetime) -> tuple[JobFacts, ...]:
    """Return the state of each job that a scheduler has recorded on this machine."""
    cluster = config.cluster.name
    configured, full_backup = configured_jobs(config, file), find_job(config, file, BACKUP)
    by_name = JobStore(cluster, TextLog()).all(
        job.name for job in (*configured, *((full_backup,) if full_backup else ()))
    )
    if full_backup is not None and f"{BACKUP}/cluster" not in by_name:
        # An external scheduler, such as Kubernetes, runs one backup job instead of one per vault.
        configured = (full_backup, *configured)
    scheduler_running = state.lock_holder(lock_name(cluster)) is not None
    return tuple(
        _job_facts(job, by_name[job.name], now, scheduler_running=scheduler_running)
        for job in configured
        if job.name in by_name
    )


def read_scheduler_facts(config: Config) -> SchedulerFacts:
    """Return whether anything will take the next backup."""
    in_cluster = bool(config.cronjobs.model_dump(exclude_defaults=True)) or config.cluster.kubeconfig == "in-cluster"
    running = state.lock_holder(lock_name(config.cluster.name)) is not None
    external = config.schedule.external or (in_cluster and not running)
    return SchedulerFacts(running=running, external=external, unscheduled_vaults=config.unscheduled_vaults)


def _job_facts(job: ScheduledJob, record: JobRecord, now: datetime, *, scheduler_running: bool) -> JobFacts:
    # A running scheduler may queue a job behind another one, so a past due time only counts as late without it.
    due = max(job_records.next_start(record), now) if scheduler_running else job_records.next_start(record)
    last = record.last
    return JobFacts(
        job.name,
        job.kind,
        failing=record.health is JobHealth.FAILING,
        exit_code=None if last is None else last.exit_code,
        began=None if last is None else format_timestamp(last.started),
        ended=None if last is None else format_timestamp(last.ended),
        succeeded=None if record.last_success is None else format_timestamp(record.last_success),
        due=format_timestamp(due),
        every=age_limits.longest_interval(job.times.cron),
        summary="" if last is None else last.summary,
    )


@dataclass(frozen=True)
class ScheduleView:
    """The status of all jobs. ``scheduler`` describes the running scheduler, if there is one."""

    cluster: str
    scheduler: str | None
    jobs: Sequence[ScheduledJob]
    records: Mapping[str, JobRecord]
    now: datetime

    def as_json(self) -> dict[str, Any]:
        return {
            "cluster": self.cluster,
            "scheduler": {"running": self.scheduler is not None, "holder": self.scheduler},
            "jobs": [self._json(job) for job in self.jobs],
        }

    def rows(self) -> list[list[str]]:
        """Return the table rows for ``HEADINGS``."""
        return [self._row(job) for job in self.jobs]

    def _record(self, job: ScheduledJob) -> JobRecord:
        return job_records.reconcile(self.records.get(job.name), job.times, self.now)

    def _is_running(self, record: JobRecord) -> bool:
        # Without a scheduler, the entry is left over from a crash.
        return record.running is not None and self.scheduler is not None

    def _json(self, job: ScheduledJob) -> dict[str, Any]:
        record = self._record(job)
        running = record.running if self._is_running(record) else None
        return {
            "job": job.name,
            "kind": job.kind,
            "cron": job.times.cron,
            "time_zone": job.times.zone,
            "limit_seconds": job.limit,
            "command": ["drkit", *job.arguments],
            "next": format_timestamp(job_records.next_start(record)),
            "running_since": None if running is None else format_timestamp(running.started),
            "health": record.health.value,
            "consecutive_failures": record.failures,
            "last_success": None if record.last_success is None else format_timestamp(record.last_success),
            "last": None if record.last is None else self._run_json(record.last),
        }

    @staticmethod
    def _run_json(run: FinishedRun) -> dict[str, Any]:
        return {
            "due": format_timestamp(run.due),
            "started": format_timestamp(run.started),
            "ended": format_timestamp(run.ended),
            "seconds": run.seconds,
            "outcome": run.outcome.value,
            "exit_code": run.exit_code,
            "summary": run.summary,
        }

    def _row(self, job: ScheduledJob) -> list[str]:
        record = self._record(job)
        last = record.last
        following = job_records.next_start(record)
        success = "never" if record.last_success is None else self._local_time(job, record.last_success)
        when = f"{job.times.cron} {job.times.zone}"
        upcoming = "now" if following <= self.now else self._local_time(job, following)
        if record.running is not None and self._is_running(record):
            upcoming = f"running since {self._local_time(job, record.running.started)}"
        if last is None:
            return [job.name, when, upcoming, "never", "", success, ""]
        streak = f" ({record.failures} in a row)" if record.failures > 1 else ""
        outcome = last.outcome.value if last.outcome is JobOutcome.DONE else f"{last.outcome.value.upper()}{streak}"
        result = printable(f"{outcome}: {last.summary}")
        started = self._local_time(job, last.started)
        return [job.name, when, upcoming, started, format_duration(last.seconds), success, result]

    def _local_time(self, job: ScheduledJob, moment: datetime) -> str:
        return moment.astimezone(load_time_zone(job.times.zone)).strftime("%Y-%m-%d %H:%M")
