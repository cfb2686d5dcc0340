"""The records of continuous archiving, and the recovery windows and retention that follow from them.

A *stream* is one PostgreSQL server with its standbys. A *chain* is a part of a stream whose WAL was received without a
break, possibly across failovers. Segment names are unique only within a chain. A *window* is the period of one
timeline to which one base backup can be recovered. Between two timelines, the old primary may have had commits that
drkit never received, so no window covers that time.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import groupby, takewhile
from operator import attrgetter
from pathlib import Path

from pydantic import Field

from drkit.common.values import Value
from drkit.sources.postgres.wal.marks import WalMark, sort_marks


class SegmentPiece(Value):
    """The bytes of a segment from ``start`` to ``end``."""

    start: int = 0
    end: int = 0
    complete: bool = False
    """Whether only zeros follow. Such a piece starts at 0."""
    digest: str = ""
    """A checksum of the segment from 0 to ``end``, which shows whether a server still has the same WAL."""

    @property
    def extent(self) -> tuple[bool, int]:
        return self.complete, self.end


class BaseBackup(Value):
    """The output of ``pg_basebackup``. It is in the vault of the dumps, so that storing it does not delay the WAL."""

    vault: str
    archive: str
    start: WalMark
    end: WalMark
    parent: str = ""
    """The record of the full backup, if this one is incremental."""


class ArchiveRecord(Value):
    """The signed description of a batch of WAL, of a base backup, or of the user's acceptance of a changed history."""

    name: str
    stream: str
    chain: str
    created: datetime
    size: int = 0
    sha256: str = ""
    pieces: dict[str, SegmentPiece] = {}
    """By segment name, in the order of the archive."""
    marks: tuple[WalMark, ...] = ()
    merged: bool = False
    base: BaseBackup | None = None
    accepts: datetime | None = None
    """The user has accepted that this stream does not continue the histories that ended by this time."""
    directory: Path | None = Field(default=None, exclude=True)
    """Where the segments are, if they have not left this machine yet."""


class StoredSegments:
    """The segments that the records of one chain add up to."""

    def __init__(self, records: Iterable[ArchiveRecord]) -> None:
        self._records: dict[str, list[ArchiveRecord]] = {}
        self._ends: dict[tuple[int, int], int] = {}
        for record in records:
            for name in record.pieces:
                self._records.setdefault(name, []).append(record)

    def records_for(self, name: str) -> list[ArchiveRecord]:
        """Return the fewest records that have a segment from its start to its first missing byte."""
        chosen = list[ArchiveRecord]()
        reached = SegmentPiece()
        while True:
            adjacent = (record for record in self._records.get(name, ()) if record.pieces[name].start <= reached.end)
            best = max(adjacent, key=lambda record: (record.pieces[name].extent, record.created), default=None)
            if best is None or best.pieces[name].extent <= reached.extent:
                return chosen
            chosen.append(best)
            reached = best.pieces[name]

    def last_piece(self, name: str) -> SegmentPiece:
        records = self.records_for(name)
        return records[-1].pieces[name] if records else SegmentPiece()

    def end_from(self, first: int, history: WalMark) -> int:
        """Return the position of the first missing byte, from a segment on along a mark's history."""
        number = first
        while (end := self._ends.get((history.timeline, number))) is None:
            piece = self.last_piece(history.segment_name(number))
            if not piece.complete:
                end = number * history.segment_bytes + piece.end
                break
            number += 1
        self._ends |= {(history.timeline, passed): end for passed in range(first, number + 1)}
        return end


@dataclass(frozen=True, kw_only=True)
class RecoveryWindow:
    """A base backup and the marks of one timeline that it reaches without a gap, oldest first."""

    record: ArchiveRecord
    base: BaseBackup
    marks: Sequence[WalMark]
    has_gap: bool
    """Whether the chain continues after missing WAL."""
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

    def marks_around(self, at: datetime | None) -> tuple[WalMark, WalMark]:
        """Return the last mark that a recovery to a time passes, and the next one or else the same."""
        if at is None or at >= self.end:
            return self.marks[-1], self.marks[-1]
        passed = sum(1 for _ in takewhile(lambda mark: mark.time <= at, self.marks))
        return self.marks[max(0, passed - 1)], self.marks[passed]


