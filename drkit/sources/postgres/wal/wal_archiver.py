"""The archiving service: batches of WAL and base backups of each stream.

``pg_receivewal`` writes to a spool directory, and batches go from there to the vault. A segment stays in the spool
until a merged archive has it, so a crash at any moment loses nothing. One process at a time owns the spool. Other
commands request a batch from that process through ``archive_now``.
"""

from __future__ import annotations

import hashlib
import math
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from drkit.common import process, state
from drkit.common.config.sections import WAL
from drkit.common.errors import ClusterBusy, DrkitError, PreflightFailed, SourceFailed, SourceInterrupted, WrongKey
from drkit.common.state_files import StateFile
from drkit.common.streams import MemoryStream, PipeReader, TeeReader, background_stream
from drkit.common.tar import read_tar
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.sources.postgres.client.database_access import LocalDumpProcess
from drkit.sources.postgres.wal import wal_archive
from drkit.sources.postgres.wal.replication import Connection, ServerProfile, SlotDropped, WalMark, WalPrimary
from drkit.sources.postgres.wal.wal_archive import (
    PARTIAL_SUFFIX,
    BaseBackup,
    RecoveryWindow,
    WalArchive,
    WalRecord,
    recovery_windows,
)
from drkit.sources.postgres.wal.wal_streams import WalStream, configured_streams
from drkit.vault.points import archive_names
from drkit.vault.vault import StoredArchive

BATCH_SECONDS = 45.0
"""Leaves time for the upload within a recovery point objective of one minute."""
MERGE_BATCHES = 80
"""The batches of one hour."""
_MAX_FILES = 64
"""Limits an archive, and the stored segments that wait in the spool, to 1 GiB."""
_MIN_FREE_BYTES = 512 * 1024**2
_CONFIRM_SECONDS = 10.0
_RETRY_SECONDS = 5.0
_POLL_SECONDS = 0.2
_SEGMENT = re.compile(r"[0-9A-F]{24}(\.partial)?")
_SEGMENT_REMOVED = re.compile(r"(?<![/\"0-9A-F])[0-9A-F]{24}(?![.\"0-9A-F])")
"""Matches "requested WAL segment … has already been removed" in any language: other messages quote file names."""


BASE_INTERVAL = timedelta(hours=23)
"""Less than a day, so that the same scheduled run takes the base backup each day."""
_FULL_INTERVAL = timedelta(days=7)
_BASE_RETRY_SECONDS = 120.0
_MAX_MANIFEST_BYTES = 256 * 1024**2
_SUMMARIZE_WAL_QUERY = "select from pg_settings where name = 'summarize_wal' and setting = 'on'"


class BatchAttempt(Value):
    """The outcome of an attempt to store a batch: its chain and mark, or an error."""

    started: datetime | None = None
    chain: str = ""
    mark: WalMark | None = None
    error: str = ""
    hint: str = ""
    slot_dropped: bool = False


