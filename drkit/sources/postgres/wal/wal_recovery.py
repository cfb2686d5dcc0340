"""Recovery of a base backup in a scratch server. The end position is checked against the signed marks."""

from __future__ import annotations

import platform
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path

from drkit.cluster.sql.sql_session import StatementFailed
from drkit.cluster.sql.sql_text import public_reason
from drkit.common import process
from drkit.common.errors import NoSuchPoint, PreflightFailed, VerificationFailed
from drkit.common.sandbox import docker_client
from drkit.sources.postgres.scratch import container
from drkit.sources.postgres.scratch.server import (
    FULL,
    INCREMENTAL,
    SEGMENTS,
    ScratchSeed,
    ScratchServer,
    unpack_base_backup,
)
from drkit.sources.postgres.scratch.start import start_scratch_server
from drkit.sources.postgres.wal.replication import ServerProfile, WalMark, format_lsn, parse_lsn
from drkit.sources.postgres.wal.wal_archive import (
    PARTIAL_SUFFIX,
    RecoveryWindow,
    WalArchive,
    WalRecord,
    chain_files,
    contiguous_files,
)

_NO_LATER_COMMIT = "recovery ended before configured recovery target was reached"
_PARALLEL_DOWNLOADS = 2


@dataclass(frozen=True)
class RecoveredServer:
    """A scratch server that has all commits up to ``time``, and no later one."""

    scratch: ScratchServer
    time: datetime


def require_architecture(stream: str, server: ServerProfile) -> None:
    """Raise ``PreflightFailed`` unless this machine can run the server's files."""
    if server.architecture != platform.machine():
        raise PreflightFailed(
            f"{stream}: files of a server on {server.architecture} cannot be recovered on {platform.machine()}",
            f"restore and verify on a machine with {server.architecture}",
        )


@contextmanager
def recover(archive: WalArchive, window: RecoveryWindow, at: datetime | None) -> Iterator[RecoveredServer]:
    """Recover to a time, or to the end of the WAL. Leaving the block deletes the server.

    Raises:
        PreflightFailed: this machine cannot run the server.
        VerificationFailed: an archive is damaged, the recovery ended elsewhere, or a query in the block failed.
    """
    import psycopg  # noqa: PLC0415 - slow import

    stream, server, mark = window.record.stream, window.base.server, window.mark_for(at)
    require_architecture(stream, server)
    open_ended = at is None or at > window.end

    def start(time: datetime | None) -> ScratchServer:
        settings = {**server.settings, "recovery_target_timeline": str(mark.timeline)}
        settings |= {"recovery_target_time": time.isoformat(" ")} if time else {}
        fetch = partial(_download, archive, window, mark, open_ended=open_ended)
        seed = ScratchSeed(fetch=fetch, settings=settings, superuser=server.superuser)
        return _start_server(archive, server, seed, stack)

    with ExitStack() as stack:
        with archive.reporter.task(f"recovering {stream} from its base backup and WAL"):
            try:
                scratch = start(at)
            except VerificationFailed as error:
                if not (open_ended and _NO_LATER_COMMIT in error.message):
                    raise
                scratch, at = start(None), None
        try:
            yield RecoveredServer(scratch, _check_end(scratch, window, at))
        except (psycopg.Error, StatementFailed) as error:
            raise VerificationFailed(f"{stream}: the recovered server failed: {public_reason(str(error))}") from None


def _start_server(archive: WalArchive, server: ServerProfile, seed: ScratchSeed, stack: ExitStack) -> ScratchServer:
    """Prefer the cluster's own image, which has its extensions, locales and collation versions."""
    config, staging, reporter = archive.config.postgresql, archive.config.staging, archive.reporter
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


def _check_end(scratch: ScratchServer, window: RecoveryWindow, at: datetime | None) -> datetime:
    """Return the time that was reached. At missing or damaged WAL, PostgreSQL just ends the recovery."""
    after = window.mark_for(at)
    with scratch.dsn("template1").connect() as session:
        session.execute("set datestyle = 'ISO'; set timezone = 'UTC'")
        ((position, last_commit, committed),) = session.execute(
            """select pg_last_wal_replay_lsn()::text, pg_last_xact_replay_timestamp(),
                      case when %(xid)s < txid_snapshot_xmax(txid_current_snapshot())
                           then txid_status(%(xid)s) = 'committed' end""",
            {"xid": window.mark_before(at).xid},
        )
    lsn, last_commit = parse_lsn(position or "0/0"), last_commit or window.start
    reached_target = lsn >= after.lsn
    if at is not None:
        reached_target = last_commit <= at and (at > after.time or lsn < after.lsn)
    if not (committed and reached_target):
        raise VerificationFailed(
            f"{window.record.stream}: the recovery to {at or after.time} ended at {last_commit} ({position})",
            "the WAL is damaged; choose an earlier time: drkit points",
        )
    return at or max(last_commit, after.time)


def _download(archive: WalArchive, window: RecoveryWindow, mark: WalMark, directory: Path, *, open_ended: bool) -> None:
    segments, first = directory / SEGMENTS, window.base.start.segment
    segments.mkdir()
    history = "".join(f"{timeline}\t{format_lsn(end)}\tfailover\n" for timeline, end in mark.history)
    (segments / f"{mark.timeline:08X}.history").write_text(history, encoding="ascii")

    def fetch_segments(records: Sequence[WalRecord]) -> None:
        files = chain_files(records, window.record.chain)
        names = list(contiguous_files(files, first, mark))[: None if open_ended else mark.segment - first + 1]

        def fetch(record: WalRecord) -> None:
            if needed := {name for name in names if files[name] is record}:
                _unpack_segments(archive, record, needed, segments, mark.segment_bytes)

        with process.thread_pool(_PARALLEL_DOWNLOADS, "download") as pool:
            list(pool.map(fetch, reversed(records)))

    def fetch_base_backups() -> None:
        parents = [record for record in window.records if record.name == window.base.parent]
        for name, record in zip((FULL, INCREMENTAL), (*parents, window.record), strict=False):
            with archive.open(record) as reader:
                unpack_base_backup(reader, directory / name)

    with process.thread_pool(1, "download") as background:
        base_backups = background.submit(fetch_base_backups)
        try:
            fetch_segments(window.records)
        except NoSuchPoint:  # the archiver has merged its batches in the meantime
            fetch_segments(archive.read().streams.get(window.record.stream, []))
        base_backups.result()


def _unpack_segments(
    archive: WalArchive, record: WalRecord, needed: set[str], directory: Path, segment_bytes: int
) -> None:
    with archive.open(record) as reader:
        for name, size in record.files.items():
            content = bytearray()
            while len(content) < size:
                content += reader.read(size - len(content))
            if name in needed:
                with (directory / name.removesuffix(PARTIAL_SUFFIX)).open("wb") as file:
                    file.write(content)
                    file.truncate(segment_bytes)
        reader.read(1)  # verifies the checksum
