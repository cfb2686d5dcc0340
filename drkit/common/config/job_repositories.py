"""The databases of each CronJob. If there are several such jobs, each writes to a repository of its own."""

from __future__ import annotations

from dataclasses import dataclass

from drkit.common.config.model import Config
from drkit.common.config.sections import DATABASES, CnpgDatabase, Database


@dataclass(frozen=True, kw_only=True)
class DatabaseGroup:
    """The databases of one CronJob. ``namespace`` is empty for those that are reached by connection string."""

    namespace: str
    databases: tuple[Database, ...]
    repository_suffix: str


def group_databases(config: Config) -> list[DatabaseGroup]:
    """Group the databases by namespace, external ones last."""
    by_namespace: dict[str, list[Database]] = {}
    for database in config.databases:
        namespace = database.cluster.namespace if isinstance(database, CnpgDatabase) else ""
        by_namespace.setdefault(namespace, []).append(database)
    return [
        DatabaseGroup(
            namespace=namespace,
            databases=tuple(by_namespace[namespace]),
            repository_suffix=f"-{namespace or 'external-databases'}" if len(by_namespace) > 1 else "",
        )
        for namespace in sorted(by_namespace, key=lambda name: (not name, name))
    ]


def job_repositories(config: Config) -> dict[str, str]:
    """Map the vault name of each job's own repository to its parent vault. Usually there are none."""
    if DATABASES not in config.vaults or config.vaults[DATABASES].schedule is None:
        return {}
    return {
        f"{vault}{group.repository_suffix}": vault
        for group in group_databases(config)
        for vault in config.vaults
        if group.repository_suffix and any(vault in database.vaults for database in group.databases)
    }
