"""Planning the steps that restore databases, without any I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

from drkit.common.errors import PreflightFailed
from drkit.steps.step_graph import DatabaseDetails, PlannedSource, RestorePlan, RolesDetails, Step
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.selection import RecoverySet, SelectedSource

ROLES = "roles"
CREATE = "create"
LOAD = "load"
SETTINGS = "settings"
ANALYZE = "analyze"
VERIFY = "verify"
RENAME_DATABASE = "rename-database"

_TITLES = {
    CREATE: "create a staging database, unless the database exists",
    LOAD: "load the dump into the staging database, or into the empty one",
    ANALYZE: "collect planner statistics",
    VERIFY: "compare row counts, and any checksums, with the backup",
    RENAME_DATABASE: "give the staging database its final name",
    SETTINGS: "restore the database's owner, privileges, settings and comment",
}


def match_database(source: str, databases: Sequence[str]) -> str | None:
    """Return the target database that matches a source's name or its last component (``…/docfast``)."""
    name = source.partition("/")[2]
    if name in databases:
        return name
    last = name.rpartition("/")[2]
    return last if last in databases else None


def is_maintenance(source: str) -> bool:
    """Return whether a source is the ``postgres`` maintenance database of a CloudNativePG cluster."""
    kind, *_, name = source.split("/")
    return kind == "database" and name == "postgres" and source.count("/") > 1


def is_empty_maintenance(source: SourceEntry) -> bool:
    """Return whether the source is an unused ``postgres`` database, which every new cluster already has."""
    fingerprint = source.details["fingerprint"]
    used = fingerprint.get("tables") or fingerprint.get("sequences") or fingerprint.get("large_objects")
    return is_maintenance(source.name) and not used


def build_database_plan(
    target: str, databases: Sequence[str], selection: RecoverySet, roles_from: Sequence[SelectedSource], now: datetime
) -> RestorePlan:
    """Return the plan that restores the databases of a recovery set.

    Args:
        databases: the names of the target's databases.
        roles_from: the ``globals`` sources that provide the roles.

    Raises:
        PreflightFailed: a source matches no target database, or several sources match the same one.
    """
    dumps = [item for item in selection.chosen if item.source.kind == "database"]
    matches = {item.source.name: match_database(item.source.name, databases) for item in dumps}
    included = [item for item in dumps if matches[item.source.name] or not is_maintenance(item.source.name)]
    # If only the maintenance database was requested, report it as unmatched instead of skipping it.
    included = included or dumps
    destinations = {item.source.name: matches[item.source.name] for item in included}
    skipped = matches.keys() - destinations.keys()
    _require_unique_destinations(target, databases, destinations)
    all_roles = any(item.source.kind == "globals" for item in selection.chosen)
    steps: list[Step] = []
    for item in roles_from:
        # Run these in sequence: if two servers had a role with the same name, the first one wins.
        steps.append(roles_step(item.source.name, all_roles=all_roles, needs=tuple(step.id for step in steps[-1:])))
    needs = tuple(step.id for step in steps)
    sizes = {item.source.name: item.source.size for item in included}
    for name, database in destinations.items():
        steps += build_database_steps(name, str(database), sizes[name], needs)
    warnings = [f"{name} is skipped: target {target} has no database for it" for name in sorted(skipped)]
    return RestorePlan(
        target,
        tuple(steps),
        planned_sources((*roles_from, *included), now),
        (*selection.warnings, *warnings),
        skipped=tuple(sorted(skipped)),
    )


def _require_unique_destinations(target: str, databases: Sequence[str], destinations: dict[str, str | None]) -> None:
    if unmatched := [name for name, database in destinations.items() if database is None]:
        raise PreflightFailed(
            f"target {target} has no database for {', '.join(unmatched)} (it has: {', '.join(databases) or 'none'})",
            f"add it to targets.{target}.databases, or choose what to restore with --only",
        )
    if duplicates := sorted(str(database) for database, count in Counter(destinations.values()).items() if count > 1):
        raise PreflightFailed(
            f"more than one source would go to {', '.join(duplicates)} of target {target}",
            "choose one of them with --only",
        )


def owner_code_warnings(
    restore_plan: RestorePlan, sources: Iterable[SourceEntry], users: Mapping[str, str]
) -> list[str]:
    """Warn about dumps that are loaded through a connection string and may hold code of other roles than its user.

    A plan does not connect, so it cannot know whether ``drkit.sources.postgres.load.load_role`` will be available.

    Args:
        users: the user in the connection string of each of the target's databases.
    """
    by_dsn = {
        step.details.source: users.get(step.details.database, "")
        for step in restore_plan.steps
        if step.action == LOAD and isinstance(step.details, DatabaseDetails)
    }
    names = [
        source.name
        for source in sources
        if source.kind == "database"
        and source.name in by_dsn
        and set(source.details.get("owners", source.details.get("roles", ()))) - {by_dsn.get(source.name)}
    ]
    if not names:
        return []
    warning = (
        f"loading {', '.join(names)} runs code of the database's owners with the privileges of the restoring user, "
        "unless that user is a superuser and pg_hba.conf lets a new role log in with a password"
    )
    return [warning]


def planned_sources(sources: Iterable[SelectedSource], now: datetime) -> tuple[PlannedSource, ...]:
    """Describe the selected sources for a plan, with their ages."""
    return tuple(
        PlannedSource(
            item.source.name, item.point.id, round((now - item.point.created).total_seconds()), item.source.size
        )
        for item in sources
    )


def roles_step(source: str, *, all_roles: bool, needs: tuple[str, ...] = ()) -> Step:
    """Return the step that creates a source's roles: all of them, or those that the databases need."""
    return Step(f"{ROLES} {source}", ROLES, "create missing roles", needs, RolesDetails(source=source, all=all_roles))


def build_database_steps(source: str, database: str, size: int, needs: tuple[str, ...]) -> list[Step]:
    """Return the steps that restore one database. It is verified before it gets its final name.

    Args:
        database: the database's name in the target.
        size: the source's size in bytes.
        needs: the ids of the steps that must finish first.
    """
    loaded = (f"{LOAD} {database}",)
    dependencies = {
        CREATE: needs,
        LOAD: (f"{CREATE} {database}",),
        ANALYZE: loaded,
        VERIFY: loaded,
        RENAME_DATABASE: (f"{ANALYZE} {database}", f"{VERIFY} {database}"),
        SETTINGS: (f"{RENAME_DATABASE} {database}",),
    }
    details = DatabaseDetails(database=database, source=source, size=size)
    return [
        Step(f"{action} {database}", action, title, dependencies[action], details) for action, title in _TITLES.items()
    ]
