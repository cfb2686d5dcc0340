"""The read log: when each archive was last read, and what to read next.

``borg check`` compares only CRCs, which the owner of the storage can correct; reading authenticates every chunk.

A read is recorded twice: signed in the vault, where other machines and pods see it, and on this machine, so that
verification also advances with a read-only vault or without the signing key. Damage is recorded on this machine only.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Literal

from drkit.common import state
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.config.job_sections import ScheduleConfig
from drkit.vault.points.archive_names import slug
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import Point
from drkit.verify import recoverability

DAMAGED: Final = "damaged"
"""The entry in the read log, instead of a time, for damaged archives."""
ReadOutcome = Timestamp | Literal["damaged"]
_CLOCK_SKEW = timedelta(hours=1)
_UNSCHEDULED_SECONDS = 7 * recoverability.DAY


@dataclass(frozen=True, kw_only=True)
class LastRead:
    """When one copy of a source was last read and found intact; ``at`` is None if never, or if it is damaged."""

    point: Point
    source: SourceEntry
    at: datetime | None
    damaged: bool

    @property
    def unread_since(self) -> datetime:
        """The time from which ``read_every`` counts."""
        return self.at or self.point.created


class ReadCoverage(Value):
    """How many archives of a vault, and how many bytes, were read within the last ``period`` seconds.

    ``overdue`` counts those that were not, and are older than that.
    """

    period: float
    archives: int
    size: int
    read: int
    read_size: int
    overdue: int
    oldest_read: Timestamp | None
    last_read: Timestamp | None


def read_log_key(point: Point, vault: str) -> str:
    """Return the key in the log for a point's archives in one vault. They are read together."""
    return f"{point.id} {vault}"


def last_reads(points: Iterable[Point], vault: str, log: Mapping[str, ReadOutcome], now: datetime) -> list[LastRead]:
    """Return an entry for each copy in the vault, in the order of ``points``. Times in the future do not count."""
    reads = []
    for point in points:
        logged = log.get(read_log_key(point, vault))
        for source in point.entries_in(vault):
            recorded = [] if logged == DAMAGED else [*point.read_times(source), logged]
            times = [time for time in recorded if isinstance(time, datetime) and time <= now + _CLOCK_SKEW]
            reads.append(LastRead(point=point, source=source, at=max(times, default=None), damaged=logged == DAMAGED))
    return reads


def lead_time(schedule: ScheduleConfig) -> float:
    """Return how many seconds before its deadline an archive is read, so that one run may fail."""
    gaps = (
        recoverability.longest_interval(job.cron) for job in (schedule.verify, schedule.verify_deep) if job is not None
    )
    return 2 * min(filter(None, gaps), default=_UNSCHEDULED_SECONDS)


def choose_points_to_read(reads: Sequence[LastRead], now: datetime, within: float) -> list[Point]:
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


def measure_coverage(reads: Sequence[LastRead], now: datetime, period: float) -> ReadCoverage:
    """Return the read coverage of one vault's archives. A shared archive is read once all its sources are."""
    start = now - timedelta(seconds=period)
    recent = [read for read in reads if read.at is not None and read.at >= start]
    times = [read.at for read in reads if read.at is not None]
    archives = {read.source.archive for read in reads}
    unread = {read.source.archive for read in reads if read.at is None or read.at < start}
    return ReadCoverage(
        period=period,
        archives=len(archives),
        size=sum(read.source.size for read in reads),
        read=len(archives - unread),
        read_size=sum(read.source.size for read in recent),
        overdue=len({read.source.archive for read in reads if read.unread_since < start and not read.damaged}),
        oldest_read=min(times, default=None),
        last_read=max(times, default=None),
    )


def load_read_log(cluster: str) -> dict[str, ReadOutcome]:
    """Return this machine's log: a time or ``DAMAGED`` for each ``read_log_key``."""
    return _log_file(cluster).read()


def update_read_log(cluster: str, point: Point, vault: str, outcome: ReadOutcome) -> None:
    """Record a time or ``DAMAGED``."""
    _log_file(cluster).write({**load_read_log(cluster), read_log_key(point, vault): outcome})


def prune_read_log(cluster: str, points: Iterable[Point]) -> None:
    """Remove all other points from the read log."""
    ids = {point.id for point in points}
    remaining = {name: outcome for name, outcome in load_read_log(cluster).items() if name.partition(" ")[0] in ids}
    _log_file(cluster).write(remaining)


def _log_file(cluster: str) -> StateFile[dict[str, ReadOutcome]]:
    return StateFile(state.state_dir() / "verify" / f"{slug(cluster)}.reads.json", dict[str, ReadOutcome], default={})
