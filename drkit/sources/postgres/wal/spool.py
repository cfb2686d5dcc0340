"""The WAL on drkit's machine, and its way into the vault.

``pg_receivewal`` writes to a directory for each chain. A batch stores the bytes that are new, and from time to time one
merged archive replaces the batches. A segment stays in the spool until a merged archive has it, so a crash at any
moment loses nothing. One process at a time owns the spool. A restore only reads it, so it needs neither the
archiver nor a vault with free space.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from drkit.common import state
from drkit.common.errors import ClusterBusy, SourceInterrupted
from drkit.common.state_files import StateFile
from drkit.common.streams import background_stream
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.config.sections import WAL
from drkit.sources.postgres.wal.archive import WalArchive, WalListing
from drkit.sources.postgres.wal.derive_marks import ReceivedWal
from drkit.sources.postgres.wal.format import open_segment, written_bytes
from drkit.sources.postgres.wal.marks import WalMark, sort_marks, thin_marks
from drkit.sources.postgres.wal.replication import HEARTBEAT_SECONDS, Heartbeat
from drkit.sources.postgres.wal.windows import SegmentPiece, StoredSegments, ArchiveRecord, marks_of
from drkit.vault.points import archive_names

MERGE_BATCHES = 80
"""The batches of one hour."""
_MERGE_BYTES = 1024**3
"""Limits an archive, and the stored segments that wait in the spool."""
_MAX_PIECES = 64
_MAX_MARKS = 200
_CONNECT_SECONDS = 20.0
_OVERLAP_FACTOR = 4
_BLOCK = 1024**2
_SEGMENT = re.compile(r"[0-9A-F]{24}(\.partial)?")


class WalDiverged(SourceInterrupted):
    """The server has sent other WAL than the chain has at the same position."""


class BatchAttempt(Value):
    """The outcome of an attempt to store a batch: its chain and mark, or an error."""

    started: datetime | None = None
    chain: str = ""
    mark: WalMark | None = None
    error: str = ""
    hint: str = ""
    slot_dropped: bool = False


class WalSpool:
    """The WAL of one stream on this machine."""

    def __init__(self, archive: WalArchive, stream: str) -> None:
        self._archive = archive
        self._stream = stream
        self.directory = archive.directory / "streams" / archive_names.slug(stream)
        self.last_attempt = _attempt_file(self.directory)

    def lock(self, wait: float = 0) -> AbstractContextManager[None]:
        """Take ownership of the spool, or raise ``ClusterBusy`` after ``wait`` seconds."""
        return _lock_spool(self.directory, wait)

    def chain(self, name: str, records: Sequence[ArchiveRecord]) -> ChainSpool:
        return ChainSpool(self._archive, self._stream, self.directory / "spool" / name, records)

    def drain(self) -> None:
        """Store and remove what a stopped receiver has left."""
        for directory in self.directory.glob("spool/*"):
            with suppress(WalDiverged):  # the next connection finds that again, and starts a chain
                self.chain(directory.name, ()).merge(())
            shutil.rmtree(directory)


class ChainSpool:
    """The directory of one chain. It keeps only the records of its own segments, however long the retention is."""

    def __init__(self, archive: WalArchive, stream: str, directory: Path, records: Sequence[ArchiveRecord]) -> None:
        self._archive = archive
        self._stream = stream
        self.directory = directory
        self.name = directory.name
        self.records = [record for record in records if record.chain == self.name]
        self.newest_mark: StateFile[WalMark | None] = StateFile(directory / "mark.json", WalMark, default=None)
        self.heartbeat = _heartbeat_file(directory)
        self._complete: dict[str, SegmentPiece] = {}

    def record_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Replace the heartbeat without syncing the disk: this is frequent, and losing one loses no data."""
        temporary = self.heartbeat.path.with_suffix(".new")
        temporary.write_text(heartbeat.model_dump_json(), encoding="utf-8")
        temporary.replace(self.heartbeat.path)

    def describe(self, written: Sequence[WalMark]) -> ArchiveRecord:
        """Return a record of all segments, with the marks that the vault does not have yet.

        Raises:
            WalDiverged: a segment contradicts the vault.
        """
        newest = self.newest_mark.read()
        heartbeat = self.heartbeat.read()
        stored = StoredSegments(self.records)
        files = {path.stem: not path.suffix for path in self.directory.glob("*") if _SEGMENT.fullmatch(path.name)}
        sizes = {name: self._measure(name, stored.last_piece(name), complete=files[name]) for name in sorted(files)}
        sizes = {name: size for name, size in sizes.items() if size}
        last = marks_of(self.records)[-1:]
        marks = []
        if newest and sizes:
            received = ReceivedWal(self.directory, sizes, newest, heartbeat)
            reached = filter(received.reaches, (*written, newest))
            marks = sort_marks(mark for mark in reached if not last or mark.order > last[0].order)
            derived = received.derive_marks([*last, *marks]) if last or marks else []
            marks = sort_marks(mark for mark in (*derived, *marks) if not last or mark.order > last[0].order)
        for mark in marks:  # an entry may end with zeros, or have arrived after the measurement
            if (name := mark.segment_name(mark.segment)) in sizes and not files[name]:
                sizes[name] = max(sizes[name], mark.lsn - mark.segment * mark.segment_bytes)
        pieces = {
            name: self._complete.get(name)
            or SegmentPiece(end=size, complete=files[name], digest=self._digest(name, size))
            for name, size in sizes.items()
        }
        self._complete = {name: piece for name, piece in pieces.items() if piece.complete}
        return self._new_record(pieces, marks).replace(directory=self.directory)

    def _measure(self, name: str, stored: SegmentPiece, *, complete: bool) -> int:
        """Return the size of a segment, or 0 if the vault has more of it."""
        if name in self._complete:
            return self._complete[name].end
        with open_segment(self.directory, name) as file:
            size = written_bytes(file)
        if not stored.end or self._digest(name, stored.end) == stored.digest:
            return max(size, stored.end)
        if complete or size >= stored.end:
            raise WalDiverged(f"{self._stream}: the server's segment {name} differs from the archived one")
        return 0

    def store(self, written: Sequence[WalMark]) -> None:
        """Store the new WAL as a batch, or merge the batches if that is due."""
        self._forget_old_records()
        content = self.describe(written)
        stored = StoredSegments(self.records)
        if len(self._covered_batches(content)) >= MERGE_BATCHES or len(self._complete) > self._pieces_per_archive():
            self.merge(written)
            return
        pieces = {
            name: piece.replace(start=_overlapping_start(piece)) for name, piece in _new_pieces(content, stored).items()
        }
        self._upload(pieces, content.marks, merged=False)

    def merge(self, written: Sequence[WalMark]) -> None:
        """Replace the batches. The vault is listed first, so that the merge also replaces batches that were lost."""
        self.records = [record for record in self._archive.read().records if record.chain == self.name]
        content = self.describe(written)
        batches = self._covered_batches(content)
        merged = StoredSegments(record for record in self.records if record.merged)
        self._upload(_new_pieces(content, merged), thin_marks([*marks_of(batches), *content.marks]), merged=True)
        if replaced := [batch.name for batch in batches]:
            with self._archive.lock():
                self._archive.vaults[WAL].delete(replaced)
        self.records = [record for record in self.records if record.name not in replaced]
        for name in list(self._complete)[:-1]:  # the next commit may start in the last one
            (self.directory / name).unlink()

    def _forget_old_records(self) -> None:
        # Without the timeline in its first eight digits, a name sorts by position.
        oldest = min((path.stem[8:] for path in self.directory.glob("*") if _SEGMENT.fullmatch(path.name)), default="")
        newest = next((record for record in reversed(self.records) if record.marks), None)
        self.records = [
            record for record in self.records if record is newest or any(name[8:] >= oldest for name in record.pieces)
        ]

    def _pieces_per_archive(self) -> int:
        mark = self.newest_mark.read()
        return min(_MAX_PIECES, _MERGE_BYTES // mark.segment_bytes) if mark else _MAX_PIECES

    def _covered_batches(self, content: ArchiveRecord) -> list[ArchiveRecord]:
        """Return the unmerged batches whose entire content is in the spool."""

        def is_covered(name: str, piece: SegmentPiece) -> bool:
            return name in content.pieces and content.pieces[name].extent >= piece.extent

        batches = (record for record in self.records if not (record.merged or record.base))
        return [record for record in batches if all(is_covered(*item) for item in record.pieces.items())]

    def _new_record(self, pieces: dict[str, SegmentPiece], marks: Sequence[WalMark]) -> ArchiveRecord:
        name = self._archive.new_name(WAL)
        now = datetime.now(UTC)
        return ArchiveRecord(
            name=name, stream=self._stream, chain=self.name, created=now, pieces=pieces, marks=tuple(marks)
        )

    def _upload(self, pieces: Mapping[str, SegmentPiece], marks: Sequence[WalMark], *, merged: bool) -> None:
        """Store archives of limited size. No mark is stored before its WAL."""
        items = list(pieces.items())
        limit = self._pieces_per_archive()
        while items or marks:
            part = dict(items[:limit])
            items = items[limit:]
            count = 0 if items else _MAX_MARKS
            self._upload_record(self._new_record(part, marks[:count]).replace(merged=merged))
            marks = marks[count:]

    def _upload_record(self, record: ArchiveRecord) -> None:
        def concatenate(write: Callable[[bytes], None]) -> dict[str, Any]:
            for name, piece in record.pieces.items():
                self._copy(name, piece.start, piece.end, write)
            return {}

        digest = hashlib.sha256()
        concatenate(digest.update)
        size = sum(piece.end - piece.start for piece in record.pieces.values())
        record = record.replace(size=size, sha256=digest.hexdigest())
        with background_stream(concatenate, lambda: None) as stream:
            self._archive.store(record, stream)
        self.records.append(record)

    def _digest(self, name: str, size: int) -> str:
        digest = hashlib.sha256()
        self._copy(name, 0, size, digest.update)
        return digest.hexdigest()[:16]

    def _copy(self, name: str, start: int, end: int, write: Callable[[bytes], None]) -> None:
        with open_segment(self.directory, name) as file:
            for offset in range(start, end, _BLOCK):
                write(os.pread(file.fileno(), min(_BLOCK, end - offset), offset))


def _new_pieces(content: ArchiveRecord, stored: StoredSegments) -> dict[str, SegmentPiece]:
    """Return what is not stored yet. A complete segment is one piece, so that a recovery reads few archives."""
    return {
        name: piece if piece.complete else piece.replace(start=last.end)
        for name, piece in content.pieces.items()
        if piece.extent > (last := stored.last_piece(name)).extent
    }


def _overlapping_start(piece: SegmentPiece) -> int:
    """Repeat a few batches of the same size, so that a recovery can skip most of their archives."""
    return piece.start - piece.start % (_OVERLAP_FACTOR << (piece.end - piece.start).bit_length())


def wait_for_archivers(archive: WalArchive, time: datetime) -> None:
    """Give archivers that are just connecting a moment to receive the WAL up to a time. One that fails gets none."""

    def is_settled() -> bool:
        return not any(_is_catching_up(directory, time) for directory in archive.directory.glob("streams/*"))

    if not poll(is_settled, seconds=2 * HEARTBEAT_SECONDS, interval=0.1):
        with archive.reporter.task("waiting for the archiver to receive the newest WAL"):
            poll(is_settled, seconds=_CONNECT_SECONDS, interval=0.2)


def _is_catching_up(directory: Path, time: datetime) -> bool:
    with suppress(ClusterBusy), _lock_spool(directory, 0):
        return False
    attempt = _attempt_file(directory).read()
    if attempt.error or (attempt.mark and attempt.mark.time >= time):
        return False
    heartbeats = (_heartbeat_file(chain).read() for chain in directory.glob("spool/*"))
    return not any(heartbeat and heartbeat.time >= time for heartbeat in heartbeats)


def _lock_spool(directory: Path, wait: float) -> AbstractContextManager[None]:
    return state.exclusive_lock("spool", "WAL archiving", wait, ClusterBusy, lambda _: None, directory)


def _attempt_file(directory: Path) -> StateFile[BatchAttempt]:
    return StateFile(directory / "status.json", BatchAttempt, default=BatchAttempt())


def _heartbeat_file(directory: Path) -> StateFile[Heartbeat | None]:
    return StateFile(directory / "heartbeat.json", Heartbeat, default=None)


@contextmanager
def audit_with_spools(archive: WalArchive, now: datetime) -> Iterator[WalListing]:
    """Yield the audited listing, plus the WAL that is only on this machine."""
    with state.workspace(state.state_dir() / "spool-snapshots") as snapshot:
        # Before the vault is listed: a file leaves the spool only after it was stored.
        for directory in archive.directory.glob("streams/*/spool/*"):
            _link_files(directory, snapshot / directory.name)

        def add_spools(records: Sequence[ArchiveRecord]) -> Iterator[ArchiveRecord]:
            for chain, stream in {record.chain: record.stream for record in records}.items():
                if chain and (snapshot / chain).exists():
                    with suppress(WalDiverged):
                        yield ChainSpool(archive, stream, snapshot / chain, records).describe(())

        yield archive.audit(now, add_spools)


def _link_files(directory: Path, copy: Path) -> None:
    while True:
        copy.mkdir()
        try:
            for path in directory.glob("*.json"):
                shutil.copyfile(path, copy / path.name)
            for path in directory.glob("*"):
                if _SEGMENT.fullmatch(path.name):
                    _link_or_copy(path, copy / path.name)
        except FileNotFoundError:  # a segment was completed or merged in between
            shutil.rmtree(copy)
        else:
            return


def _link_or_copy(path: Path, copy: Path) -> None:
    try:
        copy.hardlink_to(path)
    except OSError:  # the spool has a file system of its own
        shutil.copyfile(path, copy)
