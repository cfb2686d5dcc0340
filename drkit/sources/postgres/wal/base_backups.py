"""Base backups: the files of a PostgreSQL server, onto which a recovery replays the archived WAL.

A base backup belongs to one *chain*, which is WAL that was received without a break. Its *window* is the period that
this WAL lets it reach. A *mark* ties the server's time to a position in the WAL, and one is taken before and after it.

A base backup gets its record last: after its data, and after the WAL up to its end on the same chain and timeline.
A recovery therefore never chooses one that was interrupted, or that cannot become consistent.
"""

from __future__ import annotations

import logging
import math
import shutil
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from drkit.common import process, state
from drkit.common.errors import ClusterBusy, SourceFailed
from drkit.common.stall_timer import StallTimer
from drkit.common.streams import PipeReader, TeeReader, background_stream
from drkit.common.tar import read_tar
from drkit.config.sections import WAL
from drkit.sources.postgres.client.database_access import LocalDumpProcess
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.archiver import archive_now
from drkit.sources.postgres.wal.marks import WalMark
from drkit.sources.postgres.wal.spool import WalSpool
from drkit.sources.postgres.wal.streams import WalStream
from drkit.sources.postgres.wal.windows import ArchiveRecord, BaseBackup, RecoveryWindow
from drkit.vault.base import StoredArchive

BASE_INTERVAL = timedelta(hours=23)
"""Less than a day, so that the same scheduled run takes the base backup each day."""
_FULL_INTERVAL = timedelta(days=7)
"""How long incremental base backups may build on the same full one."""
_MAX_MANIFEST_BYTES = 256 * 1024**2
_SUMMARIZE_WAL_QUERY = "select from pg_settings where name = 'summarize_wal' and setting = 'on'"
"""Returns a row if the server writes the WAL summaries that an incremental base backup needs."""

_log = logging.getLogger(__name__)


def back_up_stream(archive: WalArchive, stream: WalStream) -> tuple[WalMark, ArchiveRecord | None]:
    """Store the WAL up to now, and a base backup unless a recent one can be recovered that far.

    Returns:
        The newest mark that can be recovered, and the record of the new base backup if one was taken.
    """
    directory = WalSpool(archive, stream.name).directory

    with state.exclusive_lock("base", "a base backup", wait=math.inf, make_error=ClusterBusy, shared=directory):
        with archive.reporter.task(f"archiving the WAL of {stream.name}"):
            chain, start = archive_now(archive, stream)

        now = datetime.now(UTC)
        windows = [window for window in archive.audit(now).windows if _leads_to(window, chain, start)]
        ages = [now - window.record.created for window in windows]
        if any(timedelta(0) <= age < BASE_INTERVAL for age in ages):
            _log.info("skipping the base backup of %s: a recent one reaches its newest WAL", stream.name)
            return start, None

        _log.info("taking a base backup of %s: no recent one reaches its newest WAL", stream.name)
        name = archive.new_name(WAL)
        stored, parent = _store_incremental_or_full(archive, stream, start, windows, record_name=name)

        # The backup is consistent only with the WAL that was written while it ran.
        end_chain, end = archive_now(archive, stream)
        if end_chain != chain or end.timeline != start.timeline:
            raise SourceFailed(f"{stream.name}: a failover or a gap interrupted the base backup", transient=True)

        record = ArchiveRecord(
            name=name,
            stream=stream.name,
            chain=chain,
            created=now,
            size=stored.size,
            sha256=stored.sha256,
            base=BaseBackup(vault=stream.base_vault, archive=stored.archive.name, start=start, end=end, parent=parent),
        )
        archive.store(record)
        return end, record


def _leads_to(window: RecoveryWindow, chain: str, mark: WalMark) -> bool:
    """Return whether a window's base backup can be relied on for a recovery to a mark of a chain."""
    is_same_timeline = window.record.chain == chain and window.timeline == mark.timeline
    if not is_same_timeline or window.marks[-1].lsn < mark.lsn:
        return False

    slot_was_lost_since = window.base.start.lost_slots != mark.lost_slots
    if slot_was_lost_since:
        return False

    # If a failover has discarded stored WAL, the WAL before it could not be compared with the new primary's.
    ended_timelines = range(window.base.end.timeline, mark.timeline)
    stored_marks = (stored for record in window.records for stored in record.marks)
    return all(mark.includes(stored) for stored in stored_marks if stored.timeline in ended_timelines)


