"""The spool: the WAL on this machine, and its upload to the vault.

``pg_receivewal`` writes segments to a directory for each *chain*, which is WAL that was received without a break.
A *batch* is an archive with the bytes that are new. From time to time, one *merged* archive replaces the batches.

Invariants:

- A segment stays in the spool until a merged archive has it, and batches are deleted only after that archive is
  stored. So a crash at any moment loses nothing. At worst, the vault has some WAL twice.
- No mark is stored before its WAL, because a mark promises that its time can be recovered.
- A chain never has two versions of a byte. A segment that the vault has in part is compared with the stored checksum
  before more of it is stored. If they differ, the chain ends, and its spool is discarded.
- One process at a time owns the spool. A restore only reads it, so it needs neither the archiver nor a vault with
  free space.

The files of a stream, below ``WalArchive.directory``::

    streams/STREAM/status.json                    the outcome of the last batch
    streams/STREAM/request                        exists when another process has requested a batch
    streams/STREAM/spool/CHAIN/SEGMENT            ends with .partial until it is complete
    streams/STREAM/spool/CHAIN/mark.json          the newest mark from the PostgreSQL server
    streams/STREAM/spool/CHAIN/heartbeat.json     its newest heartbeat
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
from drkit.sources.postgres.wal.windows import ArchiveRecord, SegmentPiece, StoredSegments, marks_of
from drkit.vault.points import archive_names

MERGE_BATCHES = 80
"""The batches of one hour."""
_MERGE_BYTES = 1024**3
"""Limits an archive, and the stored segments that wait in the spool."""
_MAX_PIECES_PER_ARCHIVE = 64
_MAX_MARKS_PER_ARCHIVE = 200
_OVERLAP_FACTOR = 4
_DIGEST_CHARACTERS = 16

_CONNECT_SECONDS = 20.0
_BLOCK_BYTES = 1024**2
_SEGMENT_FILE = re.compile(r"[0-9A-F]{24}(\.partial)?")

_log = logging.getLogger(__name__)


class WalDiverged(SourceInterrupted):
    """The PostgreSQL server has sent other WAL than the chain has at the same position."""


class BatchAttempt(Value):
    """The outcome of an attempt to store a batch: its chain and mark, or an error."""

    started: datetime | None = None
    """By this machine's clock, just before the mark was taken. None if there was no attempt yet."""
    chain: str = ""
    mark: WalMark | None = None
    error: str = ""
    hint: str = ""
    slot_dropped: bool = False
    server_deleted: bool = False
    """The error is no problem; see ``WalStream.is_deleted``."""


class WalSpool:
    """The WAL of one stream on this machine."""

    def __init__(self, archive: WalArchive, stream: str) -> None:
        self._archive = archive
        self._stream = stream
        self.directory = archive.directory / "streams" / archive_names.slug(stream)
        self.request_file = self.directory / "request"
        self.last_attempt = _attempt_file(self.directory)

    def lock(self, wait: float = 0) -> AbstractContextManager[None]:
        """Take ownership of the spool, or raise ``ClusterBusy`` after ``wait`` seconds."""
        return _lock_spool(self.directory, wait)

    def chain(self, name: str, records: Sequence[ArchiveRecord]) -> ChainSpool:
        """Return a chain's part of the spool, given the vault's records. This does not create its directory."""
        return ChainSpool(self._archive, self._stream, self.directory / "spool" / name, records)

    def drain(self) -> None:
        """Store and remove what a stopped ``pg_receivewal`` has left. If the vault fails, the files stay."""
        for directory in self.directory.glob("spool/*"):
            try:
                self.chain(directory.name, records=()).merge(server_marks=())
            except WalDiverged:
                # The next connection finds the difference again, and starts a new chain.
                _log.info("discarding the spool of chain %s: it contradicts the archived WAL", directory.name)

            shutil.rmtree(directory)


