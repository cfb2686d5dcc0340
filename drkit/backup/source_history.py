"""What happened to each source on each day. Retention prunes the points, so the runs also record their outcome here."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, timedelta
from enum import StrEnum
from pathlib import Path

from drkit.common import state
from drkit.common.findings import Finding
from drkit.common.state_files import Journal
from drkit.common.values import Timestamp, Value
from drkit.vault.points.archive_names import slug
from drkit.vault.points.descriptor import RESTORED, SourceEntry
from drkit.vault.points.model import Point

HISTORY_DAYS = 30


class DayMark(StrEnum):
    """The outcome of one day for one source."""

    NONE = "none"
    BACKED_UP = "backed-up"
    VERIFIED = "verified"
    """A test restore has succeeded."""
    PARTLY_FAILED = "partly-failed"
    """One backup has failed, and another has succeeded."""
    FAILED = "failed"
    """Every backup has failed, or a verification has found damage."""


class SourceEvent(Value):
    """The outcome of one backup or verification."""

    at: Timestamp
    backed_up: tuple[str, ...] = ()
    failed: tuple[str, ...] = ()
    verified: tuple[str, ...] = ()
    damaged: tuple[str, ...] = ()
    stored: dict[str, int] = {}
    """The bytes in each vault after a backup, and the size of each linked source."""


class BackupHistory(Value):
    """The last days in UTC, oldest first, with one mark for each day and source.

    Attributes:
        stored: the bytes in the vaults, plus the size of the newest backup of each linked source; None if unknown.
        growth: by how many bytes that has changed since ``growth_since``.
    """

    days: tuple[date, ...] = ()
    marks: dict[str, tuple[DayMark, ...]] = {}
    stored: int | None = None
    growth: int = 0
    growth_since: Timestamp | None = None


def backup_event(at: datetime, entries: Sequence[SourceEntry], vault_sizes: Mapping[str, int]) -> SourceEvent:
    """Return the event for the entries of a point. A source that failed in only one vault has both outcomes."""
    return SourceEvent(
        at=at,
        backed_up=tuple(entry.name for entry in entries if entry.ok),
        failed=tuple(entry.name for entry in entries if not entry.ok),
        stored={**vault_sizes, **{entry.name: entry.size for entry in entries if entry.linked}},
    )


def verification_event(
    at: datetime, sources: Collection[str], restored: Iterable[str], failures: Iterable[Finding]
) -> SourceEvent:
    """Return the event for a verification. The sources that its failures name count as damaged."""
    text = " ".join(f"{failure.subject} {failure.message}" for failure in failures)
    damaged = [name for name in sources if name in text and re.search(rf"(?<!\S){re.escape(name)}(?![\w/.-])", text)]
    return SourceEvent(at=at, verified=tuple(restored), damaged=tuple(sorted(damaged)))


def record_event(cluster: str, event: SourceEvent) -> None:
    """Add an event to this machine's history. A full disk must not fail the run, so errors are ignored."""
    journal = _journal(cluster, event.at.date())
    with suppress(OSError):
        journal.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        journal.append(event, sync=False)
        for old in sorted(journal.path.parent.glob("*.jsonl"))[: -2 * HISTORY_DAYS]:
            old.unlink()


def read_backup_history(
    cluster: str, points: Iterable[Point], sources: Collection[str], now: datetime
) -> BackupHistory:
    """Return the history of these sources. The points add what other machines have done."""
    days = [now.date() - timedelta(days=ago) for ago in reversed(range(HISTORY_DAYS))]
    events = [event for point in points if point.created.date() >= days[0] for event in _events_of(point)]
    for day in days:
        with suppress(OSError, ValueError):
            events += _journal(cluster, day).read()
    return summarize_events(events, sources, days)


def summarize_events(events: Iterable[SourceEvent], sources: Collection[str], days: Sequence[date]) -> BackupHistory:
    """Return the mark of each source on each day, and the growth of the storage."""
    by_day: dict[date, list[SourceEvent]] = defaultdict(list)
    sizes: dict[str, int] = {}
    first_sizes: dict[str, int] = {}
    since = None
    for event in sorted(events, key=lambda event: event.at):
        by_day[event.at.date()].append(event)
        if event.stored:
            sizes = sizes | event.stored
            first_sizes = event.stored | first_sizes
            since = since or event.at
    marks = [_mark_day(by_day[day]) for day in days]
    return BackupHistory(
        days=tuple(days),
        marks={name: tuple(of_day.get(name, DayMark.NONE) for of_day in marks) for name in sources},
        stored=sum(sizes.values()) if sizes else None,
        growth=sum(sizes.values()) - sum(first_sizes.values()),
        growth_since=since,
    )


def _mark_day(events: Sequence[SourceEvent]) -> dict[str, DayMark]:
    """Return the marks of one day. A success never hides a failure."""
    backed_up = {name for event in events for name in event.backed_up}
    marks = dict.fromkeys(backed_up, DayMark.BACKED_UP)
    marks |= {name: DayMark.VERIFIED for event in events for name in event.verified}
    for name in (name for event in events for name in event.failed):
        marks[name] = DayMark.PARTLY_FAILED if name in backed_up else DayMark.FAILED
    return marks | {name: DayMark.FAILED for event in events for name in event.damaged}


def _events_of(point: Point) -> Iterator[SourceEvent]:
    yield backup_event(point.created, point.summary.sources, {}).replace(stored={})
    for name, at in point.verification_times(RESTORED).items():
        yield SourceEvent(at=at, verified=(name,))


def _journal(cluster: str, day: date) -> Journal[SourceEvent]:
    return Journal(_directory(cluster) / f"{day}.jsonl", SourceEvent)


def _directory(cluster: str) -> Path:
    return state.state_dir() / "history" / slug(cluster)