def split_chains(records: Iterable[ArchiveRecord]) -> dict[str, list[ArchiveRecord]]:
    """Return the records of each chain."""
    chains: dict[str, list[ArchiveRecord]] = {}
    for record in records:
        chains.setdefault(record.chain, []).append(record)
    return chains


def marks_of(records: Iterable[ArchiveRecord]) -> list[WalMark]:
    """Return the marks in records of one chain, in the order of the WAL."""
    return sort_marks(mark for record in records for mark in record.marks)


def recovery_windows(records: Iterable[ArchiveRecord]) -> list[RecoveryWindow]:
    """Return the windows of all usable base backups, oldest first."""
    windows = (window for chain in split_chains(records).values() for window in _chain_windows(chain))
    return sorted(windows, key=lambda window: (window.start, window.record.created))


def _chain_windows(records: Sequence[ArchiveRecord]) -> Iterator[RecoveryWindow]:
    names = {"", *(record.name for record in records)}
    stored = StoredSegments(records)
    timelines = [list(marks) for _, marks in groupby(marks_of(records), attrgetter("timeline"))]
    for record in records:
        if (base := record.base) is None or base.parent not in names:
            continue
        reached = []
        has_gap = False
        for marks in (marks for marks in timelines if marks[-1].includes(base.end)):
            later = [base.end] if marks[0].timeline == base.end.timeline else []
            later += marks[bisect_right(marks, base.end.order, key=attrgetter("order")) :]
            count = bisect_right(later, stored.end_from(base.start.segment, marks[-1]), key=attrgetter("lsn"))
            has_gap |= count < len(later)
            reached.append(later[:count])
        for marks in filter(None, reached):
            yield RecoveryWindow(record=record, base=base, marks=marks, has_gap=has_gap, records=records)


def windows_for(windows: Iterable[RecoveryWindow], at: datetime | None) -> list[RecoveryWindow]:
    """Return the windows of the timeline that gets closest to a time without passing it, the quickest first.

    While two primaries ran, the promoted one counts. The last state of the other is available by its exact time.
    """

    def rank(window: RecoveryWindow) -> tuple[datetime, bool, int, str]:
        return min(window.end, at or window.end), window.end == at, window.timeline, window.record.chain

    started = [window for window in windows if not at or window.start <= at]
    best = max(map(rank, started), default=None)
    return [window for window in reversed(started) if rank(window) == best]


def expired_records(records: Sequence[ArchiveRecord], days: int, now: datetime) -> list[ArchiveRecord]:
    """Return the records of one stream that a recovery within the last ``days`` does not need.

    At least ``days`` base backups stay, so that neither a wrong clock nor a long outage empties the archive.
    """
    cutoff = now - timedelta(days=days)
    usable = {window.record.name for window in recovery_windows(records)}
    by_age = sorted(records, key=attrgetter("created"))
    bases = [(record, record.base) for record in by_age if record.base and record.name in usable]
    if not bases:
        return []
    recent = sum(record.created > cutoff for record, _ in bases)
    needed = {name for record, base in bases[-max(recent + 1, days) :] for name in (record.name, base.parent)}
    bases.sort(key=lambda item: -item[1].start.lsn)
    starts = {record.chain: base.start for record, base in bases if record.name in needed}
    old = (record for record in records if record.created <= cutoff and not record.accepts)
    return [record for record in old if not (record.name in needed or _follows_start(record, starts))]


def _follows_start(record: ArchiveRecord, starts: Mapping[str, WalMark]) -> bool:
    if (start := starts.get(record.chain)) is None:
        return False
    segments = (*map(start.segment_number, record.pieces), *(mark.segment for mark in record.marks))
    return any(segment >= start.segment for segment in segments)
