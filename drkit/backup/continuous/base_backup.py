"""Base backups, and the service that keeps every stream archived."""

from __future__ import annotations

import json
import math
import queue
import shutil
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NoReturn

from drkit.backup.continuous.archiver import WalArchiver, WalSpool, archive_now
from drkit.backup.continuous.streams import configured_streams
from drkit.common import process, state
from drkit.common.config.sections import WAL
from drkit.common.errors import ClusterBusy, DrkitError, SourceFailed, WrongKey
from drkit.common.streams import MemoryStream, PipeReader, TeeReader, background_stream
from drkit.common.tar import read_tar
from drkit.points.wal_windows import BaseBackup, WalRecord, recovery_windows
from drkit.postgres.database_access import LocalDumpProcess

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from drkit.backup.continuous.streams import WalStream
    from drkit.points.wal_archive import WalArchive
    from drkit.points.wal_windows import RecoveryWindow
    from drkit.postgres.replication import ServerProfile, WalMark
    from drkit.vault.vault import StoredArchive


BASE_INTERVAL = timedelta(hours=23)
"""Less than a day, so that the same scheduled run takes the base backup each day."""
_FULL_INTERVAL = timedelta(days=7)
_RETRY_SECONDS = 120.0
_MAX_MANIFEST_BYTES = 256 * 1024**2
_SUMMARIZES = "select from pg_settings where name = 'summarize_wal' and setting = 'on'"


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
                return window.record.name if session.execute(_SUMMARIZES).rowcount else ""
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


def archive_forever(archive: WalArchive) -> NoReturn:
    """Archive all streams until a signal arrives or a key has changed."""
    failures: queue.Queue[BaseException] = queue.Queue()

    def run(work: Callable[[WalArchive, WalStream], NoReturn], stream: WalStream) -> None:
        try:
            work(archive, stream)
        except BaseException as error:  # noqa: BLE001 - raised again by the main thread
            failures.put(error)

    for stream in configured_streams(archive.config):
        for work in (_keep_archiving, _keep_base):
            threading.Thread(target=run, args=(work, stream), daemon=True).start()
    raise failures.get()


def _keep_archiving(archive: WalArchive, stream: WalStream) -> NoReturn:
    last_error = ""
    with closing(WalArchiver(archive, stream)) as archiver, archiver.spool.owned(math.inf):
        while True:
            started, message = time.monotonic(), ""
            try:
                if not archiver.store_batch():
                    continue
            except WrongKey:
                raise  # a new process reads the rotated passphrase
            except Exception as error:  # noqa: BLE001 - one server must not be able to stop the other streams
                message = f"{error.message} ({error.hint})" if isinstance(error, DrkitError) else repr(error)
            if message and message != last_error:
                archive.reporter.warn(f"WAL archiving failed: {message}")
            elif last_error and not message:
                archive.reporter.note(f"{stream.name}: WAL archiving has resumed")
            last_error = message
            archiver.wait(started, failed=bool(message))


def _keep_base(archive: WalArchive, stream: WalStream) -> NoReturn:
    """Take a base backup as soon as a gap or a failover has left the new WAL without one."""
    spool, covered = WalSpool(archive, stream.name), ("", 0)
    while True:
        status = spool.status()
        current = (status["chain"], json.loads(status["mark"])["timeline"]) if "mark" in status else covered
        try:
            if current != covered:
                back_up_stream(archive, stream)
                covered = current
        except DrkitError as error:
            archive.reporter.warn(f"the base backup failed: {error.message}")
            process.pause(_RETRY_SECONDS)
        process.pause(1.0)
