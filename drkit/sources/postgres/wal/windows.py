"""The signed records of continuous archiving, and the recovery windows and retention that follow from them.

- A *stream* is one PostgreSQL server with its standbys.
- A *chain* is a part of a stream whose WAL was received without a break, possibly across failovers. Segment names are
  unique only within a chain, so the WAL of two chains is never combined.
- A *mark* ties a time to a position in the WAL; see ``marks.py``.
- A *window* is the period of one timeline to which one base backup can be recovered.

Invariant: a window contains a mark only if the records have every byte of WAL from the segment in which the base
backup started up to that mark. Windows are computed and never stored, so a missing archive shortens them at once.

Between two timelines, the old primary may have had commits that drkit never received, so no window covers that time.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from pydantic import Field

from drkit.common.values import Value
from drkit.sources.postgres.wal.marks import WalMark, sort_marks


class SegmentPiece(Value):
    """The bytes of a segment from the offset ``start`` up to, but without, ``end``."""

    start: int = 0
    end: int = 0
    complete: bool = False
    """Whether the segment is finished, and only zeros follow. Such a piece starts at 0."""
    digest: str = ""
    """A checksum of the segment from 0 to ``end``, which shows whether a server still has the same WAL."""

    @property
    def extent(self) -> tuple[bool, int]:
        """The key that compares how far pieces of one segment reach. A complete one reaches furthest."""
        return self.complete, self.end


class BaseBackup(Value):
    """The output of ``pg_basebackup``. It is in the vault of the dumps, so that storing it does not delay the WAL."""

    vault: str
    archive: str
    start: WalMark
    """A mark from before the backup. A recovery needs the WAL from this mark's segment on."""
    end: WalMark
    """A mark from after the backup, and the earliest to which it can be recovered."""
    parent: str = ""
    """The name of the full backup's record, if this one is incremental."""


class ArchiveRecord(Value):
    """The signed description of an archive in the WAL vault.

    It describes one of three things: WAL (``pieces`` and ``marks``), a base backup (``base``), or the user's
    acceptance of a changed history (``accepts``).
    """

    name: str
    """The archive that has this record in its comment."""
    stream: str
    chain: str
    """Empty for an acceptance."""
    created: datetime
    """By the clock of the machine that archives. For a base backup, this is its start."""
    size: int = 0
    """The bytes of the pieces or of the base backup. ``sha256`` covers the same data."""
    sha256: str = ""

    pieces: dict[str, SegmentPiece] = {}
    """By segment name, in the order of the archive."""
    marks: tuple[WalMark, ...] = ()
    merged: bool = False
    """Whether this WAL stays until it expires. Otherwise it is a batch, which a merged archive will replace."""

    base: BaseBackup | None = None
    accepts: datetime | None = None
    """The user has accepted that this stream does not continue the histories that ended by this time."""

    directory: Path | None = Field(default=None, exclude=True)
    """Where the segments are, if they have not left this machine yet. No archive exists for such a record."""


class RecordedBase(NamedTuple):
    """A base backup with the record that describes it."""

    record: ArchiveRecord
    base: BaseBackup


