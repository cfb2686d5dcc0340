"""The scheduled jobs of a configuration, their commands and their due times.

Cron expressions use local time and follow Debian's cron(8). At a daylight saving change, a job with a fixed hour runs
exactly once: right after a skipped hour, or in the first of two repeated hours. A job whose minute or hour starts with
``*`` follows elapsed time.

``served`` is the latest due time that was handled. Only times between it and now are due, so downtime and clock changes
never repeat a run.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.schedule.timing import Times

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.config.model import Config
    from drkit.config.schedule import Job as JobSettings

BACKUP, VERIFY, VERIFY_DEEP, PRUNE, HARDEN, REAP, CHECK, DRILLS, REHEARSAL = KINDS = (
    "backup",
    "verify",
    "verify-deep",
    "prune",
    "harden",
    "reap",
    "check",
    "drills",
    "rehearsal",
)

THE_CLUSTER = "the cluster itself"
"""Used by drills and jobs that change the cluster. The spaces keep it distinct from vault names."""


@dataclass(frozen=True)
class Job:
    """A drkit command that runs on a schedule.

    Attributes:
        name: ``backup/VAULT`` for backups, otherwise the kind.
        kind: one of ``KINDS``.
        limit: the time limit in seconds.
        arguments: the command line after ``drkit``.
        uses: the vaults, and possibly ``CLUSTER_RESOURCE``, that the job needs exclusively.
    """

    name: str
    kind: str
    times: Times
    limit: float
    arguments: tuple[str, ...]
    uses: frozenset[str]

    @property
    def tried_again(self) -> bool:
        """Whether a transient error is retried before the next due time."""
        return self.kind in (BACKUP, VERIFY, VERIFY_DEEP, PRUNE)


def jobs(config: Config, file: Path) -> tuple[Job, ...]:
    """Return a backup job for each vault with a ``schedule``, then the jobs under ``schedule:``.

    Args:
        file: the absolute path of the configuration, which is passed to each command.
    """
    return (*_backups(config, file), *_others(config, file), *_check(config, file))


def one(config: Config, file: Path, name: str) -> Job | None:
    """Return a job by name. ``backup`` backs up everything on the schedule of the ``cluster`` vault."""
    if name == BACKUP:
        cluster_backup = next((job for job in _backups(config, file) if job.name == f"{BACKUP}/cluster"), None)
        all_vaults = frozenset(map(str, config.vaults))
        return cluster_backup and replace(cluster_backup, name=BACKUP, arguments=(BACKUP, *_common(file)), uses=all_vaults)
    return next((job for job in jobs(config, file) if job.name == name), None)


def _backups(config: Config, file: Path) -> Iterator[Job]:
    schedule = config.schedule
    for vault, settings in config.vaults.items():
        if settings.schedule is not None:
            times = Times(settings.schedule, schedule.time_zone)
            arguments = ("backup", vault, *_common(file))
            uses = frozenset(config.vaults_of(vault))
            yield Job(f"{BACKUP}/{vault}", BACKUP, times, schedule.limit, arguments, uses)


def _others(config: Config, file: Path) -> Iterator[Job]:
    schedule, vaults, cluster = config.schedule, frozenset(map(str, config.vaults)), frozenset({THE_CLUSTER})

    def make_job(kind: str, wanted: JobSettings, uses: frozenset[str], *arguments: str) -> Job:
        return Job(kind, kind, Times(wanted.cron, schedule.time_zone), wanted.limit or schedule.limit, arguments, uses)

    common = _common(file)
    if schedule.prune is not None:
        yield make_job(PRUNE, schedule.prune, vaults, "prune", *common)
    if schedule.verify is not None:
        yield make_job(VERIFY, schedule.verify, vaults, "verify", *common)
    if schedule.verify_deep is not None:
        yield make_job(VERIFY_DEEP, schedule.verify_deep, vaults, "verify", "--deep", *common)
    if schedule.harden is not None and config.patches:
        plan = ("--plan",) if schedule.harden.plan else ()
        yield make_job(HARDEN, schedule.harden, cluster, "harden", *plan, *common)
    if schedule.reap is not None and any(target.may_hold_rehearsals for target in config.clusters.values()):
        # Do not delete objects from the cluster while a drill measures it.
        yield make_job(REAP, schedule.reap, cluster, "restore", "--reap", *common)
    if schedule.drills is not None:
        # Drills disrupt the cluster, so no other job may run at the same time.
        yield make_job(DRILLS, schedule.drills, vaults | cluster, "drill", "run", "--suite", schedule.drills.suite, *common)
    if schedule.rehearsal is not None and schedule.rehearsal.to is None:
        # A lab has its own vaults.
        arguments = ("lab", "rehearse", "--mode", schedule.rehearsal.mode or "etcd", "--json")
        yield make_job(REHEARSAL, schedule.rehearsal, frozenset(), *arguments)
    elif schedule.rehearsal is not None:
        lifetime = f"{schedule.rehearsal.lifetime:.0f}s"
        command = ("restore", "--to", str(schedule.rehearsal.to), "--mode", "manifests", "--rehearsal", lifetime)
        # A rehearsal cannot lose data that the backup does not cover, such as an unlisted volume.
        yield make_job(REHEARSAL, schedule.rehearsal, vaults, *command, "--accept-data-loss", *common)


def _check(config: Config, file: Path) -> Iterator[Job]:
    schedule = config.schedule
    if schedule.check is not None and any(target.provider == "hetzner" for target in config.clusters.values()):
        times, limit = Times(schedule.check.cron, schedule.time_zone), schedule.check.limit or schedule.limit
        yield Job(CHECK, CHECK, times, limit, ("check", "--targets", *_common(file)), frozenset(config.vaults))


def _common(file: Path) -> tuple[str, ...]:
    return ("--config", str(file), "--json")
