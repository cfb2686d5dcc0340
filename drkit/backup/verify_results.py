"""Verification results over time: open problems, when each archive was last read, and what to read next.

``borg check`` compares only CRCs, which the owner of the storage can correct; reading authenticates every chunk.

A read is recorded twice: signed in the vault, where other machines and pods see it, and on this machine, so that
verification also advances with a read-only vault or without the signing key. Damage is recorded on this machine only.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, asdict, dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from drkit.common import state
from drkit.common.clock import format_timestamp, parse_timestamp
from drkit.common.config.job_sections import ScheduleConfig
from drkit.common.errors import NoSuchPoint, RestoreFailed, VerificationFailed, WrongKey
from drkit.vault.points import recoverability
from drkit.vault.points.archive_names import slug
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.point import Point

DAMAGED = "damaged"
"""The entry in the read log, instead of a time, for damaged archives."""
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


@dataclass(frozen=True, kw_only=True)
class ReadCoverage:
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


def read_log_key(point: Point, vault: str) -> str:
    """Return the key in the log for a point's archives in one vault. They are read together."""
    return f"{point.id} {vault}"


def last_reads(points: Iterable[Point], vault: str, log: Mapping[str, str], now: datetime) -> list[LastRead]:
    """Return an entry for each copy in the vault, in the order of ``points``. Times in the future do not count."""
    reads = []
    for point in points:
        logged = log.get(read_log_key(point, vault))
        for source in point.copies_in(vault):
            texts = [] if logged == DAMAGED else [*point.read_times(source), logged]
            times = [time for text in texts if text and (time := parse_timestamp(text)) <= now + _CLOCK_SKEW]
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
    times = [format_timestamp(read.at) for read in reads if read.at is not None]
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


def load_read_log(cluster: str) -> dict[str, str]:
    """Return this machine's log: a time or ``DAMAGED`` for each ``read_log_key``."""
    return state.read_strings(_read_log_path(cluster))


def update_read_log(cluster: str, point: Point, vault: str, outcome: str) -> None:
    """Record a time or ``DAMAGED``."""
    state.write_durably(
        _read_log_path(cluster), json.dumps({**load_read_log(cluster), read_log_key(point, vault): outcome})
    )


def prune_read_log(cluster: str, points: Iterable[Point]) -> None:
    """Remove all other points from the read log."""
    ids = {point.id for point in points}
    remaining = {name: outcome for name, outcome in load_read_log(cluster).items() if name.partition(" ")[0] in ids}
    state.write_durably(_read_log_path(cluster), json.dumps(remaining))


def _read_log_path(cluster: str) -> Path:
    return state.state_dir() / "verify" / f"{slug(cluster)}.reads.json"


@dataclass(frozen=True)
class KnownProblem:
    """A verification failure, its time (RFC 3339, UTC), and whether a deep verification found it."""

    text: str
    at: str
    _: KW_ONLY
    deep: bool


def merge_known_problems(
    before: Mapping[str, KnownProblem], items: Iterable[VerifyResult], at: str, *, deep: bool, point: str = ""
) -> dict[str, KnownProblem]:
    """Return the known problems after a verification. A problem stays until its subject passes.

    Args:
        before: the earlier problems, by subject.
        point: the only point that was verified; empty if all were.
    """
    checked = {f"{point} {item.subject}".strip(): item.problems for item in items}
    # Verifying all points also clears the problems of pruned points, but only a deep run clears deep problems.
    remaining = {
        key: problem for key, problem in before.items() if key not in checked and (point or (problem.deep and not deep))
    }
    return remaining | {
        key: KnownProblem("; ".join(messages), at, deep=deep) for key, messages in checked.items() if messages
    }


def update_known_problems(cluster: str, items: Iterable[VerifyResult], at: str, *, deep: bool, point: str = "") -> None:
    """Record the results of a verification; see ``merge_known_problems``."""
    write_known_problems(cluster, merge_known_problems(read_known_problems(cluster), items, at, deep=deep, point=point))


def read_known_problems(cluster: str) -> dict[str, KnownProblem]:
    """Return the open problems that verifications on this machine have found, by subject."""
    try:
        document: Any = json.loads(_problems_path(cluster).read_text(encoding="utf-8"))
        return {
            key: KnownProblem(str(entry["text"]), str(entry["at"]), deep=bool(entry["deep"]))
            for key, entry in document.items()
        }
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return {}


def write_known_problems(cluster: str, problems: Mapping[str, KnownProblem]) -> None:
    """Replace the recorded problems."""
    if problems or _problems_path(cluster).exists():
        state.write_durably(
            _problems_path(cluster), json.dumps({key: asdict(problem) for key, problem in problems.items()})
        )


def _problems_path(cluster: str) -> Path:
    return state.state_dir() / "verify" / f"{slug(cluster)}.json"


@dataclass(frozen=True)
class VerifyResult:
    """The problems found in one point, archive or vault; none if it is intact."""

    subject: str
    problems: tuple[str, ...] = ()


@dataclass
class VerifyResults:
    """The results of one verification."""

    items: list[VerifyResult] = field(default_factory=list)
    refused: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The objects that PostgreSQL refused, by subject. Such a source is intact, but not verified."""

    @property
    def problems(self) -> list[str]:
        return [f"{item.subject}: {text}" for item in self.items for text in item.problems]

    @contextmanager
    def collect(self, subject: str) -> Iterator[list[str]]:
        """Yield a list for the subject's problems and record it on exit.

        Errors that mean damage are recorded too. Other errors, such as an unreachable vault or a missing program,
        propagate, because they say nothing about the backup.
        """
        problems: list[str] = []
        try:
            yield problems
        except (VerificationFailed, RestoreFailed, NoSuchPoint, WrongKey) as error:
            problems.append(error.message)
        self.items.append(VerifyResult(subject, tuple(problems)))
