"""Load a database's backup into a scratch server, in which the user can look around. Only the backups are read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from drkit.cluster.sql.connection import Dsn
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.common.progress import Reporter
from drkit.restore.engine.open_backups import Backups, open_backups
from drkit.restore.engine.prepare import prepare, recovering
from drkit.restore.engine.way import EXTRACTION
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.postgres.kind import Databases
from drkit.sources.postgres.verify_dump import usable_database
from drkit.sources.selectors import expand_selector, known_sources
from drkit.steps.request import RestoreRequest
from drkit.vault.points.model import Point
from drkit.vault.points.selection import SelectedSource
from drkit.vault.site import Site

_PREFIX = f"{Databases.name}/"


class LoadedBackup(NamedTuple):
    """A database in a running scratch server, and the backup that it has."""

    dsn: Dsn
    source: str
    point: Point


@contextmanager
def load_backup(site: Site, name: str, request: RestoreRequest, reporter: Reporter) -> Iterator[LoadedBackup]:
    """Yield the database as of ``request.point`` or ``request.at``. Leaving the block deletes the server.

    Only a time is recovered from the WAL, if that is archived. Otherwise this loads a dump.

    Args:
        name: as the user has typed it; empty for the only database.

    Raises:
        UsageError: the name means several databases.
        DrkitError: there is no such backup, it is damaged, or this machine cannot load it.
    """
    with ExitStack() as stack:
        if request.at:
            backups, choice = _recover(site, name, request, reporter, stack)
        else:
            backups = open_backups(site, request, reporter)
            choice = _choose_dump(backups, name, request)

        for warning in dict.fromkeys(backups.warnings):
            reporter.warn(warning)

        entry = backups.archives([choice])[choice.source.name]
        with reporter.task(f"loading {entry.name} of {choice.point.id}") as task:
            call = VerifyCall(
                entry=entry,
                descriptor=backups.descriptor(choice.point),
                vault=backups.vaults[entry.vault],
                config=site.config,
                reporter=reporter,
                task=task,
            )
            dsn = stack.enter_context(usable_database(call))

        yield LoadedBackup(dsn, entry.name, choice.point)


def _selector(name: str) -> str:
    return _PREFIX + name.removeprefix(_PREFIX) if name else Databases.name


def _choose_dump(backups: Backups, name: str, request: RestoreRequest) -> SelectedSource:
    selection = backups.select(request, expand_selector(_selector(name), known_sources(backups.catalog.points)))
    backups.warnings.extend(selection.warnings)

    return _only_database(selection.chosen, name)


def _recover(
    site: Site, name: str, request: RestoreRequest, reporter: Reporter, stack: ExitStack
) -> tuple[Backups, SelectedSource]:
    if name:
        selector = _selector(name)
    else:  # a recovery takes long, so several databases are refused before it
        newest = RestoreRequest()
        selector = _choose_dump(open_backups(site, newest, reporter), name, newest).source.name

    preparation = prepare(site, request.replace(only=(selector,)), EXTRACTION, reporter)
    plan = stack.enter_context(recovering(preparation))

    backups = preparation.backups
    backups.warnings.extend(plan.warnings)
    return backups, _only_database(backups.planned(plan), name)


def _only_database(chosen: Iterable[SelectedSource], name: str) -> SelectedSource:
    databases = [choice for choice in chosen if choice.source.kind == Databases.name]

    # Every server has the database postgres, which is rarely the application's.
    of_applications = [choice for choice in databases if not choice.source.name.endswith("/postgres")]
    candidates = of_applications or databases

    if len(candidates) == 1:
        return candidates[0]
    if not candidates:
        raise NoSuchPoint("found no backup of a PostgreSQL database", "drkit backups")

    names = ", ".join(choice.source.name for choice in candidates)
    problem = f"{name} means several databases" if name else "the backups have several databases"
    raise UsageError(problem, f"name one of: {names}")