class WalSpool:
    """The WAL of one stream on this machine, in a directory for each chain."""

    def __init__(self, archive: WalArchive, stream: str) -> None:
        self._archive, self._stream = archive, stream
        self.directory = archive.directory / "streams" / archive_names.slug(stream)
        self.last_attempt = StateFile(self.directory / "status.json", BatchAttempt, default=BatchAttempt())
        self.records: list[WalRecord] = []
        self.databases: dict[str, str] = {}

    @contextmanager
    def lock(self, wait: float = 0) -> Iterator[None]:
        """Take ownership of the spool, or raise ``ClusterBusy`` after ``wait`` seconds."""
        with state.exclusive_lock("spool", "WAL archiving", wait, ClusterBusy, lambda _: None, self.directory):
            yield

    def reload(self) -> None:
        self.records = self._archive.read().streams.get(self._stream, [])

    def drain(self) -> None:
        """Store and remove what a stopped receiver has left."""
        for directory in self.directory.glob("spool/*"):
            self._merge(directory.name, ())
            shutil.rmtree(directory)

    def store(self, chain: str, marks: Sequence[WalMark]) -> None:
        """Store the new WAL as a batch, or merge the batches if that is due."""
        files, stored = self._files(chain), wal_archive.chain_files(self.records, chain)
        if len(self._covered_batches(chain, files)) >= MERGE_BATCHES or len(files) >= _MAX_FILES:
            self._merge(chain, marks)
        else:
            new = {name: data for name, data in files.items() if isinstance(data, bytes) or name not in stored}
            self._store(chain, new, marks, merged=False)
        self._archive.record_windows(wal_archive.recovery_windows(self.records))

    def _files(self, chain: str) -> dict[str, Path | bytes]:
        """Return the path of each complete segment, and the current content of a partial one."""
        while True:
            files: dict[str, Path | bytes] = {}
            with suppress(FileNotFoundError):  # a partial segment was completed in between
                for path in sorted((self.directory / "spool" / chain).glob("*")):
                    if _SEGMENT.fullmatch(path.name):
                        files[path.name] = _read_segment(path) if path.suffix else path
                return {name: data for name, data in files.items() if data}

    def _covered_batches(self, chain: str, files: dict[str, Path | bytes]) -> list[WalRecord]:
        """Return the unmerged batches whose entire content is in these files."""

        def is_covered(name: str, size: int) -> bool:
            data = files.get(name.removesuffix(PARTIAL_SUFFIX)) or files.get(name, b"")
            return not isinstance(data, bytes) or len(data) >= size

        batches = (record for record in self.records if record.chain == chain and not (record.merged or record.base))
        return [record for record in batches if all(is_covered(*file) for file in record.files.items())]

    def _merge(self, chain: str, marks: Sequence[WalMark]) -> None:
        files = self._files(chain)
        if not files:
            return
        self.reload()
        batches, names = self._covered_batches(chain, files), list(files)
        marks = [*wal_archive.chain_marks(batches, chain), *marks]
        self.databases |= {source: name for batch in batches for source, name in batch.databases.items()}
        while names:
            part, names = names[:_MAX_FILES], names[_MAX_FILES:]
            self._store(chain, {name: files[name] for name in part}, () if names else marks, merged=True)
        replaced = [batch.name for batch in batches]
        with self._archive.lock():
            self._archive.vaults[WAL].delete(replaced)
        self.records = [record for record in self.records if record.name not in replaced]
        for data in files.values():
            if not isinstance(data, bytes):
                data.unlink()

    def _store(self, chain: str, files: dict[str, Path | bytes], marks: Sequence[WalMark], *, merged: bool) -> None:
        digest, sizes = hashlib.sha256(), {}
        for name, data in files.items():
            digest.update(content := _read_segment(data))
            sizes[name] = len(content)
        record = WalRecord(
            name=self._archive.new_name(WAL),
            stream=self._stream,
            chain=chain,
            created=datetime.now(UTC),
            size=sum(sizes.values()),
            sha256=digest.hexdigest(),
            databases=self.databases,
            files=sizes,
            marks=tuple(marks),
            merged=merged,
        )

        def concatenate(write: Callable[[bytes], None]) -> dict[str, Any]:
            for data in files.values():
                write(_read_segment(data))
            return {}

        with background_stream(concatenate, lambda: None) as stream:
            self._archive.store(record, stream)
        self.records.append(record)


def _read_segment(data: Path | bytes) -> bytes:
    return data if isinstance(data, bytes) else data.read_bytes().rstrip(b"\0")


