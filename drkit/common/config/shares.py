"""The distribution of databases across the pods of CronJobs, each of which writes to a repository of its own."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from drkit.common.config.model import Config
from drkit.common.config.sections import DATABASES, CnpgDatabase, Database, source_matches, source_names


@dataclass(frozen=True, kw_only=True)
class DatabaseGroup:
    """The databases of one CronJob.

    Attributes:
        namespace: empty for databases that are reached by connection string.
        shares: the databases of each pod.
        repositories: the suffix of each pod's repository.
    """

    namespace: str
    shares: tuple[tuple[Database, ...], ...]
    repositories: tuple[str, ...]


def group_databases(
    config: Config, sizes: Mapping[str, int], previous_shares: Mapping[str, int]
) -> list[DatabaseGroup]:
    """Group the databases by namespace, external ones last. See ``assign_shares`` for the arguments."""
    by_namespace: dict[str, list[Database]] = {}
    for database in config.databases:
        namespace = database.cnpg.partition("/")[0] if isinstance(database, CnpgDatabase) else ""
        by_namespace.setdefault(namespace, []).append(database)
    groups = []
    for namespace in sorted(by_namespace, key=lambda name: (not name, name)):
        shares = _split_databases(by_namespace[namespace], config.cronjobs.shares, sizes, previous_shares)
        suffix = f"-{namespace or 'external-databases'}" if len(by_namespace) > 1 else ""
        suffixes = tuple(f"{suffix}-{index}" if len(shares) > 1 else suffix for index in range(len(shares)))
        groups.append(DatabaseGroup(namespace=namespace, shares=shares, repositories=suffixes))
    return groups


def share_repositories(config: Config) -> dict[str, str]:
    """Map the vault name of each per-pod repository to its parent vault.

    There is one for each share, and for each namespace if several have databases. Usually there are none.
    """
    if DATABASES not in config.vaults or config.vaults[DATABASES].schedule is None:
        return {}
    return {
        f"{vault}{suffix}": vault
        for group in group_databases(config, {}, {})
        for databases, suffix in zip(group.shares, group.repositories, strict=True)
        for vault in config.vaults
        if suffix and any(vault in database.vaults for database in databases)
    }


def _split_databases(
    databases: list[Database], shares: int, sizes: Mapping[str, int], previous_shares: Mapping[str, int]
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
    assigned = assign_shares(source_sizes, min(shares, len(source_sizes)), previous_shares)  # no idle pods
    return tuple(_merge_by_cluster([by_source[name] for name in share]) for share in assigned)


def _size(name: str, sizes: Mapping[str, int]) -> int:
    return sum(size for source, size in sizes.items() if source_matches(source, name))


def _merge_by_cluster(databases: list[Database]) -> tuple[Database, ...]:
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


def assign_shares(
    sizes: Mapping[str, int], shares: int, previous_shares: Mapping[str, int]
) -> tuple[tuple[str, ...], ...]:
    """Distribute databases across shares and return the names in each.

    A database stays in its share, whose repository already has its data. If a share grows too large, its smallest
    databases move, which minimizes uploads. New and moved databases go to the smallest share, largest first. No share
    exceeds the average size plus the largest database.

    Args:
        sizes: bytes by name; 0 if unknown.
        shares: at least 1.
        previous_shares: the earlier assignment. Obsolete entries are ignored.
    """
    # Multiplied by the number of shares to avoid floating-point rounding.
    scaled_limit = sum(sizes.values()) + shares * max(sizes.values(), default=0)
    by_size = sorted(sizes, key=lambda name: (-sizes[name], name))
    assigned: list[list[str]] = [[] for _ in range(shares)]
    loads = [0] * shares
    unassigned = []
    for name in by_size:
        share = previous_shares.get(name, shares)
        if 0 <= share < shares and (loads[share] + sizes[name]) * shares <= scaled_limit:
            assigned[share].append(name)
            loads[share] += sizes[name]
        else:
            unassigned.append(name)
    for name in unassigned:
        # Databases of unknown size are balanced by count.
        share = min(range(shares), key=lambda index: (loads[index], len(assigned[index]), index))
        assigned[share].append(name)
        loads[share] += sizes[name]
    return tuple(tuple(sorted(names)) for names in assigned)
