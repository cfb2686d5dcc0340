"""Verification results over time: open problems, when each archive was last read, and what to read next.

``borg check`` compares only CRCs, which the owner of the storage can correct; reading authenticates every chunk.

A read is recorded twice: signed in the vault, where other machines and pods see it, and on this machine, so that
verification also advances with a read-only vault or without the signing key. Damage is recorded on this machine only.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from drkit import state
from drkit.clock import from_text, to_text
from drkit.observe.standing import limits
from drkit.points.names import slug

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime
    from pathlib import Path

    from drkit.config.schedule import Schedule
    from drkit.points.descriptor import SourceEntry
    from drkit.points.point import Point

DAMAGED = "damaged"
"""Takes the place of the time in this machine's log."""
_CLOCK_SKEW = timedelta(hours=1)
_UNSCHEDULED_SECONDS = 7 * limits.DAY


@dataclass(frozen=True, kw_only=True)
class LastRead:
    """When one archive was last read and found intact; ``at`` is None if never, or if it is damaged."""

    point: Point
    source: SourceEntry
    at: datetime | None
    damaged: bool

    @property
    def unread_since(self) -> datetime:
        """The time from which ``read_every`` counts."""
        return self.at or self.point.created


@dataclass(frozen=True, kw_only=True)
class Coverage:
    """How many archives of a vault, and how many bytes, were read within the last ``period`` seconds.

    ``overdue`` counts those that were not, and are older than that. Times are RFC 3339 in UTC.
    """

    period: float
    archives: int
    size: int
    read: int
    read_size: int
    overdue: int
    oldest_read: str | None
    last_read: str | None


def key(point: Point, vault: str) -> str:
    """Return the key in the log for a point's archives in one vault. They are read together."""
    return f"{point.id} {vault}"


def last_reads(points: Iterable[Point], vault: str, log: Mapping[str, str], now: datetime) -> list[LastRead]:
    """Return an entry for each archive in the vault, in the order of ``points``. Times in the future do not count."""
    reads = []
    for point in points:
        logged = log.get(key(point, vault))
        for source in point.part(vault):
            texts = [] if logged == DAMAGED else [*point.read_times(source), logged]
            times = [time for text in texts if text and (time := from_text(text)) <= now + _CLOCK_SKEW]
            reads.append(LastRead(point=point, source=source, at=max(times, default=None), damaged=logged == DAMAGED))
    return reads


def lead_time(schedule: Schedule) -> float:
    """Return how many seconds before its deadline an archive is read, so that one run may fail."""
    gaps = (limits.every(job.cron) for job in (schedule.verify, schedule.verify_deep) if job is not None)
    return 2 * min(filter(None, gaps), default=_UNSCHEDULED_SECONDS)


def choose(reads: Sequence[LastRead], now: datetime, within: float) -> list[Point]:
    """Return the points to read in one vault, the most urgent first.

    These are the points that are damaged or were not read ``within`` so many seconds, and those with the newest, still
    unread backup of a source. The one that has waited longest is added, which spreads the work over the runs.

    Args:
        reads: newest point first.
        within: the period less the lead time.
    """
    newest = {read.source.name: read for read in reversed(reads)}
    chosen = {read.point.id for read in newest.values() if read.at is None}
    chosen |= {
        read.point.id for read in reads if read.damaged or abs(now - read.unread_since).total_seconds() >= within
    }
    waiting = {read.point.id: read.point for read in sorted(reads, key=lambda read: read.unread_since)}
    chosen.update([point for point in waiting if point not in chosen][:1])
    return [point for point in waiting.values() if point.id in chosen]


def measure(reads: Sequence[LastRead], now: datetime, period: float) -> Coverage:
    """Sum up the archives of one vault."""
    start = now - timedelta(seconds=period)
    recent = [read for read in reads if read.at is not None and read.at >= start]
    times = [to_text(read.at) for read in reads if read.at is not None]
    return Coverage(
        period=period,
        archives=len(reads),
        size=sum(read.source.size for read in reads),
        read=len(recent),
        read_size=sum(read.source.size for read in recent),
        overdue=sum(read.unread_since < start and not read.damaged for read in reads),
        oldest_read=min(times, default=None),
        last_read=max(times, default=None),
    )


def load_log(cluster: str) -> dict[str, str]:
    """Return this machine's log: a time or ``DAMAGED`` for each ``read_log_key``."""
    return state.read_strings(_file(cluster))


def update_log(cluster: str, point: Point, vault: str, outcome: str) -> None:
    """Record a time or ``DAMAGED``."""
    state.write_durably(_file(cluster), json.dumps({**load_log(cluster), key(point, vault): outcome}))


def prune_log(cluster: str, points: Iterable[Point]) -> None:
    """Forget all points but these."""
    ids = {point.id for point in points}
    kept = {name: outcome for name, outcome in load_log(cluster).items() if name.partition(" ")[0] in ids}
    state.write_durably(_file(cluster), json.dumps(kept))


def _file(cluster: str) -> Path:
    return state.state_dir() / "verify" / f"{slug(cluster)}.reads.json"
