"""Drop the databases that undos and restores have left on the servers, once they are unused for a week.

Such a database may have rows that no backup has. So it is first stored as an undo saves what it overwrites, and that
backup is restored in a test. A client, a replication slot or a write starts the week again.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from drkit.backup.create_point import create_point
from drkit.common import process
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import format_size, printable
from drkit.config.model import Config
from drkit.restore.scratch_database import load_backup
from drkit.sources.interfaces.source import Source, UnavailableSource
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import discover_kind
from drkit.sources.postgres.cnpg_databases import FailedSource
from drkit.sources.postgres.kind import Databases
from drkit.sources.postgres.leftover_databases import ServerLogin, Usage, list_logins
from drkit.sources.postgres.leftover_marks import setup_ids
from drkit.sources.postgres.leftover_record import KEPT_UNUSED, LeftoverDatabase, leftover_record
from drkit.steps.request import RestoreRequest
from drkit.vault.site import Site

_log = logging.getLogger(__name__)


class _Found(NamedTuple):
    login: ServerLogin
    database: LeftoverDatabase


def expire_databases(site: Site, clock: Clock, reporter: Reporter, *, plan: bool) -> None:
    """Bring the record up to date, and drop what has expired. A failure is a warning, and keeps the database.

    Args:
        plan: only report what would be dropped.
    """
    record = leftover_record(site.config.cluster.name)
    known = record.read()
    now = clock.now()
    found, is_complete = _find_databases(site.config, known, now)

    remaining = []
    for login, database in found:
        if now - database.unused_since < KEPT_UNUSED:
            remaining.append(database)
        elif plan:
            reporter.note(printable(f"database {database.name} would be backed up, and then dropped"))
        elif not _expire(site, login, database, clock, reporter):
            remaining.append(database)

    if not is_complete:  # the others may be on a server that has not answered
        found_names = {database.name for _, database in found}
        remaining += [database for database in known if database.name not in found_names]

    if remaining != known and not plan:
        with suppress(OSError):
            record.write(remaining)


def _find_databases(config: Config, known: list[LeftoverDatabase], now: datetime) -> tuple[list[_Found], bool]:
    """Return the leftovers as they are now, and whether all servers have answered."""
    try:
        sources = discover_kind(Databases(), start_discovery(config))
    except DrkitError as error:
        process.check_interrupt()
        _log.info("not looking for leftover databases: %s", error.message)
        return [], False

    earlier = {(database.server, database.name): database for database in known}
    is_complete = not any(isinstance(source, UnavailableSource | FailedSource) for source in sources)

    found: dict[tuple[str, str], _Found] = {}
    for login in list_logins(sources):
        try:
            usage_by_name = login.list_leftovers(setup_ids(config))
        except DrkitError as error:
            process.check_interrupt()
            _log.info("cannot list the leftover databases beside %s: %s", login.source.name, error.message)
            is_complete = False
            continue

        for name, usage in usage_by_name.items():
            key = (login.server, name)
            since = _unused_since(earlier.get(key), usage, now)
            database = LeftoverDatabase(
                name=name, size=usage.size, unused_since=since, server=login.server, writes=usage.writes
            )
            found.setdefault(key, _Found(login, database))

    return list(found.values()), is_complete


def _unused_since(earlier: LeftoverDatabase | None, usage: Usage, now: datetime) -> datetime:
    if earlier is None or usage.is_in_use or usage.writes != earlier.writes:
        return now
    return earlier.unused_since


def _expire(site: Site, login: ServerLogin, database: LeftoverDatabase, clock: Clock, reporter: Reporter) -> bool:
    """Save and drop a database, and return whether it is gone."""
    try:
        point = _save(site, login.source_for(database.name), clock, reporter)
        login.drop_unless_written(database.name, database.writes)
    except (DrkitError, OSError) as error:
        process.check_interrupt()
        reporter.warn(printable(f"database {database.name} has expired, but is kept: {error}"))
        return False

    reporter.note(printable(f"dropped database {database.name} ({format_size(database.size)}); backup {point} has it"))
    return True


def _save(site: Site, source: Source, clock: Clock, reporter: Reporter) -> str:
    """Return the id of a new backup from which all rows have come back, or raise ``DrkitError``."""
    point = create_point(site, [source], clock, reporter, before_undo=True).descriptor.id

    with load_backup(site, source.name, RestoreRequest(point=point), reporter) as loaded:
        if loaded.point.id != point:
            raise SourceFailed("its backup has failed")

    return point
