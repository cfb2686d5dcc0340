"""The state of scheduled jobs, read from the scheduler's local records."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.progress import TextLog
from drkit.monitor.notify.job_events import BACKUP, JobHealth
from drkit.monitor.status.status_facts import JobFacts, SchedulerFacts
from drkit.points import age_limits
from drkit.schedule import job_records
from drkit.schedule.job_records import JobStore, lock_name
from drkit.schedule.jobs import configured_jobs, find_job

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

    from drkit.common.config.model import Config
    from drkit.schedule.job_records import JobRecord
    from drkit.schedule.jobs import ScheduledJob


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
