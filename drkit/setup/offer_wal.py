"""The step of ``drkit init`` that offers WAL archiving for each PostgreSQL server on which it can work.

The answer is written to the server's entry as ``continuous``, so the question is asked once. A server on which
archiving cannot work gets a note with the reason, and is probed again by the next ``drkit init``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from drkit.cluster.kube.connect import connect_cluster
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding, Severity
from drkit.config import loader
from drkit.config.sections import WAL, CnpgDatabase, Database, DsnDatabase, source_prefix
from drkit.service.schedule.install_service import can_run_scheduler
from drkit.setup.complete_config import Ask
from drkit.sources.interfaces.source_discovery import DiscoveryCall, start_discovery
from drkit.sources.kinds import discover_kind
from drkit.sources.postgres.cnpg_databases import CnpgDatabaseSource
from drkit.sources.postgres.kind import Databases
from drkit.sources.postgres.pod_databases import PodDatabaseSource
from drkit.sources.postgres.wal.enable import DEFAULT_LIMIT, SLOT_LIMIT, ArchivingOffer, probe_archiving, set_slot_limit


def offer_wal_archiving(file: Path, ask: Ask, accepted: list[ArchivingOffer]) -> Iterator[Finding]:
    """Ask about each server whose entry does not say ``continuous`` yet. One that fails does not stop the others.

    Args:
        accepted: gets the servers for ``start_wal_archiving``. None of them is changed yet.
    """
    config = loader.load_config(file)

    try:
        entries = _find_undecided(start_discovery(config))
    except DrkitError as error:
        yield Finding.from_error(error, WAL).replace(severity=Severity.NOTE)
        return

    if entries and not (config.kubernetes or can_run_scheduler(config)):
        yield _only_dumps(DrkitError("that needs drkit's own scheduler", "once that runs: drkit init"))
        return

    for entry in entries:
        try:
            offer = probe_archiving(config, entry)
        except DrkitError as error:
            yield _only_dumps(error)
            continue

        if ask(_question(offer)):
            accepted.append(offer)
        else:
            _write_answer(file, entry, continuous=False)


def start_wal_archiving(file: Path, accepted: Iterable[ArchivingOffer]) -> Iterator[Finding]:
    """Prepare each server, and turn its archiving on. One that fails does not stop the others."""
    for offer in accepted:
        try:
            yield from _start(file, offer)
        except DrkitError as error:
            yield _only_dumps(error)


def _only_dumps(error: DrkitError) -> Finding:
    process.check_interrupt()
    message = f"no recovery to any second, only dumps: {error.message}"
    return Finding(severity=Severity.NOTE, subject=WAL, message=message, hint=error.hint)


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


def _question(offer: ArchivingOffer) -> str:
    question = f"Archive the WAL of {offer.stream.name}, to recover to any second?"
    if offer.needs_limit:
        question += f" This sets {SLOT_LIMIT} = {DEFAULT_LIMIT} there, also for its standbys."
    return question


def _start(file: Path, offer: ArchivingOffer) -> Iterator[Finding]:
    name = offer.stream.name
    (entry,) = offer.stream.entries

    if offer.needs_limit:
        set_slot_limit(offer.stream, connect_cluster(offer.stream.config.cluster))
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