class WalArchiver:
    """The receiver and uploader of one stream's WAL. The caller must hold the spool's lock."""

    def __init__(self, archive: WalArchive, stream: WalStream) -> None:
        self._archive, self._stream = archive, stream
        self.spool = WalSpool(archive, stream.name)
        self._connection = ExitStack()
        self._running: tuple[WalPrimary, subprocess.Popen[bytes], process.TailReader] | None = None
        self._chain = self._broken_chain = ""
        self._pending: list[tuple[datetime, WalMark]] = []
        """The marks that are not in the vault yet, with the local time just before each."""

    def close(self) -> None:
        self._running, self._pending = None, []
        self._connection.close()

    def store_batch(self) -> bool:
        """Store the WAL up to now, and return False if the receiver is still catching up.

        If the server is lost, what it has sent is stored before the error is raised. If the vault fails, the receiver
        keeps running.
        """
        started = datetime.now(UTC)
        try:
            try:
                received = self._receive(started)
            except (SourceFailed, PreflightFailed):
                self.close()
                self.spool.drain()
                raise
            confirmed = [(at, mark) for at, mark in self._pending if mark.lsn <= received]
            self.spool.store(self._chain, [mark for _, mark in confirmed[-MERGE_BATCHES:]])
        except SourceInterrupted as error:
            self._archive.reporter.warn(error.message)
            return False
        except DrkitError as error:
            failure = BatchAttempt(
                started=started, error=error.message, hint=error.hint, slot_dropped=isinstance(error, SlotDropped)
            )
            self.spool.last_attempt.write(failure)
            raise
        del self._pending[: len(confirmed)]
        for at, mark in confirmed[-1:]:
            self.spool.last_attempt.write(BatchAttempt(started=at, chain=self._chain, mark=mark))
        return bool(confirmed)

    def wait(self, since: float, *, failed: bool) -> None:
        """Wait until the next batch is due or requested, or the receiver has exited."""
        request = self.spool.directory / "request"

        def is_due() -> bool:
            return request.exists() or bool(
                self._running and (self._running[1].poll() is not None or self._disk_is_full())
            )

        poll(
            is_due,
            seconds=_RETRY_SECONDS if failed else since + BATCH_SECONDS - time.monotonic(),
            interval=_POLL_SECONDS,
        )
        request.unlink(missing_ok=True)

    def _disk_is_full(self) -> bool:
        return shutil.disk_usage(self.spool.directory).free < _MIN_FREE_BYTES

    def _receive(self, started: datetime) -> int:
        """Write a mark, wait briefly for it to arrive, and return the position that is on disk."""
        if self._disk_is_full():
            self.close()
        primary, receiver, stderr = self._running = self._running or self._connect()
        with primary.session() as session:
            primary.drop_slot_if_unsafe(session)
            mark = primary.mark(session)
            self.spool.databases = self._stream.databases(session)
            self._pending.append((started, mark))
            received = poll(
                lambda: primary.received_lsn(session),
                until=lambda lsn: (lsn or 0) >= mark.lsn or receiver.poll() is not None,
                seconds=_CONFIRM_SECONDS,
                interval=_POLL_SECONDS,
            )
        if receiver.poll() is None and received is not None:
            return received
        reason = process.tail(stderr.text()) or "it is not connected to the primary"
        if _SEGMENT_REMOVED.search(reason) and wal_archive.chain_marks(self.spool.records, self._chain):
            self._broken_chain = self._chain
            raise SourceInterrupted(
                f"{self._stream.name}: the server has removed WAL that was not archived: there is a gap"
            )
        raise SourceFailed(f"{self._stream.name}: pg_receivewal stopped: {reason}", "drkit check", transient=True)

    def _connect(self) -> tuple[WalPrimary, subprocess.Popen[bytes], process.TailReader]:
        self.close()
        self._archive.signer()
        primary = self._connection.enter_context(self._stream.connect())
        with primary.session() as session:
            primary.create_slot(session)
        if self._disk_is_full():  # only now, so that an unsafe slot is dropped all the same
            raise PreflightFailed(f"cannot receive WAL: the disk of {self.spool.directory} is full", "free some space")
        self.spool.reload()
        if not self.spool.records:
            with self._archive.lock():
                self._archive.vaults[WAL].create()
        self.spool.drain()
        with primary.session() as session:
            _require_free_slot(primary, session)
            directory = self._prepare_spool(primary.mark(session))
            options = (f"--directory={directory}", f"--slot={primary.slot}", "--synchronous", "--no-loop")
            receiver = primary.start(session, "pg_receivewal", *options)
            self._connection.callback(process.stop, receiver)
        assert receiver.stderr is not None  # noqa: S101 - spawn's default is a pipe
        return primary, receiver, process.TailReader(receiver.stderr)

    def _prepare_spool(self, current: WalMark) -> Path:
        """Continue the newest chain or start one. An empty partial segment tells pg_receivewal where to begin."""
        self._chain = next((record.chain for record in reversed(self.spool.records) if record.marks), "")
        segment = wal_archive.resume_segment(self.spool.records, self._chain, current)
        if segment is None or self._chain == self._broken_chain:
            self._chain, segment = archive_names.new_point_id(datetime.now(UTC)), current.segment
        directory = self.spool.directory / "spool" / self._chain
        directory.mkdir(mode=0o700, parents=True)
        (directory / (current.segment_name(segment) + PARTIAL_SUFFIX)).touch(mode=0o600)
        return directory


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

    status = run_or_request(WalSpool(archive, stream.name), store, seconds=3600)
    if status.mark is None:  # the owner may just have noticed a failover; it reconnects for the next batch
        status = run_or_request(WalSpool(archive, stream.name), store, seconds=3600)
    if status.mark is None:
        raise SourceFailed(status.error, status.hint, transient=True)
    return status.chain, status.mark


def run_or_request(spool: WalSpool, work: Callable[[], None], *, seconds: float) -> BatchAttempt:
    """Run ``work`` as the spool's owner, or else have the owner attempt a batch. Return the status afterwards."""
    since, requested = datetime.now(UTC), False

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


