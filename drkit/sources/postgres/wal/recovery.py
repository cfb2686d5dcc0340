"""Recovery of a base backup in a scratch server.

drkit finds the last commit at or before the requested time, and gives PostgreSQL no WAL after it. PostgreSQL's own
target would replay everything up to the next commit, including a ``DROP DATABASE``.
"""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from drkit.cluster.sql.redaction import public_reason
from drkit.cluster.sql.session import StatementFailed
from drkit.common import process
from drkit.common.clock import format_timestamp_exact
from drkit.common.errors import NoSuchPoint, PreflightFailed, VerificationFailed
from drkit.common.sandbox import command, docker_client
from drkit.config.model import Config
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.scratch import container
from drkit.sources.postgres.scratch.locales import SUBSTITUTED
from drkit.sources.postgres.scratch.server import (
    FULL,
    INCREMENTAL,
    SEGMENTS,
    ScratchSeed,
    ScratchServer,
    unpack_base_backup,
)
from drkit.sources.postgres.scratch.start import WITH_TIMESCALEDB, start_scratch_server
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.format import WalReader, open_segment
from drkit.sources.postgres.wal.marks import ServerProfile, WalMark, format_lsn, parse_lsn
from drkit.sources.postgres.wal.replication import read_oids
from drkit.sources.postgres.wal.windows import RecoveryWindow, SegmentPiece, StoredSegments, ArchiveRecord
from drkit.vault.base import VaultReader

_PARALLEL_DOWNLOADS = 2
_BLOCK = 1024**2
_SAME_LAYOUT = frozenset({"x86_64", "amd64", "aarch64", "arm64"})
"""Their tables and WAL are alike. Some indexes are not, so only dumps leave a recovery on the other CPU."""
_LIMITS = {"max_prepared_transactions": 200, "max_locks_per_transaction": 1024, "max_replication_slots": 100}
_MAX_LIMIT = 20_000
_TABLESPACE_FAILURE = re.compile(r"FATAL: .*directory")


@dataclass(frozen=True, kw_only=True)
class RecoveredServer:
    """A scratch server that has all commits up to ``time``, and no later one."""

    scratch: ScratchServer
    time: datetime
    profile: ServerProfile
    databases: dict[str, int]
    """The OID of each database."""
    login: str
    """A database that accepts connections."""
    has_own_locales: bool
    can_be_cloned: bool

    def roll_back_prepared(self, database: str) -> None:
        """End a database's prepared transactions. They have not committed, and their locks would block readers."""
        from psycopg import sql  # noqa: PLC0415 - slow import

        with self.scratch.dsn(database).connect() as session:
            for (gid,) in session.execute("select gid from pg_prepared_xacts where database = current_database()"):
                session.execute(sql.SQL("rollback prepared {}").format(gid))


def require_recoverable(config: Config, server: ServerProfile) -> None:
    """Raise ``PreflightFailed`` unless this machine can run the server's files."""
    if server.architecture != platform.machine() and {server.architecture, platform.machine()} - _SAME_LAYOUT:
        raise PreflightFailed(
            f"files of a server on {server.architecture} cannot be recovered on {platform.machine()}",
            f"restore and verify on a machine with the architecture {server.architecture}",
        )
    try:
        if programs.find_server_bin_dir(server.major, config.postgresql.bin_dirs):
            command.find_sandbox()
            return
        refusal = PreflightFailed(
            f"a recovery needs the server programs of PostgreSQL {server.major}, or Docker",
            f"install either (Debian: postgresql-{server.major})",
        )
    except PreflightFailed as error:
        refusal = error
    if not docker_client.engine_version():
        raise refusal


@contextmanager
def recover(archive: WalArchive, window: RecoveryWindow, at: datetime | None) -> Iterator[RecoveredServer]:
    """Recover to a time, or to the end of the window. Leaving the block deletes the server.

    Raises:
        PreflightFailed: this machine cannot run the server.
        VerificationFailed: an archive is damaged, the recovery ended elsewhere, or a query in the block failed.
    """
    import psycopg  # noqa: PLC0415 - slow import

    stream = window.record.stream
    recovery = _Recovery(archive, window, min(at or window.end, window.end))
    with ExitStack() as stack:
        with archive.reporter.task(f"recovering {stream} from its base backup and WAL"):
            scratch = recovery.start(stack)
        try:
            yield recovery.check_end(scratch)
        except (psycopg.Error, StatementFailed) as error:
            raise VerificationFailed(f"{stream}: the recovered server failed: {public_reason(str(error))}") from None


