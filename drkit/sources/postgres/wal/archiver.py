"""The archiving service: batches of WAL and base backups of each stream.

One process at a time owns a stream's spool. Other commands request a batch from that process through ``archive_now``.
"""

from __future__ import annotations

import math
import re
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from drkit.common import process, state
from drkit.common.errors import ClusterBusy, DrkitError, PreflightFailed, SourceFailed, SourceInterrupted, WrongKey
from drkit.common.streams import PipeReader, TeeReader, background_stream
from drkit.common.tar import read_tar
from drkit.common.waiting import poll
from drkit.common.watchdog import Watchdog
from drkit.config.sections import WAL
from drkit.sources.postgres.client.database_access import LocalDumpProcess
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.format import PARTIAL_SUFFIX
from drkit.sources.postgres.wal.history import find_divergence, is_own_restore
from drkit.sources.postgres.wal.marks import WalMark, thin_marks
from drkit.sources.postgres.wal.replication import COMMITS_PER_MARK, Connection, Heartbeat, SlotDropped, WalPrimary
from drkit.sources.postgres.wal.spool import BatchAttempt, ChainSpool, WalDiverged, WalSpool
from drkit.sources.postgres.wal.streams import WalStream, configured_streams
from drkit.sources.postgres.wal.windows import BaseBackup, RecoveryWindow, StoredSegments, ArchiveRecord, marks_of
from drkit.vault.base import StoredArchive
from drkit.vault.points import archive_names

BATCH_SECONDS = 45.0
"""Leaves time for the upload within a recovery point objective of one minute."""
IDLE_BATCHES = 3
"""While nothing commits, only one in this many batches is stored. Each costs Borg's list of archives."""
_STALL_SECONDS = 300.0
_MIN_FREE_BYTES = 512 * 1024**2
_CONFIRM_SECONDS = 10.0
_RETRY_SECONDS = 5.0
_POLL_SECONDS = 0.2
_IDLE_POLL_SECONDS = 0.5
_POD_HEARTBEAT_SECONDS = 3.0
"""No restore reads the spool of a pod, so frequent heartbeats would only cost a percent of a core."""
_SEGMENT_REMOVED = re.compile(r"(?<![/\"0-9A-F])[0-9A-F]{24}(?![.\"0-9A-F])")
"""Matches "requested WAL segment … has already been removed" in any language: other messages quote file names."""


BASE_INTERVAL = timedelta(hours=23)
"""Less than a day, so that the same scheduled run takes the base backup each day."""
_FULL_INTERVAL = timedelta(days=7)
_BASE_RETRY_SECONDS = 120.0
_MAX_MANIFEST_BYTES = 256 * 1024**2
_SUMMARIZE_WAL_QUERY = "select from pg_settings where name = 'summarize_wal' and setting = 'on'"


@dataclass(kw_only=True)
class _Receiver:
    """A running ``pg_receivewal``."""

    primary: WalPrimary
    child: subprocess.Popen[bytes]
    stderr: process.TailReader
    chain: ChainSpool
    newest: WalMark
    pending: list[tuple[datetime, WalMark]]
    """The marks that are not in the vault yet, with the local time just before each."""
    idle_batches: int = IDLE_BATCHES
    """How many batches in a row had no commit since one was stored."""
    position: int = 0
    advanced_at: float = field(default_factory=time.monotonic)
    heartbeats: ExitStack = field(default_factory=ExitStack)

    def record_heartbeat(self, heartbeat: Heartbeat) -> None:
        if self.child.poll() is None:  # otherwise another server may have answered
            self.chain.record_heartbeat(heartbeat)

    def add_mark(self, started: datetime, mark: WalMark) -> None:
        last = self.newest
        is_idle = last.commits and last.commits[1] >= last.xid and mark.xid == last.xid + COMMITS_PER_MARK
        self.idle_batches += 1 if is_idle and mark.sources == last.sources else IDLE_BATCHES
        self.newest = mark.replace(diverged=last.diverged, successor=last.successor, lost_slots=last.lost_slots)
        self.pending.append((started, self.newest))
        self.chain.newest_mark.write(self.newest)


