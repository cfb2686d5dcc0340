"""The CronJobs that a configuration needs, and the distribution of databases across their pods."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from drkit.config.model import DATABASES as DATABASES_VAULT
from drkit.config.model import LOCAL, CnpgDatabase, is_of, source_names
from drkit.cronjobs.shares import share_out
from drkit.errors import ConfigurationError
from drkit.schedule import jobs as scheduled

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.config.model import Config, Database
    from drkit.schedule.timing import Times

COMPONENTS = ("databases", "external-databases", "everything", "prune", "verify", "verify-deep", "drills")
DATABASES, EXTERNAL, EVERYTHING, PRUNE, VERIFY, VERIFY_DEEP, DRILLS = COMPONENTS
"""``databases`` run in the cluster; ``external-databases`` are reached by connection string."""
BACK_UP_DATABASES: Final = frozenset({DATABASES, EXTERNAL})
OF_VAULTS: Final = frozenset({PRUNE, VERIFY, VERIFY_DEEP})
"""The components that access only the vaults."""
WITHOUT_API: Final = OF_VAULTS | {EXTERNAL}
_MAX_SUFFIX: Final = 30
"""A CronJob's name has at most 52 characters, and an Indexed Job needs some of them for host names."""
_WHOLE: Final = {scheduled.PRUNE: PRUNE, scheduled.VERIFY: VERIFY, scheduled.VERIFY_DEEP: VERIFY_DEEP} | {
    scheduled.DRILLS: DRILLS
}
"""The job kinds that map to exactly one CronJob.

Some kinds cannot run in a pod: ``harden`` needs write access to the cluster and its servers, ``reap`` needs the tokens
of restore targets, and ``rehearsal`` needs a container engine.
"""


@dataclass(frozen=True)
class Job:
    """One CronJob.

    Attributes:
        component: one of ``COMPONENTS``; determines the permissions.
        scheduled: the name of the ``drkit schedule`` job that it runs.
        kind: the kind of that job.
        limit: the time limit in seconds.
        databases: the databases to back up, per pod. Most jobs have one pod.
        repositories: the suffix of the vault's repository, per pod.
        suffix: distinguishes the names of database jobs if several namespaces have databases.
    """

    component: str
    namespace: str
    scheduled: str
    kind: str
    times: Times
    limit: float
    databases: tuple[tuple[Database, ...], ...]
    repositories: tuple[str, ...] = ("",)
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
    def place(self) -> str:
        """The job's unique directory in the overlay."""
        return f"{self.component}-{self.database_namespaces[0] if self.component == DATABASES else self.namespace}"

    @property
    def database_namespaces(self) -> list[str]:
        """The namespaces in which the job needs a Role."""
        return sorted({database.cnpg.partition("/")[0] for database in self.named_clusters})

    @property
    def named_clusters(self) -> tuple[CnpgDatabase, ...]:
        return tuple(database for share in self.databases for database in share if isinstance(database, CnpgDatabase))

    @property
    def is_shared(self) -> bool:
        """Whether several pods split the databases, and an extra pod seals the recovery point."""
        return len(self.databases) > 1

    @property
    def uses_api(self) -> bool:
        return self.component not in WITHOUT_API


def jobs(config: Config, sizes: Mapping[str, int], before: Mapping[str, int]) -> tuple[Job, ...]:
    """Return the CronJobs for a configuration.

    Each namespace with databases gets its own job, so that no job can read two. Several such jobs also get separate
    repositories, because retention would otherwise treat each job's points as complete.

    Args:
        sizes: database sizes in bytes, by source name.
        previous_shares: the share of each database in the previous rendering.

    Raises:
        ConfigurationError: no backup is scheduled, or the configuration cannot work in pods.
    """
    _see_possible(config)
    planned: list[Job] = []
    for job in scheduled.jobs(config, Path()):
        timing = (job.times, job.limit)
        if job.name == f"{scheduled.BACKUP}/databases":
            planned += _database_jobs(config, job, sizes, before)
        elif job.kind == scheduled.BACKUP:
            databases = tuple(config.databases)
            planned.append(Job(EVERYTHING, config.cronjobs.namespace, scheduled.BACKUP, job.kind, *timing, (databases,)))
        elif job.kind in _WHOLE:
            component = _WHOLE[job.kind]
            databases = () if component in OF_VAULTS else tuple(config.databases)
            planned.append(Job(component, config.cronjobs.namespace, job.name, job.kind, *timing, (databases,)))
    if not any(job.kind == scheduled.BACKUP for job in planned):
        raise ConfigurationError("vaults: no backup is scheduled", 'set vaults: {cluster: {…, schedule: "0 3 * * *"}}')
    return tuple(sorted(planned, key=lambda job: COMPONENTS.index(job.component)))


def left_out(config: Config) -> dict[str, str]:
    """Return a hint for each scheduled job that no CronJob runs, by job name."""
    hints: dict[str, str] = {}
    for job in scheduled.jobs(config, Path()):
        if job.kind not in {scheduled.BACKUP, *_WHOLE}:
            hints[job.name] = f"run it on a host with drkit schedule once {job.name}"
        elif job.name == f"{scheduled.BACKUP}/databases" and not config.databases:
            # A host discovers CloudNativePG clusters, but a pod has permissions only for configured ones.
            hints[job.name] = "list the databases in drkit.yaml: databases: [{cnpg: NAMESPACE/NAME}]"
    return hints


