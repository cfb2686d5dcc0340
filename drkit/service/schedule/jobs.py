"""The scheduled jobs of a configuration, their commands and their due times.

Cron expressions use local time and follow Debian's cron(8). At a daylight saving change, a job with a fixed hour runs
exactly once: right after a skipped hour, or in the first of two repeated hours. A job whose minute or hour starts with
``*`` follows elapsed time.

``handled_until`` is the latest due time that was handled. Only times between it and now are due, so downtime and clock
changes never repeat a run.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from pathlib import Path

from cronsim import CronSim

from drkit.common.errors import ConfigurationError, UsageError
from drkit.config.job_sections import JobConfig, ScheduleConfig
from drkit.config.model import Config
from drkit.config.sections import CLUSTER, DATABASES, WAL
from drkit.config.time_formats import load_time_zone
from drkit.providers.plugins import installed_plugins
from drkit.service.monitor.job_events import (
    BACKUP,
    CHECK,
    COPY,
    COPY_WAL,
    DRILLS,
    HARDEN,
    NOTIFY,
    PRUNE,
    REAP,
    REHEARSAL,
    VERIFY,
    VERIFY_DEEP,
    WAL_LAG,
)

CLUSTER_RESOURCE = "the cluster itself"
"""Used by drills and jobs that change the cluster. The spaces keep it distinct from vault names."""

CRONJOB_KINDS = (BACKUP, COPY, VERIFY, VERIFY_DEEP, PRUNE, DRILLS, REHEARSAL)

UNSCHEDULED_WARNING = "vault {} has no schedule: it receives no automatic backups"

CLOCK_CORRECTION = timedelta(hours=3)
"""A larger backward jump is a correction, and jobs do not wait for the old time to return (cron(8))."""
_LOOKBACK = timedelta(days=7)
"""Limits the counting of missed runs, so that it stays fast after a long downtime."""


@dataclass(frozen=True)
class CronSchedule:
    """A cron expression with its time zone."""

    cron: str
    zone: str = "UTC"


@dataclass(frozen=True)
class ScheduledJob:
    """A drkit command that runs on a schedule.

    Attributes:
        name: ``backup/VAULT`` for backups, otherwise the kind.
        kind: one of ``drkit.service.monitor.job_events.KINDS``.
        limit: the time limit in seconds, or infinity.
        arguments: the command line after ``drkit``.
        uses: the vaults, and possibly ``CLUSTER_RESOURCE``, that the job needs exclusively.
        transfers_volumes: whether the job reads or writes volumes, which can take a day.
    """

    name: str
    kind: str
    times: CronSchedule
    limit: float
    arguments: tuple[str, ...]
    uses: frozenset[str]
    _: KW_ONLY
    transfers_volumes: bool = False

    @property
    def is_urgent(self) -> bool:
        """Whether the job protects the databases, and so must not wait for a transfer of volumes."""
        return self.name in (f"{BACKUP}/{DATABASES}", WAL_LAG, COPY_WAL)

    @property
    def is_retryable(self) -> bool:
        """Whether a transient error is retried before the next due time."""
        return self.kind in (BACKUP, COPY, VERIFY, VERIFY_DEEP, PRUNE)

    @property
    def is_cronjob(self) -> bool:
        """Whether the Helm chart has a CronJob for it. The chart's Deployment runs the other jobs."""
        return self.kind in CRONJOB_KINDS


def configured_jobs(config: Config, file: Path) -> tuple[ScheduledJob, ...]:
    """Return a backup job for each vault with a ``schedule``, then the jobs under ``schedule:``.

    Args:
        file: the absolute path of the configuration, which is passed to each command.
    """
    groups = (_backup_jobs, _copy_jobs, _maintenance_jobs, _check_jobs)
    return tuple(job for jobs_of in groups for job in jobs_of(config, file))


def require_jobs(config: Config, file: Path) -> tuple[ScheduledJob, ...]:
    """Return the configured jobs; raise ``ConfigurationError`` if there are none."""
    if jobs := configured_jobs(config, file.resolve()):
        return jobs
    raise ConfigurationError(
        f"{file}: nothing is scheduled", 'add a schedule to a vault, such as schedule: "0 3 * * *"'
    )