class WalArchiver:
    """The receiver and uploader of one stream's WAL. The caller must hold the spool's lock."""

    def __init__(self, archive: WalArchive, stream: WalStream) -> None:
        self._archive = archive
        self._stream = stream
        self.spool = WalSpool(archive, stream.name)
        self._connection = ExitStack()
        self._receiver: _Receiver | None = None
        self._broken_chain = self._diverged_chain = ""

    def close(self) -> None:
        self._receiver = None
        self._connection.close()

    def store_batch(self, *, even_if_idle: bool = True) -> bool:
        """Store the WAL up to now, and return False if the receiver is still catching up.

        If the server is lost, what it has sent is stored before the error is raised. If the vault fails, the receiver
        keeps running.
        """
        started = datetime.now(UTC)
        try:
            try:
                receiver = self._receive(started)
                return self._store(receiver) if even_if_idle or receiver.idle_batches >= IDLE_BATCHES else True
            except (SourceFailed, PreflightFailed):
                self.close()
                self.spool.drain()
                raise
        except SourceInterrupted as error:
            self._archive.reporter.warn(error.message)
            return False
        except Exception as error:
            failure = as_stream_error(self._stream, error)
            attempt = BatchAttempt(started=started, error=failure.message, hint=failure.hint)
            self.spool.last_attempt.write(attempt.replace(slot_dropped=isinstance(error, SlotDropped)))
            raise

    def _store(self, receiver: _Receiver) -> bool:
        confirmed = [(at, mark) for at, mark in receiver.pending if mark.lsn < receiver.position]
        try:
            receiver.chain.store(thin_marks(mark for _, mark in receiver.pending))
        except WalDiverged:
            self._diverged_chain = receiver.chain.name
            raise
        del receiver.pending[: len(confirmed)]
        receiver.idle_batches = IDLE_BATCHES if receiver.pending else 0
        for at, mark in confirmed[-1:]:
            self.spool.last_attempt.write(BatchAttempt(started=at, chain=receiver.chain.name, mark=mark))
        return bool(confirmed)

    def wait(self, since: float, *, failed: bool) -> bool:
        """Wait until the next batch is due or the receiver has exited. Return whether a batch was requested."""
        request = self.spool.directory / "request"
        receiver = self._receiver
        poll(
            lambda: request.exists() or (receiver and (receiver.child.poll() is not None or self._disk_is_full())),
            seconds=_RETRY_SECONDS if failed else since + BATCH_SECONDS - time.monotonic(),
            interval=_IDLE_POLL_SECONDS,
        )
        if requested := request.exists():
            request.unlink()
        return requested

    def _disk_is_full(self) -> bool:
        return shutil.disk_usage(self.spool.directory).free < _MIN_FREE_BYTES

    def _receive(self, started: datetime) -> _Receiver:
        """Write a mark, and wait briefly for it to arrive."""
        if self._receiver and self._disk_is_full():
            self.close()
        receiver = self._receiver = self._receiver or self._connect(started)
        primary = receiver.primary
        last = receiver.newest
        if receiver.child.poll() is not None:
            raise self._explain_stop(receiver)
        with primary.session() as session:
            primary.drop_slot_if_unsafe(session)
            mark = primary.mark(session)
            if mark.identity != last.identity or mark.successor > last.successor:
                raise SourceFailed(f"{self._stream.name}: another server has become the primary", transient=True)
            receiver.heartbeats.close()  # they start again from the server's clock
            receiver.heartbeats.enter_context(primary.heartbeats(session, receiver.record_heartbeat))
            position = poll(
                lambda: primary.received_lsn(session),
                until=lambda lsn: (lsn or 0) > mark.lsn or receiver.child.poll() is not None,
                seconds=_CONFIRM_SECONDS,
                interval=_POLL_SECONDS,
            )
        if position is None or receiver.child.poll() is not None:
            raise self._explain_stop(receiver)
        receiver.add_mark(started, mark)
        if position != receiver.position:
            receiver.position = position
            receiver.advanced_at = time.monotonic()
        elif time.monotonic() - receiver.advanced_at > _STALL_SECONDS:
            raise SourceFailed(f"{self._stream.name}: no WAL has arrived for {_STALL_SECONDS:.0f} s", transient=True)
        return receiver

    def _explain_stop(self, receiver: _Receiver) -> SourceFailed:
        name = self._stream.name
        reason = process.tail(receiver.stderr.text()) or "it is not connected to the primary"
        if _SEGMENT_REMOVED.search(reason) and marks_of(receiver.chain.records):
            self._broken_chain = receiver.chain.name
            return SourceInterrupted(f"{name}: the server has removed WAL that was not archived: there is a gap")
        hint = "this is normal during a restart or failover; if it lasts: drkit check"
        return SourceFailed(f"{name}: pg_receivewal stopped: {reason}", hint, transient=True)

    def _connect(self, started: datetime) -> _Receiver:
        self.close()
        self._archive.signer()
        primary = self._connection.enter_context(self._stream.connect())
        if self._archive.config.is_in_pod:
            primary = replace(primary, heartbeat_seconds=_POD_HEARTBEAT_SECONDS)
        with primary.session() as session:
            acknowledged = primary.create_slot(session)
        self.spool.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.spool.drain()
        if self._disk_is_full():  # only now, so that an unsafe slot is dropped all the same
            raise PreflightFailed(f"cannot receive WAL: the disk of {self.spool.directory} is full", "free some space")
        records = self._archive.read().streams.get(self._stream.name, [])
        if not records:
            with self._archive.lock():
                self._archive.vaults[WAL].create()
        with primary.session() as session:
            _require_free_slot(primary, session)
            chain, mark = self._prepare_chain(records, primary.mark(session), acknowledged)
            options = (f"--directory={chain.directory}", f"--slot={primary.slot}", "--synchronous", "--no-loop")
            child = primary.start(session, "pg_receivewal", *options)
            self._connection.callback(process.stop, child)
        assert child.stderr is not None  # noqa: S101 - spawn's default is a pipe
        stderr = process.TailReader(child.stderr)
        pending = [(started, mark)]
        receiver = _Receiver(primary=primary, child=child, stderr=stderr, chain=chain, newest=mark, pending=pending)
        self._connection.enter_context(receiver.heartbeats)
        return receiver

    def _prepare_chain(self, records: list[ArchiveRecord], mark: WalMark, acknowledged: int) -> tuple[ChainSpool, WalMark]:
        """Continue the newest chain or start one. An empty partial segment tells pg_receivewal where to begin."""
        starts = {record.marks[0].time: record.chain for record in records if record.marks}
        chain = self.spool.chain(starts[max(starts)] if starts else "none", records)
        earlier = marks_of(chain.records)
        segment = None
        if earlier and not is_own_restore(earlier[-1], mark):
            mark = mark.replace(diverged=chain.name == self._diverged_chain)
            if reason := find_divergence(earlier, mark):
                self._archive.reporter.warn(f"{self._stream.name}: {reason}; a new chain starts; see: drkit status")
            elif chain.name != self._broken_chain:
                segment = resume_segment(StoredSegments(chain.records), earlier[-1], mark, acknowledged)
                has_lost_slot = not acknowledged and mark.timeline == earlier[-1].timeline
                mark = mark.replace(lost_slots=earlier[-1].lost_slots + has_lost_slot)
        if segment is None:
            chain = self.spool.chain(archive_names.new_point_id(datetime.now(UTC)), ())
        chain.directory.mkdir(mode=0o700, parents=True)
        chain.newest_mark.write(mark)
        name = segment or mark.segment_name(mark.floor // mark.segment_bytes)
        (chain.directory / (name + PARTIAL_SUFFIX)).touch(mode=0o600)
        return chain, mark


def resume_segment(stored: StoredSegments, last: WalMark, current: WalMark, acknowledged: int) -> str | None:
    """Return the segment with which a server continues a chain, or None if the chain is ahead of the server.

    Some stored WAL is received again: only a comparison reveals a server that was rolled back and has caught up.
    That is not needed if the slot's position, ``acknowledged``, shows that this server has sent all of it.
    """
    end = stored.end_from(last.segment, last)
    fork = dict(current.history).get(last.timeline)
    if fork is None and end > current.lsn:
        return None
    # drkit may have received WAL that never reached the standby that was promoted.
    position = end if fork is None and acknowledged == end else min(end, fork or end) - 1
    return last.segment_name(position // last.segment_bytes)


def as_stream_error(stream: WalStream, error: Exception) -> DrkitError:
    """Turn any error into one of this stream, because one server must not be able to stop the others."""
    return error if isinstance(error, DrkitError) else SourceFailed(f"{stream.name}: unexpected: {error!r:.300}")


def _require_free_slot(primary: WalPrimary, session: Connection) -> None:
    if not poll(lambda: primary.received_lsn(session) is None, seconds=_CONFIRM_SECONDS, interval=_POLL_SECONDS):
        raise SourceFailed(
            f"{primary.label}: another client is using the replication slot {primary.slot}",
            "run this command on the machine and as the user of drkit schedule run",
            transient=True,
        )


def archive_now(archive: WalArchive, stream: WalStream) -> tuple[str, WalMark]:
    """Store all WAL up to now, and return its chain and mark."""

    def store() -> None:
        with closing(WalArchiver(archive, stream)) as archiver:
            while not archiver.store_batch():
                process.check_interrupt()

    status = _run_or_request(WalSpool(archive, stream.name), store, seconds=3600)
    if status.mark is None:  # the owner may just have noticed a failover; it reconnects for the next batch
        status = _run_or_request(WalSpool(archive, stream.name), store, seconds=3600)
    if status.mark is None:
        raise SourceFailed(status.error, status.hint, transient=True)
    return status.chain, status.mark


def _run_or_request(spool: WalSpool, work: Callable[[], None], *, seconds: float) -> BatchAttempt:
    """Run ``work`` as the spool's owner, or else have the owner attempt a batch. Return the status afterwards."""
    since = datetime.now(UTC)
    requested = False

    def outcome() -> BatchAttempt | None:
        nonlocal requested
        with suppress(ClusterBusy), spool.lock():
            work()
            return spool.last_attempt.read()
        if not requested:
            (spool.directory / "request").touch()
            requested = True
        last = spool.last_attempt.read()
        return last if last.started and since <= last.started <= datetime.now(UTC) else None

    if attempt := poll(outcome, seconds=seconds, interval=_POLL_SECONDS):
        return attempt
    raise SourceFailed(f"the WAL archiver stored nothing within {seconds:.0f} s", "see the log of drkit schedule run")


def back_up_stream(archive: WalArchive, stream: WalStream) -> tuple[WalMark, ArchiveRecord | None]:
    """Store the WAL up to now, and a base backup unless a recent one reaches that far.

    Returns:
        The newest mark that can be recovered, and the record of the new base backup.
    """
    directory = WalSpool(archive, stream.name).directory
    with state.exclusive_lock("base", "a base backup", math.inf, ClusterBusy, lambda _: None, directory):
        with archive.reporter.task(f"archiving the WAL of {stream.name}"):
            chain, start = archive_now(archive, stream)
        now = datetime.now(UTC)
        windows = [window for window in archive.audit(now).windows if _leads_to(window, chain, start)]
        if any(timedelta() <= now - window.record.created < BASE_INTERVAL for window in windows):
            return start, None
        manifests = directory / "manifests"
        name = archive.new_name(WAL)
        parent = _find_parent(archive, stream, windows, manifests)
        try:
            stored = _store_base(archive, stream, start, manifests / (parent or name), incremental=bool(parent))
        except SourceFailed as error:
            if not parent:
                raise
            archive.reporter.warn(f"taking a full base backup, because the incremental one failed: {error.message}")
            parent = ""
            stored = _store_base(archive, stream, start, manifests / name, incremental=False)
        end_chain, end = archive_now(archive, stream)
        if (end_chain, end.timeline) != (chain, start.timeline):
            raise SourceFailed(f"{stream.name}: a failover or a gap interrupted the base backup", transient=True)
        vault = stream.entries[0].vaults[0]
        base = BaseBackup(vault=vault, archive=stored.archive.name, start=start, end=end, parent=parent)
        record = ArchiveRecord(
            name=name, stream=stream.name, chain=chain, created=now, size=stored.size, sha256=stored.sha256, base=base
        )
        archive.store(record)
        return end, record


def _leads_to(window: RecoveryWindow, chain: str, mark: WalMark) -> bool:
    """Require a new base backup after a failover that discarded WAL: the WAL before it could not be compared."""
    if (window.record.chain, window.timeline) != (chain, mark.timeline) or window.marks[-1].lsn < mark.lsn:
        return False
    if window.base.start.lost_slots != mark.lost_slots:
        return False
    timelines = range(window.base.end.timeline, mark.timeline)
    return all(mark.includes(old) for record in window.records for old in record.marks if old.timeline in timelines)


def _find_parent(archive: WalArchive, stream: WalStream, windows: list[RecoveryWindow], manifests: Path) -> str:
    """Return the full backup on which an incremental one can build, if any."""
    max_age = min(_FULL_INTERVAL, timedelta(days=archive.days))
    for window in windows:
        if (manifests / window.record.name).exists() and datetime.now(UTC) - window.record.created < max_age:
            with stream.connect() as primary, primary.session() as session:
                return window.record.name if session.execute(_SUMMARIZE_WAL_QUERY).rowcount else ""
    return ""


def _store_base(
    archive: WalArchive, stream: WalStream, start: WalMark, manifest: Path, *, incremental: bool
) -> StoredArchive:
    """Stream ``pg_basebackup`` to the vault. A full backup writes ``manifest``, and an incremental one reads it."""
    vault = stream.entries[0].vaults[0]
    options = ["--pgdata=-", "--format=tar", "--wal-method=none", "--checkpoint=fast", "--label=drkit"]
    options += [f"--incremental={manifest}"] if incremental else []

    def copy_and_save_manifest(write: Callable[[bytes], None]) -> dict[str, Any]:
        try:
            for entry, content in read_tar(TeeReader(PipeReader(running.fileno()), write)):
                if entry.name == "backup_manifest" and not incremental:
                    shutil.rmtree(manifest.parent, ignore_errors=True)
                    state.write_durably(manifest, content.read_all(_MAX_MANIFEST_BYTES).decode())
        except Exception:
            running.abort()  # it would block on its output
            raise
        return {}

    with archive.lock(vault), stream.connect() as primary, archive.reporter.task(f"base backup {stream.name}") as task:
        with primary.session() as session:
            if primary.identify(session) != start.identity:
                raise SourceFailed(f"{stream.name}: a failover interrupted the base backup", transient=True)
            child = primary.start(session, "pg_basebackup", *options)
        try:
            running = LocalDumpProcess(child, stream.name, "pg_basebackup")
            with background_stream(copy_and_save_manifest, running.abort, running.finish) as output:
                name = archive.new_name("base")
                store = archive.vaults[vault].store
                watchdog = Watchdog(archive.config.stall_timeout)  # all dumps wait for this vault
                return watchdog.run_here(lambda: store(name, output, file_name="base.tar", progress=task.update))
        finally:
            process.stop(child)


def archiver_loops(archive: WalArchive) -> list[Callable[[], NoReturn]]:
    """Return the loops that archive all streams. They end only if a key has changed."""
    streams = configured_streams(archive.config)
    return [partial(loop, archive, stream) for stream in streams for loop in (_archive_loop, _base_backup_loop)]


def _archive_loop(archive: WalArchive, stream: WalStream) -> NoReturn:
    last_error = ""
    requested = False
    with closing(WalArchiver(archive, stream)) as archiver, archiver.spool.lock(math.inf):
        while True:
            started = time.monotonic()
            message = ""
            try:
                if not archiver.store_batch(even_if_idle=requested or bool(last_error)):
                    continue
            except WrongKey:
                raise  # a new process reads the rotated passphrase
            except Exception as error:  # noqa: BLE001 - see as_stream_error
                message = as_stream_error(stream, error).message_with_hint
            if message and message != last_error:
                archive.reporter.warn(f"WAL archiving failed: {message}")
            elif last_error and not message:
                archive.reporter.note(f"{stream.name}: WAL archiving has resumed")
            last_error = message
            requested = archiver.wait(started, failed=bool(message))


def _base_backup_loop(archive: WalArchive, stream: WalStream) -> NoReturn:
    """Take a base backup as soon as a gap, a failover or a lost slot has left the new WAL without one."""
    spool = WalSpool(archive, stream.name)
    covered = ("", 0, 0)
    while True:
        status = spool.last_attempt.read()
        current = (status.chain, status.mark.timeline, status.mark.lost_slots) if status.mark else covered
        try:
            if current != covered:
                back_up_stream(archive, stream)
                covered = current
        except Exception as error:  # noqa: BLE001 - see as_stream_error
            archive.reporter.warn(f"the base backup failed: {as_stream_error(stream, error).message}")
            process.pause(_BASE_RETRY_SECONDS)
        process.pause(1.0)