def _see_possible(config: Config) -> None:
    """Raise ``ConfigurationError`` for settings that cannot work, or are unsafe, in a pod."""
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
        if isinstance(database, CnpgDatabase) and database.cnpg.startswith(f"{config.cronjobs.namespace}/"):
            raise ConfigurationError(
                f"cronjobs.namespace: the administrators of {database.cnpg} could read the credentials of all vaults",
                "choose a namespace that only drkit uses",
            )
    if config.schedule.drills is not None and config.drills.watchdog == LOCAL:
        raise ConfigurationError(
            "drills.watchdog: local: the watchdog would die with the pod and leave the server powered off",
            "set it to a host with SSH access; if a drill targets that host, another node takes over",
        )
    if config.cronjobs.shares > 1 and any(entry.vaults != [DATABASES_VAULT] for entry in config.databases):
        raise ConfigurationError(
            f"cronjobs.shares: databases that are split across pods can only use the vault {DATABASES_VAULT}",
            "remove databases[].vaults or cronjobs.shares",
        )


def used_vaults(config: Config, job: Job, databases: Iterable[Database]) -> tuple[str, ...]:
    """Return the vaults that a pod with these databases needs."""
    if job.component in OF_VAULTS:
        return tuple(config.vaults)
    if job.component not in BACK_UP_DATABASES:
        return tuple(name for name in config.vaults if name not in config.shares)
    referenced = {name for database in databases for name in database.vaults}
    return tuple(name for name in config.vaults if name in referenced)


def repositories(config: Config) -> dict[str, str]:
    """Map the vault name of each per-pod repository to its parent vault.

    There is one for each share, and for each namespace if several have databases. Usually there are none.
    """
    backup_job = scheduled.one(config, Path(), f"{scheduled.BACKUP}/databases")
    planned = [] if backup_job is None else _database_jobs(config, backup_job, {}, {})
    return {
        f"{name}{suffix}": name
        for job in planned
        for databases, suffix in zip(job.databases, job.repositories, strict=True)
        if suffix
        for name in used_vaults(config, job, databases)
    }


def _database_jobs(config: Config, of: scheduled.Job, sizes: Mapping[str, int], before: Mapping[str, int]) -> list[Job]:
    grouped: dict[tuple[str, str], list[Database]] = {}
    for database in config.databases:
        external_key = (EXTERNAL, config.cronjobs.namespace)
        key = (DATABASES, database.cnpg.partition("/")[0]) if isinstance(database, CnpgDatabase) else external_key
        grouped.setdefault(key, []).append(database)
    planned = []
    several = sum(component == DATABASES for component, _ in grouped) > 1
    for (component, namespace), databases in sorted(grouped.items()):
        shares = _dealt(databases, config.cronjobs.shares, sizes, before)
        repository_suffix = f"-{namespace if component == DATABASES else component}" if len(grouped) > 1 else ""
        repositories = tuple(f"{repository_suffix}-{index}" if len(shares) > 1 else repository_suffix for index in range(len(shares)))
        suffix = _suffix(namespace) if several and component == DATABASES else ""
        # Never in the databases' namespace: its administrators could read the job's Secret.
        planned.append(
            Job(component, config.cronjobs.namespace, of.name, of.kind, of.times, of.limit, shares, repositories, suffix)
        )
    return planned


def _suffix(namespace: str) -> str:
    if len(namespace) < _MAX_SUFFIX:
        return f"-{namespace}"
    return f"-{namespace[:20]}-{hashlib.sha256(namespace.encode()).hexdigest()[:8]}"


def _dealt(
    databases: list[Database], shares: int, sizes: Mapping[str, int], before: Mapping[str, int]
) -> tuple[tuple[Database, ...], ...]:
    """Return the databases of each pod. A cluster is split only if its databases are listed by name."""
    if shares == 1:
        return (tuple(databases),)
    by_source: dict[str, Database] = {}
    for database in databases:
        if isinstance(database, CnpgDatabase) and database.databases is not None:
            for name in database.databases:
                entry = database.model_copy(update={"databases": [name]})
                by_source[source_names(entry)[0]] = entry
        else:
            by_source[source_names(database)[0]] = database
    source_sizes = {name: _size(name, sizes) for name in by_source}
    assigned = share_out(source_sizes, min(shares, len(source_sizes)), before)  # no idle pods
    return tuple(_together([by_source[name] for name in share]) for share in assigned)


def _size(name: str, sizes: Mapping[str, int]) -> int:
    return sum(size for source, size in sizes.items() if is_of(source, name))


def _together(databases: list[Database]) -> tuple[Database, ...]:
    merged: dict[str, Database] = {}
    for database in databases:
        key = database.cnpg if isinstance(database, CnpgDatabase) else database.name
        existing = merged.get(key)
        if isinstance(existing, CnpgDatabase) and isinstance(database, CnpgDatabase):
            names = [*(existing.databases or ()), *(database.databases or ())]
            merged[key] = existing.model_copy(update={"databases": sorted(names)})
        else:
            merged[key] = database
    return tuple(merged.values())
