"""The read log: when each archive was last read, and what to read next.

``borg check`` compares only CRCs, which the owner of the storage can compute again after changing the data. Only
reading authenticates every chunk. So each ``drkit verify`` reads some archives, and thereby all of them within one
*period*.

A read is recorded twice: signed in the vault, where other machines and pods see it, and on this machine, so that
verification also advances with a read-only vault or without the signing key. Damage is recorded on this machine only.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, Literal

from drkit.backup.verify.recoverability import DAY, longest_interval
from drkit.common import state
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.config.job_sections import ScheduleConfig
from drkit.vault.points.archive_names import slug
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import Point

PERIOD_SECONDS = 30 * DAY

DAMAGED: Final = "damaged"
"""The entry in the read log, instead of a time, for damaged archives."""
ReadOutcome = Timestamp | Literal["damaged"]

_CLOCK_SKEW = timedelta(hours=1)
_UNSCHEDULED_SECONDS = 7 * DAY
"""The assumed time between verifications if they have no schedule."""


@dataclass(frozen=True, kw_only=True)
class LastRead:
    """When a backup in one vault was last read and found intact; ``at`` is None if never, or if it is damaged."""

    point: Point
    source: SourceEntry
    at: datetime | None
    damaged: bool

    @property
    def unread_since(self) -> datetime:
        """The time from which the period counts."""
        return self.at or self.point.created


class ReadCoverage(Value):
    """How many archives of a vault, and how many bytes, were read within the last ``period`` seconds.

    Attributes:
        archives: the number of all archives, which have ``size`` bytes.
        read: the number of those that were read within the period, which have ``read_size`` bytes.
        overdue: the number of the others that are older than the period, and not known to be damaged.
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
    """Return an entry for each backup of a source in the vault, in the order of ``points``.

    Both the records in the vault and ``log``, which comes from ``load_read_log``, count. Times in the future do not.
    """
    reads: list[LastRead] = []
    for point in points:
        logged = log.get(read_log_key(point, vault))
        reads += [_last_read(point, source, logged, now) for source in point.entries_in(vault)]

    return reads


def _last_read(point: Point, source: SourceEntry, logged: ReadOutcome | None, now: datetime) -> LastRead:
    if logged == DAMAGED:
        return LastRead(point=point, source=source, at=None, damaged=True)

    times = list(point.read_times(source))
    if isinstance(logged, datetime):
        times.append(logged)

    plausible = [time for time in times if time <= now + _CLOCK_SKEW]
    return LastRead(point=point, source=source, at=max(plausible, default=None), damaged=False)


def lead_time(schedule: ScheduleConfig) -> float:
    """Return how many seconds before its deadline an archive is read: two intervals, so that one run may fail."""
    intervals = [longest_interval(cron) for cron in (schedule.verify, schedule.verify_deep) if cron]

    shortest = min((interval for interval in intervals if interval), default=_UNSCHEDULED_SECONDS)
    return 2 * shortest


def choose_points_to_read(reads: Sequence[LastRead], now: datetime, within: float) -> list[Point]:
    """Return the points to read in one vault, starting with the one that has waited longest.

    A point is due if it has the newest backup of a source and that was never read, if it is damaged, or if it was not
    read ``within`` so many seconds.

    Args:
        reads: newest point first.
        within: the period less the lead time.
    """
    newest_by_source = {read.source.name: read for read in reversed(reads)}
    due = {read.point.id for read in newest_by_source.values() if read.at is None}

    for read in reads:
        unread_seconds = abs(now - read.unread_since).total_seconds()  # a point may be dated in the future
        if read.damaged or unread_seconds >= within:
            due.add(read.point.id)

    # One more point is read ahead of its time, which spreads the work over the runs.
    longest_waiting = {read.point.id: read.point for read in sorted(reads, key=lambda read: read.unread_since)}
    not_due = [point_id for point_id in longest_waiting if point_id not in due]
    if not_due:
        due.add(not_due[0])

    return [point for point in longest_waiting.values() if point.id in due]


def measure_coverage(reads: Sequence[LastRead], now: datetime, period: float) -> ReadCoverage:
    """Return how much of one vault was read in the last ``period`` seconds.

    An archive that small sources share counts as read once all of them are.
    """
    start = now - timedelta(seconds=period)
    recent = [read for read in reads if read.at is not None and read.at >= start]
    times = [read.at for read in reads if read.at is not None]

    archives = {read.source.archive for read in reads}
    unread = {read.source.archive for read in reads if read.at is None or read.at < start}
    overdue = {read.source.archive for read in reads if read.unread_since < start and not read.damaged}

    return ReadCoverage(
        period=period,
        archives=len(archives),
        size=sum(read.source.size for read in reads),
        read=len(archives - unread),
        read_size=sum(read.source.size for read in recent),
        overdue=len(overdue),
        oldest_read=min(times, default=None),
        last_read=max(times, default=None),
    )


def load_read_log(cluster: str) -> dict[str, ReadOutcome]:
    """Return this machine's log: a time or ``DAMAGED`` for each ``read_log_key``."""
    return _log_file(cluster).read()


def update_read_log(cluster: str, point: Point, vault: str, outcome: ReadOutcome) -> None:
    """Record when a point's archives in a vault were found intact, or that they are ``DAMAGED``."""
    log = load_read_log(cluster)
    _log_file(cluster).write({**log, read_log_key(point, vault): outcome})


def prune_read_log(cluster: str, points: Iterable[Point]) -> None:
    """Remove all points but these from the read log."""
    point_ids = {point.id for point in points}

    remaining: dict[str, ReadOutcome] = {}
    for key, outcome in load_read_log(cluster).items():
        point_id, _, _ = key.partition(" ")
        if point_id in point_ids:
            remaining[key] = outcome

    _log_file(cluster).write(remaining)


def _log_file(cluster: str) -> StateFile[dict[str, ReadOutcome]]:
    path = state.state_dir() / "verify" / f"{slug(cluster)}.reads.json"
    return StateFile(path, dict[str, ReadOutcome], default={})
