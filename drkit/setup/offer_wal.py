"""The step of ``drkit init`` that offers WAL archiving for each PostgreSQL server on which it can work.

The answer is written to the server's entry as ``continuous``, so the question is asked once. A server on which
archiving cannot work gets a note with the reason, and is probed again by the next ``drkit init``.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

from drkit.cluster.kube.api import KubeClient
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding, Severity
from drkit.config import loader
from drkit.config.model import Config
from drkit.config.sections import WAL, CnpgDatabase, Database, DsnDatabase, source_prefix
from drkit.service.schedule.install_service import can_run_scheduler
from drkit.setup.complete_config import Ask
from drkit.sources.interfaces.source_discovery import DiscoveryCall, start_discovery
from drkit.sources.kinds import discover_kind
from drkit.sources.postgres.cnpg_databases import CnpgDatabaseSource
from drkit.sources.postgres.kind import Databases
from drkit.sources.postgres.pod_databases import PodDatabaseSource
from drkit.sources.postgres.wal.enable import DEFAULT_LIMIT, SLOT_LIMIT, probe_archiving, set_slot_limit

_log = logging.getLogger(__name__)


def offer_wal_archiving(file: Path, ask: Ask) -> Iterator[Finding]:
    """Ask about each server whose entry does not say ``continuous`` yet. One that fails does not stop the others."""
    config = loader.load_config(file)
    if not (config.kubernetes or can_run_scheduler(config)):
        _log.info("offering no WAL archiving: it needs drkit's own scheduler, which will not run here")
        return

    try:
        discovery = start_discovery(config)
        entries = _find_undecided(discovery)
    except DrkitError as error:
        yield Finding.from_error(error, WAL).replace(severity=Severity.NOTE)
        return

    for entry in entries:
        try:
            yield from _offer(file, config, discovery.api, entry, ask)
        except DrkitError as error:
            process.check_interrupt()
            message = f"no recovery to any second, only dumps: {error.message}"
            yield Finding(severity=Severity.NOTE, subject=WAL, message=message, hint=error.hint)


def _find_undecided(discovery: DiscoveryCall) -> list[Database]:
    """Return the entries of the servers that are backed up. A server without an entry gets a default one."""
    config = discovery.config
    by_dsn = [entry for entry in config.databases if isinstance(entry, DsnDatabase)]
    entries: list[Database] = [entry for entry in by_dsn if not entry.through_node]

    for source in discover_kind(Databases(), discovery):
        if isinstance(source, CnpgDatabaseSource):
            entries.append(CnpgDatabase(cnpg=str(source.cluster), optional=True))
        elif isinstance(source, PodDatabaseSource):
            entries.append(source.entry)

    configured = {source_prefix(entry): entry for entry in config.databases}
    by_server = {source_prefix(entry): configured.get(source_prefix(entry), entry) for entry in entries}
    return [entry for entry in by_server.values() if entry.continuous is None]


def _offer(file: Path, config: Config, api: KubeClient | None, entry: Database, ask: Ask) -> Iterator[Finding]:
    offer = probe_archiving(config, entry)
    name = offer.stream.name

    question = f"Archive the WAL of {name}, to recover to any second?"
    if offer.needs_limit:
        question += f" This sets {SLOT_LIMIT} = {DEFAULT_LIMIT} there, also for its standbys."

    if not ask(question):
        _write_answer(file, entry, continuous=False)
        return

    if offer.needs_limit:
        set_slot_limit(offer.stream, api)
        yield Finding(severity=Severity.OK, subject=WAL, message=f"set on {name}: {SLOT_LIMIT} = {DEFAULT_LIMIT}")

    _write_answer(file, entry, continuous=True)
    yield Finding(severity=Severity.OK, subject=WAL, message=f"added: WAL archiving of {name}")


def _write_answer(file: Path, entry: Database, *, continuous: bool) -> None:
    servers = [source_prefix(configured) for configured in loader.load_config(file).databases]
    if source_prefix(entry) in servers:
        index = servers.index(source_prefix(entry))
        loader.update_config(file, {("databases", index, "continuous"): continuous})
        return

    settings = entry.model_dump(exclude_defaults=True, exclude={"container"})
    loader.append_database(file, {**settings, "continuous": continuous})
