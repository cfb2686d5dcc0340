"""Point-in-time recovery, the first step of a restore.

Each selected stream is recovered in a scratch server and dumped into a new recovery point on this machine.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from drkit.cluster.sql.connection import libpq_environment
from drkit.common import process
from drkit.common.clock import format_timestamp
from drkit.common.config.sections import CnpgDatabase, source_matches, source_names
from drkit.common.errors import DrkitError, NoSuchPoint, RestoreFailed
from drkit.sources.postgres import final_backup
from drkit.sources.postgres.client.database_access import LocalDumpProcess, NetworkDatabase
from drkit.sources.postgres.cnpg_databases import LIST_DATABASES
from drkit.sources.postgres.details import DATABASE_TRAITS, GLOBALS_TRAITS
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.scratch.server import ScratchServer
from drkit.sources.postgres.wal import wal_archive
from drkit.sources.postgres.wal.wal_archive import RecoveryWindow, WalArchive, WalListing, WalRecord
from drkit.sources.postgres.wal.wal_archiver import WalSpool, run_or_request
from drkit.sources.postgres.wal.wal_maintenance import MAX_LAG_SECONDS, streams_with_source
from drkit.sources.postgres.wal.wal_recovery import recover
from drkit.steps.recovered_points import RECOVERED, create_point_directory, recovered_descriptor
from drkit.steps.request import RestoreRequest
from drkit.steps.step import RecoveryStep, RestoreContext, StepCall
from drkit.steps.step_results import RecoveredPoints
from drkit.vault.points import archive_names
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import OK, Descriptor, SourceEntry
from drkit.vault.points.selection import matches_selector
from drkit.vault.vault import ArchiveInput, ConfiguredVaults

_BLOCK_BYTES = 1024 * 1024
_LIST_UNLOGGED_TABLES = (
    "select oid::regclass::text from pg_class where relkind = 'r' and relpersistence = 'u' order by 1 limit 10"
)


class RecoverFromWal(RecoveryStep):
    """Which databases exist at the requested time is known only after this step."""

    action = "recover-wal"
    title = "recover PostgreSQL from its base backups and WAL, and dump the recovered databases"

    keep_files: bool
    """Also keep the files of CloudNativePG clusters, so that they can be cloned."""

    def preview(self, context: RestoreContext) -> list[str]:
        return _start_recovery(context).describe(context.catalog)

    def run(self, call: StepCall) -> RecoveredPoints:
        context, recovery = call.context, _start_recovery(call.context)
        try:
            points = recovery.recover(context.catalog, physical=self.keep_files)
        except DrkitError as error:
            if context.plan.losses:
                error.hint += "\ngive that option with --resume: at the start, it accepts only the plan's own losses"
            raise
        for warning in recovery.warnings:
            call.warn(warning)
        return RecoveredPoints(recovered_points=tuple(point.id for point in points))


def _start_recovery(context: RestoreContext) -> PointInTimeRecovery:
    vaults = {name: vault for name, vault in context.vaults.items() if name != RECOVERED}
    archive = WalArchive(context.config, ConfiguredVaults(vaults), context.reporter)
    request = context.request.replace(accept_data_loss=context.plan.accepts_further_loss)
    return context.stack.enter_context(closing(PointInTimeRecovery(archive, request)))


@dataclass(frozen=True)
class _SelectedStream:
    """A WAL stream, its usable windows in order of preference, and its database names by source."""

    stream: str
    windows: list[RecoveryWindow]
    databases: dict[str, str]


class PointInTimeRecovery:
    """The recoveries for one restore. Dumps replace a failed recovery only with ``accept_data_loss``."""

    def __init__(self, archive: WalArchive, request: RestoreRequest) -> None:
        self._archive, self._request = archive, request
        self._locks = ExitStack()
        self.warnings: list[str] = []

    def describe(self, catalog: Catalog) -> list[str]:
        """Return what ``recover`` would do, and its warnings."""
        lines = []
        for choice in self._select_streams(catalog):
            end = choice.windows[0].end
            time = format_timestamp(min(end, self._request.at or end))
            lines.append(f"{choice.stream} is first recovered to {time} from its WAL, which replaces its dumps above")
        return [*lines, *self.warnings]

    def recover(self, catalog: Catalog, *, physical: bool = False) -> list[Descriptor]:
        """Recover the selected streams. With ``physical``, also keep the files of CloudNativePG clusters.

        Raises:
            NoSuchPoint: the requested time is in a gap.
            DrkitError: the WAL cannot be read or recovered.
        """
        self._store_local_wal()
        points = []
        for choice in self._select_streams(catalog):
            errors: list[DrkitError] = []
            for window in choice.windows[:2]:
                try:
                    points.append(self._recover_stream(choice, window, physical=physical))
                except (DrkitError, OSError) as error:
                    process.check_interrupt()
                    errors.append(error if isinstance(error, DrkitError) else RestoreFailed(str(error)))
                else:
                    self.warnings += [f"{choice.stream}: an older base backup was used: {error}" for error in errors]
                    break
            else:
                self._fall_back(f"cannot recover {choice.stream} from its WAL", errors[0])
        return points

    def _fall_back(self, what: str, error: DrkitError) -> None:
        """Raise the error, unless the user has accepted the loss of writes."""
        if self._request.accept_data_loss:
            self.warnings.append(f"{what}, so an older state is restored and later writes are missing: {error.message}")
            return
        alternative = (
            "to restore an older state, such as the last dumps, and lose all later writes, add --accept-data-loss"
        )
        hint = "; ".join(filter(None, (error.hint, alternative)))
        raise type(error)(f"{what}; nothing was changed: {error.message}", hint) from error

    def close(self) -> None:
        """Stop protecting the recovered files from removal."""
        self._locks.close()

    def _store_local_wal(self) -> None:
        """Store the last seconds of WAL, which may be on this machine only."""
        try:
            for stream in self._archive.read().streams if self._archive.directory.exists() else ():
                spool = WalSpool(self._archive, stream)
                run_or_request(spool, spool.drain, seconds=120)
        except DrkitError as error:
            self.warnings.append(f"this machine may have newer WAL than the vault: {error.message}")

    def _is_selected(self, source: str) -> bool:
        entry, only = (
            SourceEntry(name=source, kind="database", traits=DATABASE_TRAITS, vault=RECOVERED, status=OK),
            self._request.only,
        )
        configured = (name for database in self._archive.config.wal_databases for name in source_names(database))
        return any(source_matches(source, name) for name in configured) and (
            not only or any(matches_selector(entry, selector) for selector in only)
        )

    def _may_select(self, configured: Sequence[str], catalog: Catalog) -> bool:
        """Return whether the request concerns these sources, without reading the WAL, whose vault may be lost."""
        known = {*configured, *self._request.only, *(item.name for point in catalog.points for item in point.sources)}
        return any(self._is_selected(name) for name in known if any(source_matches(name, own) for own in configured))

    def _select_streams(self, catalog: Catalog) -> Iterator[_SelectedStream]:
        sources = [source for entry in self._archive.config.wal_databases for source in source_names(entry)]
        if self._request.from_vault:
            self.warnings.append("--from-vault restores dumps only, without the archived WAL")
            return
        try:
            listing, damage = self._archive.audit(datetime.now(UTC))
        except DrkitError as error:
            if self._may_select(sources, catalog):
                self._fall_back("cannot read the archived WAL", error)
            return
        self.warnings += dict.fromkeys(damage.values())
        for stream in self._find_streams(listing, sources, catalog, required=bool(self._request.at or damage)):
            records = listing.streams[stream]
            databases = {source: name for record in records for source, name in record.databases.items()}
            selected = set(filter(self._is_selected, databases))
            if not selected:
                continue
            windows = self._usable_windows(stream, records, _dump_times(catalog, selected))
            lost, at = [text for text in damage.values() if text.startswith(f"{stream}:")], self._request.at
            if lost and (not windows or (at and windows[0].end < at)):
                self._fall_back(f"cannot recover {stream} that far", NoSuchPoint(lost[0]))
            if windows:
                yield _SelectedStream(stream, windows, databases)

    def _find_streams(self, listing: WalListing, sources: list[str], catalog: Catalog, *, required: bool) -> list[str]:
        streams = set()
        for source in sources:
            if names := streams_with_source(listing, source):
                streams.add(names[0])
            elif required and self._may_select([source], catalog):
                self._fall_back(f"cannot recover {source}", NoSuchPoint("it has no archived WAL"))
            else:
                self.warnings.append(f"{source} has no archived WAL, only dumps")
        return sorted(streams)

    def _usable_windows(self, stream: str, records: list[WalRecord], dumps: list[datetime]) -> list[RecoveryWindow]:
        at, available = self._request.at, wal_archive.recovery_windows(records)
        windows = wal_archive.windows_for(available, at)
        if not windows:
            self.warnings.append(f"{stream} has no base backup from before that time, so its dumps are restored")
            return []
        dump_time = max((time for time in dumps if not at or time <= at), default=None)
        # A later dump also shows that the server was running after the WAL had ended.
        end, newest = windows[0].end, max([*dumps, *(mark.time for record in records for mark in record.marks)])
        message = f"{stream} cannot be recovered beyond {format_timestamp(end)}"
        if at and end < at and end < newest and not self._request.accept_data_loss:
            covered = ", ".join(
                f"{format_timestamp(first)} to {format_timestamp(last)}"
                for first, last in wal_archive.recoverable_periods(available)
            )
            raise NoSuchPoint(
                f"{message}: {format_timestamp(at)} is in a gap of its WAL; nothing was changed",
                f"choose a time from {covered}; or take the last state before it with --accept-data-loss",
            )
        if dump_time and dump_time > end:
            self.warnings.append(f"{message}, so its newer dumps are restored")
            return []
        system = windows[0].base.end.system
        replaced = [window.end for window in available if window.base.end.system != system and window.end < end]
        if replaced and not (dump_time and dump_time > max(replaced)):
            time = format_timestamp(max(replaced))
            self.warnings.append(f"{stream} was recreated after its last dump; for the old server's data: --at {time}")
        if end < newest and not at:
            self.warnings.append(f"{message}: its later WAL follows a gap")
        return windows

    def _recover_stream(self, choice: _SelectedStream, window: RecoveryWindow, *, physical: bool) -> Descriptor:
        at, config = self._request.at, self._archive.config
        clusters = (entry for entry in config.wal_databases if isinstance(entry, CnpgDatabase))
        cluster = next((entry for entry in clusters if entry.cnpg == choice.stream), None)
        with recover(self._archive, window, at) as recovered:
            scratch, time = recovered.scratch, format_timestamp(recovered.time)
            point = archive_names.new_point_id(recovered.time.astimezone(UTC))
            directory = self._locks.enter_context(create_point_directory(point))
            sources = self._dump_databases(scratch, choice, directory, time, is_cnpg=cluster is not None)
            details: dict[str, Any] = {"passwords": True}
            if physical and cluster and cluster.databases is None:
                details["physical"] = _export_files(scratch, directory, window)
            options = ("--globals-only", "--no-tablespaces", "--encoding=SQL_ASCII", "--database=template1")
            with _run_client(scratch, "template1", "pg_dumpall", options) as output:
                roles = _save_source(output, f"globals/{choice.stream}", "globals.sql", directory)
        if recovered.time < (at or datetime.now(UTC) - timedelta(seconds=MAX_LAG_SECONDS)):
            self.warnings.append(f"the WAL of {choice.stream} ends at {time}")
        created, entries = recovered.time.replace(microsecond=0), (*sources, roles.replace(details=details))
        descriptor = Descriptor(
            id=point, cluster=config.cluster.name, created=created, finished=created, sources=entries, versions={}
        )
        recovered_descriptor(directory).write(descriptor)
        self._archive.reporter.note(f"{choice.stream}: recovered to {time}")
        return descriptor

    def _dump_databases(
        self, scratch: ScratchServer, choice: _SelectedStream, directory: Path, time: str, *, is_cnpg: bool
    ) -> list[SourceEntry]:
        with scratch.dsn("template1").connect() as session:
            final_backup.reopen_all(session)
            present = [name for name, is_open in session.execute(LIST_DATABASES) if is_open]
        databases = {f"database/{choice.stream}/{name}": name for name in present} if is_cnpg else {}
        # The planner recognizes the databases of CloudNativePG by this detail.
        instance: dict[str, Any] = {"instance": {"role": RECOVERED}} if is_cnpg else {}
        sources = []
        for source, name in {**choice.databases, **databases}.items():
            if not self._is_selected(source):
                continue
            if name in present:
                entry = self._dump(scratch, source, name, directory)
                sources.append(entry.replace(details={**entry.details, **instance}))
            elif self._request.only or not is_cnpg:
                self.warnings.append(f"{source} did not exist at {time}, so its last dump is restored")
        return sources

    def _dump(self, scratch: ScratchServer, source: str, database: str, directory: Path) -> SourceEntry:
        with scratch.dsn(database).connect() as session:
            if unlogged := ", ".join(name for (name,) in session.execute(_LIST_UNLOGGED_TABLES)):
                self.warnings.append(f"{source}: unlogged tables are empty; only dumps (--point) have them: {unlogged}")
        access = _RecoveredDatabase(scratch.dsn(database), None, (), scratch=scratch)
        checksums = self._archive.config.fingerprints == "content"
        with self._archive.reporter.task(f"reading {source}"), open_dump(access, checksums=checksums) as dump:
            return _save_source(dump, source, "database.dump", directory).replace(details=dump.details())


def _dump_times(catalog: Catalog, sources: set[str]) -> list[datetime]:
    return [point.created for point in catalog.points if sources & {item.name for item in point.complete_sources}]


@dataclass(frozen=True, kw_only=True)
class _RecoveredDatabase(NetworkDatabase):
    """A database of a scratch server, dumped by a sandboxed client."""

    scratch: ScratchServer

    @contextmanager
    def dump(self, major: int, arguments: Sequence[str]) -> Iterator[LocalDumpProcess]:  # noqa: ARG002 - the client matches
        with _run_client(
            self.scratch, self.database, "pg_dump", ["--format=custom", "--compress=0", *arguments]
        ) as output:
            yield output


@contextmanager
def _run_client(
    scratch: ScratchServer, database: str, program: str, options: Sequence[str]
) -> Iterator[LocalDumpProcess]:
    with libpq_environment(scratch.dsn(database)) as (env, _):
        child = process.spawn([*scratch.client(program), *options], env=env)
    try:
        yield LocalDumpProcess(child, f"the recovered database {database}", program)
    finally:
        process.stop(child)


def _export_files(scratch: ScratchServer, directory: Path, window: RecoveryWindow) -> dict[str, str]:
    options = ("--pgdata=-", "--format=tar", "--wal-method=fetch", "--checkpoint=fast", "--no-manifest")
    with _run_client(scratch, "template1", "pg_basebackup", options) as output:
        entry = _save_source(output, "physical", "base.tar", directory)
    return {"file": entry.archive, "image": window.base.server.image, "architecture": window.base.server.architecture}


def _save_source(stream: ArchiveInput, source: str, file_name: str, directory: Path) -> SourceEntry:
    path, digest, size = directory / archive_names.slug(source), hashlib.sha256(), 0
    with path.open("xb") as file:
        while block := os.read(stream.fileno(), _BLOCK_BYTES):
            size += file.write(block)
            digest.update(block)
        file.flush()
        os.fsync(file.fileno())
    stream.finish()
    kind = source.partition("/")[0]
    return SourceEntry(
        name=source,
        kind=kind,
        traits=DATABASE_TRAITS if kind == "database" else GLOBALS_TRAITS,
        vault=RECOVERED,
        status=OK,
        archive=str(path),
        file=file_name,
        size=size,
        sha256=digest.hexdigest(),
    )