class _Recovery:
    def __init__(self, archive: WalArchive, window: RecoveryWindow, at: datetime) -> None:
        self._archive = archive
        self._window = window
        self._at = at
        self._before, self._after = window.marks_around(at)
        if self._before.time == at:  # the WAL after the mark may be damaged
            self._after = self._before
        self._server = self._before.server
        self._stop = self._before.floor
        self._optional = {
            **self._server.settings,
            **(WITH_TIMESCALEDB.settings if self._server.has_timescaledb else {}),
        }
        self._relocates = False

    def start(self, stack: ExitStack) -> ScratchServer:
        """Start the server. Only a failure reveals a new tablespace without reading all of the WAL."""
        require_recoverable(self._archive.config, self._server)
        while True:
            try:
                return _start_server(self._archive, self._server, self._seed(), stack)
            except VerificationFailed as error:
                text = error.message.replace('"timescaledb"', '"shared_preload_libraries"')
                if refused := next((name for name in self._optional if f'"{name}"' in text), None):
                    del self._optional[refused]  # such as a time zone that this machine does not know
                    self._archive.reporter.warn(f"recovering without the server's {refused}, which is unavailable here")
                elif not self._relocates and _TABLESPACE_FAILURE.search(error.message):
                    self._relocates = True
                else:
                    raise

    def _seed(self) -> ScratchSeed:
        settings = {**self._optional, "recovery_target_timeline": str(self._window.timeline)}
        settings["min_wal_size"] = f"{max(80, 2 * self._after.segment_bytes // 1024**2)}MB"
        for name, least in _LIMITS.items():
            used = max(mark.server.limits.get(name, 0) for mark in (self._window.base.start, *self._window.marks))
            settings[name] = str(min(max(least, used), _MAX_LIMIT))
        if self._server.major >= 17:  # noqa: PLR2004 - since then, a trigger can refuse logins
            settings["event_triggers"] = "off"
        locales = (*self._server.locales, *self._after.server.locales)
        base_bytes = sum(record.size for record in self._window.records if record.name == self._window.base.parent)
        size = base_bytes + self._window.record.size + max(0, self._after.lsn - self._window.base.start.lsn)
        return ScratchSeed(
            fetch=self._fetch,
            seconds=self._archive.config.stall_seconds(size),
            settings=settings,
            superuser=self._server.superuser,
            locales=locales,
        )

    def _fetch(self, directory: Path) -> None:
        segments = directory / SEGMENTS
        mark = self._after
        first = self._window.base.start.segment
        segments.mkdir()
        history = "".join(f"{timeline}\t{format_lsn(end)}\tfailover\n" for timeline, end in mark.history)
        (segments / f"{mark.timeline:08X}.history").write_text(history, encoding="ascii")
        names = {mark.segment_name(number): number for number in range(first, mark.segment + 1)}
        self._download(list(names), directory)
        reader = WalReader(segments, names, mark)
        self._stop = self._find_stop(reader)
        if self._relocates:
            reader.relocate_tablespaces(self._window.base.start.lsn)
        for name, number in names.items():
            if (size := self._stop - number * mark.segment_bytes) > 0:
                os.truncate(segments / name, min(size, mark.segment_bytes))
                os.truncate(segments / name, mark.segment_bytes)
            else:
                (segments / name).unlink()

    def _download(self, names: Sequence[str], directory: Path) -> None:
        window = self._window
        with process.thread_pool(1, "download") as background:
            base_backups = background.submit(_fetch_base_backups, self._archive, window, directory)
            try:
                self._fetch_intact(window.records, names, directory / SEGMENTS)
            except NoSuchPoint:  # the archiver has merged its batches in the meantime
                records = [record for record in self._archive.read().records if record.chain == window.record.chain]
                records += [record for record in window.records if record.directory]
                self._fetch_intact(records, names, directory / SEGMENTS)
            base_backups.result()

    def _fetch_intact(self, records: Sequence[ArchiveRecord], names: Sequence[str], directory: Path) -> None:
        """Do without a damaged archive if others have its WAL, or if the recovery ends before it."""
        while damaged := _fetch_segments(self._archive, records, names, directory):
            records = [record for record in records if record.name not in damaged]
            error = damaged[min(damaged)]
            end = StoredSegments(records).end_from(self._window.base.start.segment, self._after)
            if end < self._after.lsn:
                raise VerificationFailed(error.message, self._damage(end).hint) from error
            self._archive.reporter.warn(f"recovering without a damaged archive: {error.message}")

    def _find_stop(self, reader: WalReader) -> int:
        """Return the end of the last commit at or before the time."""
        stop = position = self._before.floor
        for entry in reader.entries(position):
            position = entry.end
            time = entry.time if entry.is_commit else None
            if position > self._after.lsn or (time and time > self._at):
                return stop
            stop = position if time else stop
        if position < self._after.lsn:
            raise self._damage(position)
        return stop

    def _damage(self, position: int) -> VerificationFailed:
        times = [mark.time for mark in self._window.marks if mark.lsn <= position and mark.time < self._at]
        return VerificationFailed(
            f"{self._window.record.stream}: the recovery to {self._at} ended at {format_lsn(position)}",
            f"for the last state before the damage: --at {format_timestamp_exact(times[-1])}"
            if times
            else "the WAL is damaged; choose an earlier time: drkit points",
        )

    def check_end(self, scratch: ScratchServer) -> RecoveredServer:
        """Check the position that was reached. At damaged WAL, PostgreSQL just ends the recovery."""
        login = _find_login(scratch, self._before)
        with scratch.dsn(login).connect() as session:
            session.execute("set datestyle = 'ISO'; set timezone = 'UTC'")
            ((position, last_commit, substituted),) = session.execute(
                "select pg_last_wal_replay_lsn()::text, pg_last_xact_replay_timestamp(), current_setting(%s, true)",
                [SUBSTITUTED],
            )
            databases = read_oids(session)
        if (lsn := parse_lsn(position or "0/0")) < self._stop or (last_commit and last_commit > self._at):
            raise self._damage(lsn)
        return RecoveredServer(
            scratch=scratch,
            time=self._at,
            profile=self._server,
            databases=databases,
            login=login,
            has_own_locales=not substituted,
            can_be_cloned=not self._relocates and self._server.architecture == platform.machine(),
        )


