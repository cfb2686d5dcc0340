"""The signed records of continuous archiving, their storage, and the recovery windows that follow from them.

A *stream* is one PostgreSQL server with its standbys. A *chain* is a part of a stream whose WAL was received without a
break, possibly across failovers. Segment names are unique only within a chain. A *window* is the period to which one
base backup can be recovered.

Each archive carries its record, compressed and signed, in its comment. The record has the archive's name and the
SHA-256 of the data, so archives can be neither forged nor swapped.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import takewhile
from typing import TYPE_CHECKING

from pydantic import Field

from drkit.common.clock import format_timestamp
from drkit.common.config.sections import Model
from drkit.postgres.replication import ServerProfile, WalMark

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence


PARTIAL_SUFFIX = ".partial"


class BaseBackup(Model):
    """The output of ``pg_basebackup``. It is in the vault of the dumps, so that storing it does not delay the WAL."""

    vault: str
    archive: str
    start: WalMark
    end: WalMark
    server: ServerProfile
    parent: str = ""
    """The record of the full backup, if this one is incremental."""


class WalRecord(Model):
    """The signed description of a batch of WAL or of a base backup."""

    name: str
    stream: str
    chain: str
    created: datetime
    size: int
    sha256: str
    databases: dict[str, str] = Field(default_factory=dict)
    """The database name for each source name."""
    files: dict[str, int] = Field(default_factory=dict)
    """The segments in the order of the archive, with their sizes without trailing zeros."""
    marks: tuple[WalMark, ...] = ()
    merged: bool = False
    base: BaseBackup | None = None


@dataclass(frozen=True)
class RecoveryWindow:
    """A base backup and the marks that it reaches without a gap, oldest first."""

    record: WalRecord
    base: BaseBackup
    marks: tuple[WalMark, ...]
    broken: bool
    """Whether the chain continues after missing segments."""

    @property
    def start(self) -> datetime:
        return self.base.end.time

    @property
    def end(self) -> datetime:
        return self.marks[-1].time

    def mark_for(self, at: datetime | None) -> WalMark:
        """Return the first mark at or after a time, or else the last one."""
        return next((mark for mark in self.marks if at and mark.time >= at), self.marks[-1])


def chain_marks(records: Iterable[WalRecord], chain: str) -> list[WalMark]:
    """Return the marks of a chain in the order of the WAL."""
    marks = {mark for record in records if record.chain == chain for mark in record.marks}
    return sorted(marks, key=lambda mark: (mark.timeline, mark.lsn))


def chain_files(records: Iterable[WalRecord], chain: str) -> dict[str, WalRecord]:
    """Return the record with the longest copy of each file of a chain."""
    best: dict[str, WalRecord] = {}
    for record in records:
        for name, size in record.files.items() if record.chain == chain else ():
            if name not in best or size >= best[name].files[name]:
                best[name] = record
    return best


def contiguous_files(files: Collection[str], first: int, towards: WalMark) -> Iterator[str]:
    """Yield the files from segment ``first`` along a mark's history, up to a missing or partial one."""
    while (name := towards.segment_name(first)) in files:
        yield name
        first += 1
    if name + PARTIAL_SUFFIX in files:
        yield name + PARTIAL_SUFFIX


def recovery_windows(records: Sequence[WalRecord]) -> list[RecoveryWindow]:
    """Return the window of each usable base backup, oldest first."""
    names = {"", *(record.name for record in records)}
    windows = [_window(records, record, record.base) for record in records if record.base]
    usable = (window for window in windows if window.marks and window.base.parent in names)
    return sorted(usable, key=lambda window: window.start)


def _window(records: Sequence[WalRecord], record: WalRecord, base: BaseBackup) -> RecoveryWindow:
    files, first = chain_files(records, record.chain), base.start.segment
    marks = [mark for mark in chain_marks(records, record.chain) if mark.includes(base.end)]
    timelines = {mark.timeline: mark for mark in marks}
    limits = {number: first + len(list(contiguous_files(files, first, mark))) for number, mark in timelines.items()}
    reached = tuple(takewhile(lambda mark: mark.segment < limits[mark.timeline], marks))
    return RecoveryWindow(record, base, reached, broken=len(reached) < len(marks))


def windows_for(windows: Iterable[RecoveryWindow], at: datetime | None) -> list[RecoveryWindow]:
    """Return the windows that get closest to a time without passing it, the quickest to recover first."""
    reach = [(min(window.end, at or window.end), window) for window in windows if not at or window.start <= at]
    best = max((time for time, _ in reach), default=None)
    return [window for time, window in reversed(reach) if time == best]


def periods(windows: Iterable[RecoveryWindow]) -> list[tuple[str, str]]:
    """Join overlapping windows and return their first and last full second."""
    joined: list[list[datetime]] = []
    for window in windows:
        if joined and window.start <= joined[-1][1]:
            joined[-1][1] = max(joined[-1][1], window.end)
        else:
            joined.append([window.start, window.end])
    round_up = timedelta(microseconds=999_999)
    return [(format_timestamp(start + round_up), format_timestamp(max(end, start + round_up))) for start, end in joined]


def resume_segment(records: Sequence[WalRecord], chain: str, now: WalMark) -> int | None:
    """Return the segment with which a server continues a chain, or None if its history has diverged."""
    marks = chain_marks(records, chain)
    if not marks:
        return None
    last = marks[-1]
    fork = dict(now.history).get(last.timeline)
    if last.system != now.system or now.history[: len(last.history)] != last.history:
        return None
    if fork is None and not now.includes(last):
        return None
    # drkit may have received WAL that never reached the standby that was promoted.
    first = min(last.lsn, fork or last.lsn) // now.segment_bytes
    files = contiguous_files(chain_files(records, chain), first, now)
    segment = first + sum(not name.endswith(PARTIAL_SUFFIX) for name in files)
    return segment if segment * now.segment_bytes <= now.lsn else None


def expired_records(records: Sequence[WalRecord], days: int, now: datetime) -> list[WalRecord]:
    """Return the records of one stream that a recovery within the last ``days`` does not need.

    At least ``days`` base backups stay, so that neither a wrong clock nor a long outage empties the archive.
    """
    cutoff = now - timedelta(days=days)
    windows = recovery_windows(records)
    if not windows:
        return []
    recent = sum(window.record.created > cutoff for window in windows)
    needed = {name for window in windows[-max(recent + 1, days) :] for name in (window.record.name, window.base.parent)}
    starts = {window.record.chain: window.base.start for window in reversed(windows) if window.record.name in needed}

    def is_needed(record: WalRecord) -> bool:
        start = starts.get(record.chain)
        # Without the timeline in its first eight digits, a name sorts by position.
        return start is not None and any(name[8:] >= start.segment_name(start.segment)[8:] for name in record.files)

    return [record for record in records if not (record.created > cutoff or record.name in needed or is_needed(record))]
