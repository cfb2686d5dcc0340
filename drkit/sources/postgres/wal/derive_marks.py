"""Marks from the WAL itself. Disasters happen between the marks that the archiver writes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from pathlib import Path

from drkit.sources.postgres.wal.format import WalRecord, WalReader
from drkit.sources.postgres.wal.marks import UNLISTED, WalMark
from drkit.sources.postgres.wal.replication import MAX_SKEW_SECONDS, Heartbeat

_MAX_DROPS = 20
_MAX_OPEN_TRANSACTIONS = 100_000


@dataclass(frozen=True)
class ReceivedWal:
    """Segments with their sizes, and the newest mark and heartbeat of their server, which they may not reach yet."""

    directory: Path
    sizes: Mapping[str, int]
    newest: WalMark
    heartbeat: Heartbeat | None

    def reaches(self, mark: WalMark) -> bool:
        """Return whether something after the mark has arrived. The bytes just before it may be zeros."""
        segment, offset = divmod(mark.lsn, mark.segment_bytes)
        return self.sizes.get(mark.segment_name(segment), 0) > offset

    def derive_marks(self, known: Sequence[WalMark]) -> list[WalMark]:
        """Return the marks between and after the known ones, which are sorted."""
        derived: list[WalMark] = []
        previous = known[0]
        for timeline in (*dict(self.newest.history), self.newest.timeline):
            marks = [mark for mark in known if mark.timeline == timeline]
            if timeline > known[0].timeline and (promotion := self._find_promotion(previous, timeline)):
                derived.append(promotion)
                marks.insert(0, promotion)
            for mark, following in zip_longest(marks, marks[1:]):
                if following is None or set(mark.databases.values()) - {0, *following.databases.values()}:
                    found = list(self._scan(mark, following))
                    derived += found
                    previous = [mark, *found][-1]
        return derived

    def _entries(self, history: WalMark, position: int) -> Iterator[tuple[WalRecord, datetime | None]]:
        first = min(map(history.segment_number, self.sizes), default=0) * history.segment_bytes
        latest = datetime.now(UTC) + timedelta(seconds=MAX_SKEW_SECONDS)
        for entry in WalReader(self.directory, self.sizes, history).entries(max(position, first)):
            time = entry.time
            if time and not entry.is_intact:
                return
            yield entry, time if time and time <= latest else None

    def _find_promotion(self, previous: WalMark, timeline: int) -> WalMark | None:
        history = self.newest.on_timeline(timeline)
        for entry, time in self._entries(history, history.history[-1][1]):
            if time:
                mark = previous.replace(timeline=timeline, history=history.history, floor=entry.end, lsn=entry.end)
                if mark.includes(previous):
                    return mark.replace(time=max(time, previous.time))
                return mark.replace(time=time, xid=0, commits=None, databases={UNLISTED: 0})
        return None

    def _scan(self, start: WalMark, following: WalMark | None) -> Iterator[WalMark]:
        """Yield a mark before and after each ``DROP DATABASE``, and without a following mark one at the end."""
        last = (start.lsn, start.time)
        position = start.lsn
        databases = start.databases
        drops = 0
        began: dict[int, tuple[int, datetime]] = {}

        def mark_at(lsn: int, time: datetime) -> WalMark:
            return start.replace(floor=lsn, lsn=lsn, time=time, databases=databases)

        for entry, time in self._entries(start, start.lsn):
            if following and entry.end > following.floor:
                return
            position = entry.end
            if len(began) > _MAX_OPEN_TRANSACTIONS:
                began.clear()
            before = began.setdefault(entry.xid, last)
            if time:
                last = entry.end, max(time, last[1])
                del began[entry.xid]
                if databases != start.databases:
                    yield (start := mark_at(*last))
            elif (oid := entry.database) and oid not in databases.values():
                databases = {**databases, UNLISTED: 0}
            elif oid and (drops := drops + 1) <= _MAX_DROPS:
                yield mark_at(*before)  # the transaction makes the database unusable long before it commits
                databases = {name: other for name, other in databases.items() if other != oid}
        if following is None:
            yield mark_at(last[0], self._quiet_until(start, position, last[1])).replace(databases=start.databases)

    def _quiet_until(self, history: WalMark, end: int, last_commit: datetime) -> datetime:
        """Return the last time at which the server is known to have had no WAL after ``end``."""
        if self.heartbeat and history.timeline == self.newest.timeline and self.heartbeat.lsn <= end:
            return max(last_commit, self.heartbeat.time)
        return last_commit
