"""The CronJobs that a configuration needs."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, tzinfo
from pathlib import Path
from typing import Final

from cronsim import CronSim

from drkit.common.config.job_repositories import group_databases
from drkit.common.config.model import Config
from drkit.common.config.sections import LOCAL_WATCHDOG, CnpgDatabase, Database
from drkit.common.config.time_formats import load_time_zone
from drkit.common.errors import ConfigurationError
from drkit.service.monitor import job_events
from drkit.service.schedule.jobs import CronSchedule, ScheduledJob, configured_jobs

COMPONENTS = ("databases", "external-databases", "everything", "prune", "verify", "verify-deep", "drills")
DATABASES, EXTERNAL, EVERYTHING, PRUNE, VERIFY, VERIFY_DEEP, DRILLS = COMPONENTS
"""``databases`` run in the cluster; ``external-databases`` are reached by connection string."""
DATABASE_COMPONENTS: Final = frozenset({DATABASES, EXTERNAL})
VAULT_COMPONENTS: Final = frozenset({PRUNE, VERIFY, VERIFY_DEEP})
"""The components that access only the vaults."""
WITHOUT_API: Final = VAULT_COMPONENTS | {EXTERNAL}
_MAX_SUFFIX: Final = 30
"""A CronJob's name has at most 52 characters."""
_COMPONENT_BY_KIND: Final = {
    job_events.PRUNE: PRUNE,
    job_events.VERIFY: VERIFY,
    job_events.VERIFY_DEEP: VERIFY_DEEP,
    job_events.DRILLS: DRILLS,
}
"""The job kinds that map to exactly one CronJob.

Some kinds cannot run in a pod: ``harden`` needs write access to the cluster and its servers, ``reap`` needs the tokens
of restore targets, and ``rehearsal`` needs a container engine.
"""

_DAY = timedelta(days=1)
_DAYS_AHEAD = 366


@dataclass(frozen=True)
class CronJobSpec:
    """One CronJob.

    Attributes:
        component: one of ``COMPONENTS``; determines the permissions.
        job_name: the name of the ``drkit schedule`` job that it runs.
        kind: the kind of that job.
        limit: the time limit in seconds.
        databases: the databases to back up.
        repository_suffix: is appended to the names and addresses of the job's vaults.
        suffix: distinguishes the names of database jobs if several namespaces have databases.
    """

    component: str
    namespace: str
    job_name: str
    kind: str
    times: CronSchedule
    limit: float
    databases: tuple[Database, ...]
    repository_suffix: str = ""
    suffix: str = ""

    @property
    def name(self) -> str:
        """The name of the CronJob and its related objects."""
        return self.base_name + self.suffix

    @property
    def base_name(self) -> str:
        """The name in the kustomize base, which patches refer to."""
        return f"drkit-{self.component}"

    @property
    def directory(self) -> str:
        """The job's unique directory in the overlay."""
        return f"{self.component}-{self.database_namespaces[0] if self.component == DATABASES else self.namespace}"

    @property
    def database_namespaces(self) -> list[str]:
        """The namespaces in which the job needs a Role."""
        return sorted({database.cluster.namespace for database in self.cnpg_databases})

    @property
    def cnpg_databases(self) -> tuple[CnpgDatabase, ...]:
        return tuple(database for database in self.databases if isinstance(database, CnpgDatabase))

    @property
    def uses_api(self) -> bool:
        return self.component not in WITHOUT_API


def plan_cronjobs(config: Config) -> tuple[CronJobSpec, ...]:
    """Return the CronJobs for a configuration.

    Each namespace with databases gets its own job, so that no job can read two. Several such jobs also get separate
    repositories, because retention would otherwise treat each job's points as complete.

    Raises:
        ConfigurationError: no backup is scheduled, or the configuration cannot work in pods.
    """
    _check_supported(config)
    planned: list[CronJobSpec] = []
    for job in configured_jobs(config, Path(), in_pods=True):
        timing = (job.times, job.limit)
        if job.name == f"{job_events.BACKUP}/databases":
            planned += _database_jobs(config, job)
        elif job.kind == job_events.BACKUP:
            databases = tuple(config.databases)
            planned.append(
                CronJobSpec(EVERYTHING, config.cronjobs.namespace, job_events.BACKUP, job.kind, *timing, databases)
            )
        elif job.kind in _COMPONENT_BY_KIND:
            component = _COMPONENT_BY_KIND[job.kind]
            databases = () if component in VAULT_COMPONENTS else tuple(config.databases)
            planned.append(CronJobSpec(component, config.cronjobs.namespace, job.name, job.kind, *timing, databases))
    if not any(job.kind == job_events.BACKUP for job in planned):
        raise ConfigurationError("vaults: no backup is scheduled", 'set vaults: {cluster: {…, schedule: "0 3 * * *"}}')
    return tuple(sorted(planned, key=lambda job: COMPONENTS.index(job.component)))


def unsupported_jobs(config: Config) -> dict[str, str]:
    """Return a hint for each scheduled job that no CronJob runs, by job name."""
    hints: dict[str, str] = {}
    for job in configured_jobs(config, Path(), in_pods=True):
        if job.kind not in {job_events.BACKUP, *_COMPONENT_BY_KIND}:
            hints[job.name] = f"run it on a host with drkit schedule once {job.name}"
        elif job.name == f"{job_events.BACKUP}/databases" and not config.databases:
            # A host discovers CloudNativePG clusters, but a pod has permissions only for configured ones.
            hints[job.name] = "list the databases in drkit.yaml: databases: [{cnpg: NAMESPACE/NAME}]"
    return hints