def require_job(config: Config, file: Path, name: str) -> ScheduledJob:
    """Return a job by name; raise ``UsageError`` if it is not scheduled."""
    if job := find_job(config, file.resolve(), name):
        return job
    raise UsageError(f"{file}: no job {name} is scheduled", "list the jobs: drkit schedule show")


def find_job(config: Config, file: Path, name: str) -> ScheduledJob | None:
    """Return a job by name. ``backup`` backs up everything on the cluster's schedule, or else the databases'."""
    if name == BACKUP:
        group = "databases" if config.unused_vaults else "cluster"
        main_backup = next((job for job in _backup_jobs(config, file) if job.name == f"{BACKUP}/{group}"), None)
        if main_backup is None:
            return None
        all_vaults = frozenset(map(str, config.vaults))
        return replace(main_backup, name=BACKUP, arguments=(BACKUP, *_common_options(file)), uses=all_vaults)
    return next((job for job in configured_jobs(config, file) if job.name == name), None)


def _backup_jobs(config: Config, file: Path) -> Iterator[ScheduledJob]:
    schedule = config.schedule
    for vault, settings in config.vaults.items():
        if settings.schedule is not None and vault not in config.unused_vaults:
            times = CronSchedule(settings.schedule, schedule.time_zone)
            arguments = ("backup", vault, *_common_options(file))
            uses = frozenset(config.vaults_for_group(vault))
            job = ScheduledJob(f"{BACKUP}/{vault}", BACKUP, times, schedule.limit, arguments, uses)
            yield _with_volumes(config, job, None) if vault == CLUSTER else job


def _with_volumes(config: Config, job: ScheduledJob, limit: float | None) -> ScheduledJob:
    """Mark a job that transfers the volumes, if there are any. Only a stall or its own ``limit`` then ends it."""
    return replace(job, limit=limit or math.inf, transfers_volumes=True) if config.volumes else job


def _make_job(
    schedule: ScheduleConfig, kind: str, settings: JobConfig, uses: frozenset[str], *arguments: str
) -> ScheduledJob:
    times = CronSchedule(settings.cron, schedule.time_zone)
    return ScheduledJob(kind, kind, times, settings.limit or schedule.limit, arguments, uses)


def _copy_jobs(config: Config, file: Path) -> Iterator[ScheduledJob]:
    schedule = config.schedule
    copies = config.copies.values()
    common = _common_options(file)
    if schedule.copies is not None and copies:
        job = _make_job(schedule, COPY, schedule.copies, frozenset(config.vaults), "copy", *common)
        yield _with_volumes(config, job, schedule.copies.limit) if any(copy.volumes for copy in copies) else job
    if schedule.copy_wal is not None and config.wal_databases and any(copy.wal for copy in copies):
        vaults = frozenset({WAL, *(entry.vaults[0] for entry in config.wal_databases)})
        yield _make_job(schedule, COPY_WAL, schedule.copy_wal, vaults, "copy", "--only-wal", *common)