def back_up_stream(archive: WalArchive, stream: WalStream) -> tuple[WalMark, WalRecord | None]:
    """Store the WAL up to now, and a base backup unless a recent one reaches that far.

    Returns:
        The newest mark that can be recovered, and the record of the new base backup.
    """
    directory = WalSpool(archive, stream.name).directory
    with state.exclusive_lock("base", "a base backup", math.inf, ClusterBusy, lambda _: None, directory):
        chain, start = archive_now(archive, stream)
        now = datetime.now(UTC)
        records = archive.audit(now)[0].streams.get(stream.name, [])
        windows = [window for window in recovery_windows(records) if start in window.marks]
        if any(timedelta() <= now - window.record.created < BASE_INTERVAL for window in windows):
            return start, None
        manifests = directory / "manifests"
        name, parent = archive.new_name(WAL), _find_parent(archive, stream, windows, manifests)
        try:
            stored, server = _store_base(archive, stream, manifests / (parent or name), incremental=bool(parent))
        except SourceFailed as error:
            if not parent:
                raise
            archive.reporter.warn(f"taking a full base backup, because the incremental one failed: {error.message}")
            parent = ""
            stored, server = _store_base(archive, stream, manifests / name, incremental=False)
        end_chain, end = archive_now(archive, stream)
        if (end_chain, end.timeline) != (chain, start.timeline):
            raise SourceFailed(f"{stream.name}: a failover or a gap interrupted the base backup", transient=True)
        vault = stream.entries[0].vaults[0]
        base = BaseBackup(vault=vault, archive=stored.archive.name, start=start, end=end, server=server, parent=parent)
        record = WalRecord(
            name=name, stream=stream.name, chain=chain, created=now, size=stored.size, sha256=stored.sha256, base=base
        )
        with MemoryStream(b"") as empty:
            archive.store(record, empty)
        archive.record_windows(recovery_windows(archive.read().streams[stream.name]))
        return end, record


def _find_parent(archive: WalArchive, stream: WalStream, windows: list[RecoveryWindow], manifests: Path) -> str:
    """Return the full backup on which an incremental one can build, if any."""
    max_age = min(_FULL_INTERVAL, timedelta(days=archive.days))
    for window in windows:
        if (manifests / window.record.name).exists() and datetime.now(UTC) - window.record.created < max_age:
            with stream.connect() as primary, primary.session() as session:
                return window.record.name if session.execute(_SUMMARIZE_WAL_QUERY).rowcount else ""
    return ""


def _store_base(
    archive: WalArchive, stream: WalStream, manifest: Path, *, incremental: bool
) -> tuple[StoredArchive, ServerProfile]:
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
            server, child = primary.profile(session), primary.start(session, "pg_basebackup", *options)
        try:
            running = LocalDumpProcess(child, stream.name, "pg_basebackup")
            with background_stream(copy_and_save_manifest, running.abort, running.finish) as output:
                name = archive.new_name("base")
                return archive.vaults[vault].store(name, output, file_name="base.tar", progress=task.update), server
        finally:
            process.stop(child)


def archiver_loops(archive: WalArchive) -> list[Callable[[], NoReturn]]:
    """Return the loops that archive all streams. They end only if a key has changed."""
    streams = configured_streams(archive.config)
    return [partial(loop, archive, stream) for stream in streams for loop in (_archive_loop, _base_backup_loop)]


def _archive_loop(archive: WalArchive, stream: WalStream) -> NoReturn:
    last_error = ""
    with closing(WalArchiver(archive, stream)) as archiver, archiver.spool.lock(math.inf):
        while True:
            started, message = time.monotonic(), ""
            try:
                if not archiver.store_batch():
                    continue
            except WrongKey:
                raise  # a new process reads the rotated passphrase
            except Exception as error:  # noqa: BLE001 - one server must not be able to stop the other streams
                message = error.message_with_hint if isinstance(error, DrkitError) else repr(error)
            if message and message != last_error:
                archive.reporter.warn(f"WAL archiving failed: {message}")
            elif last_error and not message:
                archive.reporter.note(f"{stream.name}: WAL archiving has resumed")
            last_error = message
            archiver.wait(started, failed=bool(message))


def _base_backup_loop(archive: WalArchive, stream: WalStream) -> NoReturn:
    """Take a base backup as soon as a gap or a failover has left the new WAL without one."""
    spool, covered = WalSpool(archive, stream.name), ("", 0)
    while True:
        status = spool.last_attempt.read()
        current = (status.chain, status.mark.timeline) if status.mark else covered
        try:
            if current != covered:
                back_up_stream(archive, stream)
                covered = current
        except DrkitError as error:
            archive.reporter.warn(f"the base backup failed: {error.message}")
            process.pause(_BASE_RETRY_SECONDS)
        process.pause(1.0)