def _check_supported(config: Config) -> None:
    """Raise ``ConfigurationError`` for settings that cannot work, or are unsafe, in a pod."""
    if config.wal_databases:
        raise ConfigurationError(
            "continuous: true needs a process that runs all the time, which a CronJob is not",
            "use drkit schedule run on a host outside the cluster",
        )
    for name, vault in config.vaults.items():
        if not vault.is_remote:
            raise ConfigurationError(
                f"vaults.{name}.url: a local repository would be lost with the pod; expected ssh://USER@HOST:PORT/./PATH",
                "render from a configuration with remote vaults",
            )
        if vault.ssh.jump is not None:
            # OpenSSH does not apply command-line key options to the jump host.
            raise ConfigurationError(
                f"vaults.{name}.ssh.jump: a jump host needs the user's ~/.ssh, which a pod does not have",
                "render from a configuration whose vaults need no jump host",
            )
    for database in config.databases:
        if isinstance(database, CnpgDatabase) and database.cluster.namespace == config.cronjobs.namespace:
            raise ConfigurationError(
                f"cronjobs.namespace: the administrators of {database.cnpg} could read the credentials of all vaults",
                "choose a namespace that only drkit uses",
            )
    if config.schedule.drills is not None and config.drills.watchdog == LOCAL_WATCHDOG:
        raise ConfigurationError(
            "drills.watchdog: local: the watchdog would die with the pod and leave the server powered off",
            "set it to a host with SSH access; if a drill targets that host, another node takes over",
        )


def used_vaults(config: Config, job: CronJobSpec) -> tuple[str, ...]:
    """Return the vaults that a job needs."""
    if job.component in VAULT_COMPONENTS:
        return tuple(config.vaults)
    if job.component not in DATABASE_COMPONENTS:
        return tuple(name for name in config.vaults if name not in config.derived_vaults)
    referenced = {name for database in job.databases for name in database.vaults}
    return tuple(name for name in config.vaults if name in referenced)


def _database_jobs(config: Config, backup: ScheduledJob) -> list[CronJobSpec]:
    groups = group_databases(config)
    several = sum(bool(group.namespace) for group in groups) > 1
    planned = []
    for group in groups:
        component = DATABASES if group.namespace else EXTERNAL
        suffix = _suffix(group.namespace) if several and group.namespace else ""
        # Never in the databases' namespace: its administrators could read the job's Secret.
        planned.append(
            CronJobSpec(
                component,
                config.cronjobs.namespace,
                backup.name,
                backup.kind,
                backup.times,
                backup.limit,
                group.databases,
                group.repository_suffix,
                suffix,
            )
        )
    return planned


def _suffix(namespace: str) -> str:
    if len(namespace) < _MAX_SUFFIX:
        return f"-{namespace}"
    return f"-{namespace[:20]}-{hashlib.sha256(namespace.encode()).hexdigest()[:8]}"


def daylight_saving_warnings(jobs: Iterable[CronJobSpec], now: datetime) -> tuple[str, ...]:
    """Return a warning for each job whose time falls into a daylight saving gap within a year.

    Kubernetes skips such a run (github.com/robfig/cron, "Time zones"), whereas ``drkit schedule`` runs it right after
    the gap.
    """
    gaps = ((job, first_skipped_time(job.times, now)) for job in jobs)
    return tuple(
        f"{job.name}: Kubernetes will not run it when clocks in {job.times.zone} skip {at}; choose another hour"
        for job, at in gaps
        if at
    )


def first_skipped_time(times: CronSchedule, now: datetime) -> str:
    """Return the first scheduled local time within a year that does not exist, or an empty string.

    Schedules with a wildcard hour are ignored, since their next run follows soon.
    """
    if times.cron.split()[1].startswith("*"):
        return ""
    zone = load_time_zone(times.zone)
    missing = (
        moment
        for day in _transition_days(zone, now)
        for moment in _times_on_day(times, day)
        if not _time_exists(moment, zone)
    )
    return next((f"{moment:%Y-%m-%d %H:%M}" for moment in missing), "")


def _transition_days(zone: tzinfo, now: datetime) -> Iterator[datetime]:
    """Yield the midnight of each day on which the UTC offset changes."""
    midnight = datetime.combine(now.astimezone(zone), time())
    for day in (midnight + number * _DAY for number in range(_DAYS_AHEAD)):
        if day.replace(tzinfo=zone).utcoffset() != (day + _DAY).replace(tzinfo=zone).utcoffset():
            yield day


def _times_on_day(times: CronSchedule, day: datetime) -> Iterator[datetime]:
    """Yield the scheduled local times of a day, including nonexistent ones."""
    for moment in CronSim(times.cron, day - timedelta(minutes=1)):
        if moment >= day + _DAY:
            return
        yield moment


def _time_exists(at: datetime, zone: tzinfo) -> bool:
    from_utc = at.replace(tzinfo=zone).astimezone(UTC).astimezone(zone)
    return from_utc.replace(tzinfo=None) == at