def _maintenance_jobs(config: Config, file: Path) -> Iterator[ScheduledJob]:
    schedule = config.schedule
    vaults = frozenset(map(str, config.vaults))
    cluster = frozenset({CLUSTER_RESOURCE})
    make_job = partial(_make_job, schedule)
    common = _common_options(file)
    if schedule.prune is not None:
        yield make_job(PRUNE, schedule.prune, vaults, "prune", *common)
    for kind, settings, options in ((VERIFY, schedule.verify, ()), (VERIFY_DEEP, schedule.verify_deep, ("--deep",))):
        if settings is not None:
            yield _with_volumes(config, make_job(kind, settings, vaults, "verify", *options, *common), settings.limit)
    if schedule.harden is not None and (config.patches or config.failover):
        plan = ("--plan",) if schedule.harden.plan else ()
        yield make_job(HARDEN, schedule.harden, cluster, "harden", *plan, *common)
    if schedule.reap is not None and any(target.supports_rehearsals for target in config.targets.values()):
        # Do not delete objects from the cluster while a drill measures it.
        yield make_job(REAP, schedule.reap, cluster, "rehearsals", "stop", "--expired", *common)
    if schedule.drills is not None:
        # Drills disrupt the cluster, so no other job may run at the same time.
        yield make_job(
            DRILLS, schedule.drills, vaults | cluster, "drill", "run", "--suite", schedule.drills.suite, *common
        )
    if schedule.rehearsal is not None and schedule.rehearsal.to is None:
        # A disposable cluster has its own vaults.
        arguments = _disposable_rehearsal(schedule.rehearsal.mode or "etcd", file)
        yield make_job(REHEARSAL, schedule.rehearsal, frozenset(), *arguments)
    elif schedule.rehearsal is not None:
        lifetime = f"{schedule.rehearsal.lifetime:.0f}s"
        command = ("rehearse", "--keep", "--to", str(schedule.rehearsal.to), "--mode", "manifests", "--for", lifetime)
        job = make_job(REHEARSAL, schedule.rehearsal, vaults, *command, *common)
        yield _with_volumes(config, job, job.limit)  # it keeps the limit, because its servers cost money


def _disposable_rehearsal(mode: str, file: Path) -> tuple[str, ...]:
    for plugin in installed_plugins().values():
        if plugin.disposable:
            return (*plugin.rehearsal_arguments(mode), "--json")
    return ("rehearse", "--keep", *_common_options(file))  # fails and asks for a target; the other jobs still run


def _check_jobs(config: Config, file: Path) -> Iterator[ScheduledJob]:
    schedule = config.schedule
    vaults = frozenset(config.vaults)
    common = _common_options(file)
    make_job = partial(_make_job, schedule)
    if config.wal_databases:
        # Running this check as a job sends notifications about a growing lag and keeps the metrics current.
        yield make_job(WAL_LAG, JobConfig(cron="*/10 * * * *"), frozenset({WAL}), "schedule", "wal-lag", *common)
    if schedule.check is not None and any(target.provider == "hetzner" for target in config.targets.values()):
        yield make_job(CHECK, schedule.check, vaults, "check", "--targets", *common)
    if schedule.notify is not None and config.notify.urls:
        yield make_job(NOTIFY, schedule.notify, vaults, "notify", *common)


def _common_options(file: Path) -> tuple[str, ...]:
    return ("--config", str(file), "--json")


@dataclass(frozen=True)
class DueRun:
    """A run that is due.

    Attributes:
        at: the latest due time.
        count: the number of due times that the run covers; 0 for a retry.
    """

    at: datetime
    count: int


@lru_cache  # the scheduler asks every second
def next_due_time(times: CronSchedule, moment: datetime) -> datetime:
    """Return the first due time after ``moment``, in UTC."""
    return next(_iter_due_times(times, moment))


def due_since(times: CronSchedule, handled_until: datetime, now: datetime) -> DueRun | None:
    """Return one run that covers all due times since ``handled_until``, or None."""
    beginning = max(handled_until, now - _LOOKBACK)
    due_times = _due_between(times, beginning, now)
    if not due_times and beginning != handled_until:
        due_times = _due_between(times, handled_until, now)  # an infrequent schedule, so a full scan is cheap
    return DueRun(due_times[-1], len(due_times)) if due_times else None


def clamp_handled_until(handled_until: datetime, now: datetime) -> datetime:
    """Return ``handled_until``, or ``now`` if the clock has since been corrected backward."""
    return now if handled_until - now > CLOCK_CORRECTION else handled_until


def _due_between(times: CronSchedule, begin: datetime, end: datetime) -> list[datetime]:
    due_times = []
    for moment in _iter_due_times(times, begin):
        if moment > end:
            break
        due_times.append(moment)
    return due_times


def _iter_due_times(times: CronSchedule, moment: datetime) -> Iterator[datetime]:
    last = moment.astimezone(UTC)
    for local in CronSim(times.cron, moment.astimezone(load_time_zone(times.zone))):
        # In a repeated hour, CronSim starts from the first occurrence. Skip times that are already past.
        utc = local.astimezone(UTC)
        if utc > last:
            last = utc
            yield utc