def _find_login(scratch: ScratchServer, mark: WalMark) -> str:
    import psycopg  # noqa: PLC0415 - slow import

    for name in ("template1", "postgres", *filter(None, mark.databases)):
        with suppress(psycopg.OperationalError), scratch.dsn(name).connect():
            return name
    return "template1"


def _start_server(archive: WalArchive, server: ServerProfile, seed: ScratchSeed, stack: ExitStack) -> ScratchServer:
    """Prefer the cluster's own image, which has its extensions, locales and collation versions."""
    config = archive.config.postgresql
    staging = archive.config.staging
    reporter = archive.reporter
    if (
        server.image
        and "scratch_image" not in config.model_dump(exclude_defaults=True)
        and docker_client.engine_version()
    ):
        try:
            return stack.enter_context(
                container.start_container_server(server.major, server.image, staging, reporter, seed)
            )
        except PreflightFailed as error:
            reporter.warn(f"recovering without the cluster's image {server.image}: {error.message.splitlines()[-1]}")
    return stack.enter_context(start_scratch_server(server.major, config, staging, reporter, seed))


def _fetch_base_backups(archive: WalArchive, window: RecoveryWindow, directory: Path) -> None:
    parents = [record for record in window.records if record.name == window.base.parent]
    for name, record in zip((FULL, INCREMENTAL), (*parents, window.record), strict=False):
        with archive.open(record) as reader:
            unpack_base_backup(reader, directory / name)


def _fetch_segments(
    archive: WalArchive, records: Sequence[ArchiveRecord], names: Sequence[str], directory: Path
) -> dict[str, VerificationFailed]:
    """Replace the segments, and return the error of each damaged record. With any, the segments are unusable."""
    stored = StoredSegments(records)
    needed = dict[str, set[str]]()
    damaged = {}
    for name in names:
        (directory / name).write_bytes(b"")
        for record in stored.records_for(name):
            needed.setdefault(record.name, set()).add(name)

    def fetch(record: ArchiveRecord) -> None:
        try:
            _unpack_pieces(archive, record, needed[record.name], directory)
        except VerificationFailed as error:
            damaged[record.name] = error

    with process.thread_pool(_PARALLEL_DOWNLOADS, "download") as pool:
        list(pool.map(fetch, (record for record in reversed(records) if record.name in needed)))
    return damaged


def _unpack_pieces(archive: WalArchive, record: ArchiveRecord, needed: set[str], directory: Path) -> None:
    if record.directory:
        for name in needed:
            with open_segment(record.directory, name) as source:
                _copy_piece(source, record.pieces[name], directory / name)
        return
    with archive.open(record) as reader:
        for name, piece in record.pieces.items():
            _copy_piece(reader, piece, directory / name if name in needed else Path(os.devnull))
        reader.read(1)  # verifies the checksum


def _copy_piece(source: VaultReader, piece: SegmentPiece, path: Path) -> None:
    remaining = piece.end - piece.start
    with path.open("r+b") as file:
        file.seek(piece.start)
        while remaining and (block := source.read(min(remaining, _BLOCK))):
            remaining -= file.write(block)