class StoredSegments:
    """The segments that the records of one chain add up to. Their pieces may overlap."""

    def __init__(self, records: Iterable[ArchiveRecord]) -> None:
        self._records_by_segment: dict[str, list[ArchiveRecord]] = {}
        for record in records:
            for name in record.pieces:
                self._records_by_segment.setdefault(name, []).append(record)

        # The results of end_from, by timeline and segment number. Each base backup asks about much the same WAL.
        self._cached_ends: dict[tuple[int, int], int] = {}

    def records_for(self, name: str) -> list[ArchiveRecord]:
        """Return the fewest records that have a segment from its start to its first missing byte, in that order."""
        candidates = self._records_by_segment.get(name, [])
        chosen: list[ArchiveRecord] = []
        reached = SegmentPiece()

        while True:
            adjacent = (record for record in candidates if record.pieces[name].start <= reached.end)
            furthest = max(adjacent, key=lambda record: (record.pieces[name].extent, record.created), default=None)
            if furthest is None or furthest.pieces[name].extent <= reached.extent:
                return chosen

            chosen.append(furthest)
            reached = furthest.pieces[name]

    def last_piece(self, name: str) -> SegmentPiece:
        """Return the piece before a segment's first missing byte. It is empty if the segment's start is missing."""
        records = self.records_for(name)
        return records[-1].pieces[name] if records else SegmentPiece()

    def end_from(self, first_segment: int, mark: WalMark) -> int:
        """Return the position of the first missing byte, from a segment on along a mark's history."""
        number = first_segment
        while True:
            end = self._cached_ends.get((mark.timeline, number))
            if end is not None:
                break

            piece = self.last_piece(mark.segment_name(number))
            if not piece.complete:
                end = number * mark.segment_bytes + piece.end
                break

            number += 1

        for passed in range(first_segment, number + 1):
            self._cached_ends[mark.timeline, passed] = end
        return end


class SurroundingMarks(NamedTuple):
    """The last mark that a recovery to a time passes, and the next one. Without a next one, both are the same."""

    before: WalMark
    after: WalMark


@dataclass(frozen=True, kw_only=True)
class RecoveryWindow:
    """A base backup, and the period of one timeline to which it can be recovered. Times are the PostgreSQL server's."""

    record: ArchiveRecord
    """The record of the base backup."""
    base: BaseBackup
    marks: Sequence[WalMark]
    """The marks that the base backup reaches without a gap, oldest first. There is at least one."""
    has_gap: bool
    """Whether the chain continues after missing WAL, on this or another timeline of the base backup."""
    records: Sequence[ArchiveRecord] = field(repr=False, compare=False)
    """All records of the chain when it was listed."""

    @property
    def start(self) -> datetime:
        return self.marks[0].time

    @property
    def end(self) -> datetime:
        return self.marks[-1].time

    @property
    def timeline(self) -> int:
        return self.marks[0].timeline

    def reached_time(self, at: datetime | None) -> datetime:
        """Return how far a recovery to a time gets. None asks for the end of the window."""
        return min(at or self.end, self.end)

    def marks_around(self, at: datetime | None) -> SurroundingMarks:
        """Return the marks on both sides of a time. None asks for the end of the window."""
        if at is None or at >= self.end:
            return SurroundingMarks(before=self.marks[-1], after=self.marks[-1])

        first_later = next(index for index, mark in enumerate(self.marks) if mark.time > at)
        return SurroundingMarks(before=self.marks[max(0, first_later - 1)], after=self.marks[first_later])


def split_chains(records: Iterable[ArchiveRecord]) -> dict[str, list[ArchiveRecord]]:
    """Return the records by the name of their chain, in the given order."""
    chains: dict[str, list[ArchiveRecord]] = {}
    for record in records:
        chains.setdefault(record.chain, []).append(record)
    return chains


def marks_of(records: Iterable[ArchiveRecord]) -> list[WalMark]:
    """Return the marks in records of one chain, in the order of the WAL."""
    return sort_marks(mark for record in records for mark in record.marks)


def base_backups_of(records: Iterable[ArchiveRecord]) -> list[RecordedBase]:
    """Return the base backups among the records, usable or not, in the given order."""
    return [RecordedBase(record, record.base) for record in records if record.base]


def recovery_windows(records: Iterable[ArchiveRecord]) -> list[RecoveryWindow]:
    """Return a window for each usable base backup and each timeline that it reaches, oldest first."""
    windows: list[RecoveryWindow] = []
    for chain in split_chains(records).values():
        windows.extend(_chain_windows(chain))

    return sorted(windows, key=lambda window: (window.start, window.record.created))