class ChainSpool:
    """The directory of one chain, and what the vault has of it.

    The methods take ``server_marks``: marks from the PostgreSQL server that may not be in the vault yet. They leave out
    those whose WAL has not arrived. They raise ``WalDiverged`` if a segment contradicts the vault.
    """

    def __init__(self, archive: WalArchive, stream: str, directory: Path, records: Sequence[ArchiveRecord]) -> None:
        self._archive = archive
        self._stream = stream
        self.directory = directory
        self.name = directory.name

        self.records = [record for record in records if record.chain == self.name]
        self.newest_mark: StateFile[WalMark | None] = StateFile(directory / "mark.json", WalMark, default=None)
        self.heartbeat = _heartbeat_file(directory)

        # Sorted by name. A complete segment does not change, so it is measured and hashed only once.
        self._complete_segments: dict[str, SegmentPiece] = {}

    def record_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Replace the heartbeat without syncing the disk: this is frequent, and losing one loses no data."""
        temporary = self.heartbeat.path.with_suffix(".new")
        temporary.write_text(heartbeat.model_dump_json(), encoding="utf-8")
        temporary.replace(self.heartbeat.path)

    def store(self, server_marks: Sequence[WalMark]) -> None:
        """Store the new WAL as a batch, or merge the batches if that is due."""
        self._forget_old_records()
        content = self.describe(server_marks)

        if self._is_merge_due(content):
            self.merge(server_marks)
            return

        new_pieces = _new_pieces(content, StoredSegments(self.records))
        pieces = {name: _with_overlap(piece) for name, piece in new_pieces.items()}
        self._upload(pieces, content.marks, merged=False)

    def merge(self, server_marks: Sequence[WalMark]) -> None:
        """Store all WAL that no merged archive has yet. Then delete the batches and files that this replaces."""
        # The vault is listed again, so that the merge also replaces batches that were lost.
        self.records = [record for record in self._archive.read().records if record.chain == self.name]
        content = self.describe(server_marks)
        batches = self._covered_batches(content)

        already_merged = StoredSegments(record for record in self.records if record.merged)
        marks = thin_marks([*marks_of(batches), *content.marks])
        self._upload(_new_pieces(content, already_merged), marks, merged=True)

        replaced = [batch.name for batch in batches]
        if replaced:
            _log.info("deleting %d batches of %s: merged archives have their WAL", len(replaced), self._stream)
            with self._archive.lock():
                self._archive.vaults[WAL].delete(replaced)
        self.records = [record for record in self.records if record.name not in replaced]

        # The last complete segment stays, because the next commit may start in it.
        for name in list(self._complete_segments)[:-1]:
            (self.directory / name).unlink()

    def describe(self, server_marks: Sequence[WalMark]) -> ArchiveRecord:
        """Return a record of the spool: each segment from its start, and the marks that the vault does not have yet.

        ``pg_receivewal`` may keep writing in the meantime. This call also updates ``_complete_segments``, which
        decides when a merge is due, and which files it deletes.
        """
        newest = self.newest_mark.read()
        heartbeat = self.heartbeat.read()
        is_complete = {path.stem: not path.suffix for path in _segment_files(self.directory)}

        stored = StoredSegments(self.records)
        sizes = {}
        for name in sorted(is_complete):
            if size := self._measure(name, stored.last_piece(name), complete=is_complete[name]):
                sizes[name] = size

        marks: list[WalMark] = []
        if newest and sizes:
            marks = self._new_marks(ReceivedWal(self.directory, sizes, newest, heartbeat), server_marks)

        # The pieces must reach each mark. A WAL record may end with zeros, or have arrived after the measurement.
        for mark in marks:
            name = mark.segment_name(mark.segment)
            if name in sizes and not is_complete[name]:
                offset = mark.lsn - mark.segment * mark.segment_bytes
                sizes[name] = max(sizes[name], offset)

        pieces = {name: self._piece(name, size, complete=is_complete[name]) for name, size in sizes.items()}
        self._complete_segments = {name: piece for name, piece in pieces.items() if piece.complete}
        return self._new_record(pieces, marks).replace(directory=self.directory)

    def _measure(self, name: str, stored: SegmentPiece, *, complete: bool) -> int:
        """Compare a segment with what the vault has of it. Return its size, or 0 if the vault has more."""
        if name in self._complete_segments:
            return self._complete_segments[name].end

        with open_segment(self.directory, name) as file:
            size = written_bytes(file)

        agrees_with_vault = not stored.end or self._digest(name, stored.end) == stored.digest
        if agrees_with_vault:
            return max(size, stored.end)  # the stored piece may end with zeros

        is_still_arriving = not complete and size < stored.end
        if is_still_arriving:
            return 0

        raise WalDiverged(f"{self._stream}: the server's segment {name} differs from the archived one")

    def _piece(self, name: str, size: int, *, complete: bool) -> SegmentPiece:
        if name in self._complete_segments:
            return self._complete_segments[name]
        return SegmentPiece(end=size, complete=complete, digest=self._digest(name, size))

    def _new_marks(self, received: ReceivedWal, server_marks: Sequence[WalMark]) -> list[WalMark]:
        """Return the marks after the last stored one: the server's whose WAL has arrived, and derived ones."""
        stored_marks = marks_of(self.records)
        last_stored = stored_marks[-1] if stored_marks else None

        def only_new(marks: Iterable[WalMark]) -> list[WalMark]:
            return sort_marks(mark for mark in marks if last_stored is None or mark.order > last_stored.order)

        arrived = only_new(mark for mark in (*server_marks, received.newest) if received.reaches(mark))
        existing = [last_stored, *arrived] if last_stored else arrived
        if not existing:
            return []

        derived = received.derive_marks(existing)
        return only_new([*derived, *arrived])

    def _forget_old_records(self) -> None:
        """Keep only the records of the spool's segments and of the last mark, however long the retention is."""
        oldest_segment = min((_without_timeline(path.stem) for path in _segment_files(self.directory)), default="")
        last_with_marks = next((record for record in reversed(self.records) if record.marks), None)

        def reaches_spool(record: ArchiveRecord) -> bool:
            return any(_without_timeline(name) >= oldest_segment for name in record.pieces)

        self.records = [record for record in self.records if record is last_with_marks or reaches_spool(record)]

    def _is_merge_due(self, content: ArchiveRecord) -> bool:
        if len(self._covered_batches(content)) >= MERGE_BATCHES:
            return True
        return len(self._complete_segments) > self._pieces_per_archive()

    def _pieces_per_archive(self) -> int:
        mark = self.newest_mark.read()
        if mark is None:
            return _MAX_PIECES_PER_ARCHIVE
        return min(_MAX_PIECES_PER_ARCHIVE, _MERGE_BYTES // mark.segment_bytes)

    def _covered_batches(self, content: ArchiveRecord) -> list[ArchiveRecord]:
        """Return the batches whose entire WAL is in the spool. A merge may delete no others."""

        def is_in_spool(name: str, piece: SegmentPiece) -> bool:
            return name in content.pieces and content.pieces[name].extent >= piece.extent

        covered = []
        for record in self.records:
            is_batch = not record.merged and record.base is None
            if is_batch and all(is_in_spool(name, piece) for name, piece in record.pieces.items()):
                covered.append(record)

        return covered

    def _upload(self, pieces: Mapping[str, SegmentPiece], marks: Sequence[WalMark], *, merged: bool) -> None:
        """Store pieces and marks in as many archives as their number requires."""
        max_pieces = self._pieces_per_archive()
        remaining_pieces = list(pieces.items())
        remaining_marks = marks

        while remaining_pieces or remaining_marks:
            next_pieces = dict(remaining_pieces[:max_pieces])
            remaining_pieces = remaining_pieces[max_pieces:]

            # The marks wait for the archive with the last piece, so that none is stored before its WAL.
            next_marks: Sequence[WalMark] = ()
            if not remaining_pieces:
                next_marks = remaining_marks[:_MAX_MARKS_PER_ARCHIVE]
                remaining_marks = remaining_marks[_MAX_MARKS_PER_ARCHIVE:]

            self._upload_record(self._new_record(next_pieces, next_marks).replace(merged=merged))

    def _upload_record(self, record: ArchiveRecord) -> None:
        def concatenate(write: Callable[[bytes], None]) -> dict[str, Any]:
            for name, piece in record.pieces.items():
                self._copy_range(name, piece.start, piece.end, write)
            return {}

        # The pieces are read twice, because the vault takes the comment, with the checksum, before the data.
        digest = hashlib.sha256()
        concatenate(digest.update)
        size = sum(piece.end - piece.start for piece in record.pieces.values())
        record = record.replace(size=size, sha256=digest.hexdigest())

        with background_stream(concatenate, stop=lambda: None) as stream:
            self._archive.store(record, stream)
        self.records.append(record)

    def _new_record(self, pieces: dict[str, SegmentPiece], marks: Sequence[WalMark]) -> ArchiveRecord:
        return ArchiveRecord(
            name=self._archive.new_name(WAL),
            stream=self._stream,
            chain=self.name,
            created=datetime.now(UTC),
            pieces=pieces,
            marks=tuple(marks),
        )

    def _digest(self, name: str, size: int) -> str:
        digest = hashlib.sha256()
        self._copy_range(name, 0, size, digest.update)
        return digest.hexdigest()[:_DIGEST_CHARACTERS]

    def _copy_range(self, name: str, start: int, end: int, write: Callable[[bytes], None]) -> None:
        with open_segment(self.directory, name) as file:
            for offset in range(start, end, _BLOCK_BYTES):
                size = min(_BLOCK_BYTES, end - offset)
                write(os.pread(file.fileno(), size, offset))


def _new_pieces(content: ArchiveRecord, stored: StoredSegments) -> dict[str, SegmentPiece]:
    """Return what is not stored yet. A complete segment is one piece, so that a recovery reads few archives."""
    pieces = {}
    for name, piece in content.pieces.items():
        last_stored = stored.last_piece(name)
        if piece.extent > last_stored.extent:
            pieces[name] = piece if piece.complete else piece.replace(start=last_stored.end)

    return pieces


def _with_overlap(piece: SegmentPiece) -> SegmentPiece:
    """Round a piece's start down to a multiple of a power of two that is four to eight times its length.

    Successive batches of a similar size then share their start, and a recovery reads only the last of them. For
    example, the bytes from 7000 to 8000 are stored from 4096 on.
    """
    length = piece.end - piece.start
    next_power_of_two = 1 << length.bit_length()
    boundary = _OVERLAP_FACTOR * next_power_of_two
    return piece.replace(start=piece.start - piece.start % boundary)


def wait_for_archivers(archive: WalArchive, time: datetime) -> None:
    """Give archivers that are just connecting a moment to receive the WAL up to a time.

    This does not wait for an archiver whose last batch has failed, and raises no error when the moment is over.
    """

    def is_settled() -> bool:
        return not any(_is_catching_up(directory, time) for directory in archive.directory.glob("streams/*"))

    # A connected archiver needs only its next heartbeat, which is not worth a message.
    if poll(is_settled, seconds=2 * HEARTBEAT_SECONDS, interval=0.1):
        return

    with archive.reporter.task("waiting for the archiver to receive the newest WAL"):
        poll(is_settled, seconds=_CONNECT_SECONDS, interval=0.2)


def _is_catching_up(stream_directory: Path, time: datetime) -> bool:
    with suppress(ClusterBusy), _lock_spool(stream_directory, wait=0):
        return False  # the lock is free, so no archiver runs

    attempt = _attempt_file(stream_directory).read()
    is_stored = attempt.mark is not None and attempt.mark.time >= time
    if attempt.error or is_stored:
        return False

    heartbeats = (_heartbeat_file(chain).read() for chain in stream_directory.glob("spool/*"))
    return not any(heartbeat is not None and heartbeat.time >= time for heartbeat in heartbeats)


@contextmanager
def audit_with_spools(archive: WalArchive, now: datetime) -> Iterator[WalListing]:
    """Yield the audited listing, plus records for the WAL that is only on this machine.

    Those records refer to a snapshot of the spools, which exists until the block ends. Archivers can keep running.
    """
    with state.workspace(state.state_dir() / "spool-snapshots") as snapshot:
        # A file leaves the spool only after it was stored. So it is in this snapshot, or in the listing that follows.
        for directory in archive.directory.glob("streams/*/spool/*"):
            _take_snapshot(directory, snapshot / directory.name)

        def describe_spools(records: Sequence[ArchiveRecord]) -> Iterator[ArchiveRecord]:
            streams_by_chain = {record.chain: record.stream for record in records if record.chain}
            for chain, stream in streams_by_chain.items():
                if (snapshot / chain).exists():
                    with suppress(WalDiverged):
                        yield ChainSpool(archive, stream, snapshot / chain, records).describe(server_marks=())

        yield archive.audit(now, describe_spools)


def _take_snapshot(chain_directory: Path, snapshot: Path) -> None:
    while True:
        snapshot.mkdir()

        try:
            for path in chain_directory.glob("*.json"):
                shutil.copyfile(path, snapshot / path.name)
            for path in _segment_files(chain_directory):
                _link_or_copy(path, snapshot / path.name)
        except FileNotFoundError:  # a segment was completed or merged in between
            shutil.rmtree(snapshot)
        else:
            return


def _link_or_copy(path: Path, destination: Path) -> None:
    try:
        destination.hardlink_to(path)
    except OSError:  # the spool has a file system of its own
        shutil.copyfile(path, destination)


def _segment_files(chain_directory: Path) -> Iterator[Path]:
    return (path for path in chain_directory.glob("*") if _SEGMENT_FILE.fullmatch(path.name))


def _without_timeline(segment_name: str) -> str:
    """Return the part of a segment's name that sorts by position."""
    return segment_name[8:]


def _lock_spool(stream_directory: Path, wait: float) -> AbstractContextManager[None]:
    return state.exclusive_lock("spool", "WAL archiving", wait, make_error=ClusterBusy, shared=stream_directory)


def _attempt_file(stream_directory: Path) -> StateFile[BatchAttempt]:
    return StateFile(stream_directory / "status.json", BatchAttempt, default=BatchAttempt())


def _heartbeat_file(chain_directory: Path) -> StateFile[Heartbeat | None]:
    return StateFile(chain_directory / "heartbeat.json", Heartbeat, default=None)