def _store_incremental_or_full(
    archive: WalArchive, stream: WalStream, start: WalMark, windows: list[RecoveryWindow], *, record_name: str
) -> tuple[StoredArchive, str]:
    """Return the stored base backup, and the name of its parent's record. That name is empty for a full backup."""
    # This directory has the manifest of the last full backup, under the name of its record.
    manifests = WalSpool(archive, stream.name).directory / "manifests"

    if parent := _find_parent(archive, stream, windows, manifests):
        _log.info("making the base backup of %s incremental: it can build on %s", stream.name, parent)
        try:
            return _store_base(archive, stream, start, manifests / parent, incremental=True), parent
        except SourceFailed as error:
            archive.reporter.warn(f"taking a full base backup, because the incremental one failed: {error.message}")

    return _store_base(archive, stream, start, manifests / record_name, incremental=False), ""


def _find_parent(archive: WalArchive, stream: WalStream, windows: list[RecoveryWindow], manifests: Path) -> str:
    """Return the record name of the full backup on which an incremental one can build, or an empty string."""
    max_age = min(_FULL_INTERVAL, timedelta(days=archive.days))

    for window in windows:
        has_manifest = (manifests / window.record.name).exists()
        if has_manifest and datetime.now(UTC) - window.record.created < max_age:
            with stream.connect() as primary, primary.session() as session:
                summarizes_wal = bool(session.execute(_SUMMARIZE_WAL_QUERY).rowcount)
            return window.record.name if summarizes_wal else ""

    return ""


def _store_base(
    archive: WalArchive, stream: WalStream, start: WalMark, manifest: Path, *, incremental: bool
) -> StoredArchive:
    """Stream ``pg_basebackup`` to the vault. A full backup writes ``manifest``, and an incremental one reads it."""
    options = ["--pgdata=-", "--format=tar", "--wal-method=none", "--checkpoint=fast", "--label=drkit"]
    if incremental:
        options.append(f"--incremental={manifest}")

    with (
        archive.lock(stream.base_vault),
        stream.connect() as primary,
        archive.reporter.task(f"base backup {stream.name}") as task,
    ):
        with primary.session() as session:
            if primary.identify(session) != start.identity:
                raise SourceFailed(f"{stream.name}: a failover interrupted the base backup", transient=True)
            child = primary.start(session, "pg_basebackup", *options)

        try:
            program = LocalDumpProcess(child, stream.name, "pg_basebackup")
            forward = partial(_forward_tar, program, save_manifest_to=None if incremental else manifest)

            with background_stream(forward, stop=program.abort, finish=program.finish) as output:
                name = archive.new_name("base")
                vault = archive.vaults[stream.base_vault]

                # A stalled backup must end, because all dumps wait for the lock of this vault.
                stall_timer = StallTimer(archive.config.stall_timeout)
                return stall_timer.run_here(
                    lambda: vault.store(name, output, file_name="base.tar", progress=task.update)
                )
        finally:
            process.stop(child)


def _forward_tar(
    program: LocalDumpProcess, write: Callable[[bytes], None], *, save_manifest_to: Path | None
) -> dict[str, Any]:
    """Pass the output of ``pg_basebackup`` to ``write``. A saved manifest replaces all others in its directory."""
    try:
        for entry, content in read_tar(TeeReader(PipeReader(program.fileno()), write)):
            if entry.name == "backup_manifest" and save_manifest_to is not None:
                shutil.rmtree(save_manifest_to.parent, ignore_errors=True)
                state.write_durably(save_manifest_to, content.read_all(_MAX_MANIFEST_BYTES).decode())
    except Exception:
        program.abort()  # it would block on its output
        raise

    return {}  # background_stream expects the stream's metadata, and there is none