def _chain_windows(records: Sequence[ArchiveRecord]) -> Iterator[RecoveryWindow]:
    names = {record.name for record in records}
    stored = StoredSegments(records)
    timelines = [list(marks) for _, marks in groupby(marks_of(records), key=attrgetter("timeline"))]

    for record, base in base_backups_of(records):
        if base.parent and base.parent not in names:
            continue

        reached_timelines = []
        has_gap = False
        for marks in timelines:
            if not marks[-1].includes(base.end):  # the timeline ended or branched off before the backup did
                continue

            later = _marks_from(base.end, marks)
            end_of_wal = stored.end_from(base.start.segment, marks[-1])
            reached_count = bisect_right(later, end_of_wal, key=attrgetter("lsn"))
            if reached_count < len(later):
                has_gap = True
            if reached_count:
                reached_timelines.append(later[:reached_count])

        for marks in reached_timelines:
            yield RecoveryWindow(record=record, base=base, marks=marks, has_gap=has_gap, records=records)


def _marks_from(first: WalMark, marks: list[WalMark]) -> list[WalMark]:
    """Return those of one timeline's sorted marks that follow ``first``. On its own timeline, it leads them."""
    index = bisect_right(marks, first.order, key=attrgetter("order"))
    if marks[0].timeline == first.timeline:
        return [first, *marks[index:]]
    return marks[index:]


def windows_for(windows: Iterable[RecoveryWindow], at: datetime | None) -> list[RecoveryWindow]:
    """Return the windows of the timeline that gets closest to a time without passing it.

    While two primaries ran, the promoted one counts. The last state of the other is available by its exact time.

    Args:
        windows: oldest first.
        at: None asks for the newest state.

    Returns:
        The window of the newest base backup first, because it has the least WAL to replay. The windows may end before
        the time. There are none if all start after it.
    """

    def rank(window: RecoveryWindow) -> tuple[datetime, bool, int, str]:
        ends_exactly_then = window.end == at
        return window.reached_time(at), ends_exactly_then, window.timeline, window.record.chain

    started = [window for window in windows if at is None or window.start <= at]
    best_rank = max(map(rank, started), default=None)
    return [window for window in reversed(started) if rank(window) == best_rank]


def expired_records(records: Sequence[ArchiveRecord], days: int, now: datetime) -> list[ArchiveRecord]:
    """Return the records of one stream that a recovery within the last ``days`` does not need.

    At least ``days`` base backups stay, so that neither a wrong clock nor a long outage empties the archive. Nothing
    expires while the stream has no usable base backup, and an acceptance never does.
    """
    usable_names = {window.record.name for window in recovery_windows(records)}
    oldest_first = sorted(records, key=attrgetter("created"))
    backups = [backup for backup in base_backups_of(oldest_first) if backup.record.name in usable_names]
    if not backups:
        return []

    # A recovery to the cutoff itself needs one base backup from before it.
    cutoff = now - timedelta(days=days)
    recent = [backup for backup in backups if backup.record.created > cutoff]
    kept_count = max(len(recent) + 1, days)

    kept_names: set[str] = set()
    for record, base in backups[-kept_count:]:
        kept_names |= {record.name, base.parent}
    starts = _earliest_starts(backup for backup in backups if backup.record.name in kept_names)

    def is_needed(candidate: ArchiveRecord) -> bool:
        if candidate.created > cutoff or candidate.accepts or candidate.name in kept_names:
            return True
        return candidate.chain in starts and _has_wal_from(starts[candidate.chain], candidate)

    return [record for record in records if not is_needed(record)]


def _earliest_starts(backups: Iterable[RecordedBase]) -> dict[str, WalMark]:
    """Return, by chain, the mark from which these base backups need the WAL."""
    starts: dict[str, WalMark] = {}
    for record, base in backups:
        if record.chain not in starts or base.start.lsn <= starts[record.chain].lsn:
            starts[record.chain] = base.start
    return starts


def _has_wal_from(start: WalMark, record: ArchiveRecord) -> bool:
    """Return whether a record has a piece or a mark in the segment of ``start``, or in a later one."""
    segments = [start.segment_number(name) for name in record.pieces]
    segments += [mark.segment for mark in record.marks]
    return any(segment >= start.segment for segment in segments)
