"""The state of scheduled jobs, read from the scheduler's local records."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit import state
from drkit.clock import to_text
from drkit.observe.log import TextLog
from drkit.observe.standing import limits
from drkit.observe.standing.known import JobSeen
from drkit.schedule import record as records
from drkit.schedule.events import Health
from drkit.schedule.jobs import BACKUP, jobs, one
from drkit.schedule.store import Store, lock_name

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

    from drkit.config.model import Config
    from drkit.schedule.jobs import Job
    from drkit.schedule.record import Record


def seen(config: Config, file: Path, now: datetime) -> tuple[JobSeen, ...]:
    """Return the state of each job that a scheduler has recorded on this machine."""
    cluster = config.cluster.name
    configured, full_backup = jobs(config, file), one(config, file, BACKUP)
    by_name = Store(cluster, TextLog()).all(job.name for job in (*configured, *((full_backup,) if full_backup else ())))
    if full_backup is not None and f"{BACKUP}/cluster" not in by_name:
        # An external scheduler, such as Kubernetes, runs one backup job instead of one per vault.
        configured = (full_backup, *configured)
    scheduler_running = state.holder(lock_name(cluster)) is not None
    return tuple(_seen(job, by_name[job.name], now, runs=scheduler_running) for job in configured if job.name in by_name)


def _seen(job: Job, found: Record, now: datetime, *, runs: bool) -> JobSeen:
    # A running scheduler may queue a job behind another one, so a past due time only counts as late without it.
    due = max(records.upcoming(found), now) if runs else records.upcoming(found)
    last = found.last
    return JobSeen(
        job.name,
        job.kind,
        failing=found.health is Health.FAILING,
        exit_code=None if last is None else last.exit_code,
        began=None if last is None else to_text(last.started),
        ended=None if last is None else to_text(last.ended),
        succeeded=None if found.last_success is None else to_text(found.last_success),
        due=to_text(due),
        every=limits.every(job.times.cron),
        summary="" if last is None else last.summary,
    )
