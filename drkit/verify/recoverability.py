"""Recoverability of a cluster: the age and last verified restore of each source's backup, and the age limits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta

from cronsim import CronSim, CronSimError
from pydantic import Field

from drkit.browse.renamed_sources import current_names
from drkit.common.findings import Finding
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.config.sections import SOURCE_GROUPS, source_matches, source_names
from drkit.sources.kinds import expected_sources, find_kind
from drkit.vault.points import selection
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import RESTORED, Descriptor, UncoveredVolume
from drkit.vault.points.model import Point
from drkit.vault.points.selection import ExpectedSources

_CLOCK_TOLERANCE = timedelta(days=1)
"""Real time catches up with a smaller clock error before it matters."""
UNSEALED = "unsealed"
"""The code of a problem: a vault has archives of backups that did not finish."""
INCOMPLETE = "incomplete"
"""The code of a problem: a source of the newest point is in none of its vaults."""

DAY = 86400.0
UNSCHEDULED_SECONDS = 26 * 3600.0
"""Age limit for a vault without a schedule. The same as the default of ``drills.backup_limit``."""
DEEP_VERIFY_SECONDS = 8 * DAY
"""Age limit for deep verifications without a schedule."""
LATE_SECONDS = 1800.0
"""A run counts as missed if it has not started this long after it was due."""
_MIN_SLACK_SECONDS = 3600.0
_SLACK_RATIO = 0.1
_MIN_SAMPLE_RUNS = 13
_MIN_SAMPLE_PERIOD = timedelta(days=8)
_SAMPLE_START = datetime(2026, 1, 1, tzinfo=UTC)
"""A fixed start makes the result independent of the current time."""


class SourceStatus(Value):
    """The backup status of one source.

    Attributes:
        point: the id of the point that a restore uses; see ``Point.restorable_sources``.
        age: the age of that backup in seconds, which is the current RPO.
        verified_at: the time of the last verified restore.
        vault: the source's first vault; empty if it was never backed up.
        result: ``ok``, ``partial`` or ``failed`` for the latest attempt; empty if there was none.
        size: the bytes read for that backup, of which ``added`` were new to the vault.
        seconds: the duration of that backup, if known.
        copies: the number of points with a complete backup.
        removed: whether the source no longer exists.
    """

    source: str
    point: str | None
    age: int | None
    verified_at: Timestamp | None
    kind: str = ""
    vault: str = ""
    result: str = ""
    error: str = ""
    size: int = 0
    added: int = 0
    seconds: float | None = None
    copies: int = 0
    removed: bool = False

    @property
    def group(self) -> str:
        return find_kind(self.kind).traits.group


class Recoverability(Value):
    """The backup status of all sources of a cluster."""

    cluster: str
    points: int
    newest: str | None
    sources: tuple[SourceStatus, ...]
    problems: tuple[str, ...]
    problem_codes: dict[str, str] = Field(default={}, exclude=True)
    """``UNSEALED`` or ``INCOMPLETE``, for those ``problems`` that ``drkit status`` does not report as they are."""
    volumes: tuple[UncoveredVolume, ...]


def assess_recoverability(
    config: Config, catalog: Catalog, now: datetime, descriptor: Descriptor | None
) -> Recoverability:
    """Return the status of each source that is configured, was ever complete or is in the newest point.

    ``descriptor`` is that of ``Catalog.newest_cluster_point``, if it can be read.
    """
    configured = expected_sources(config)
    known = {source.name for point in catalog.points for source in point.summary.complete_sources}
    known |= {source.name for point in catalog.points[:1] for source in point.summary.sources}
    known = {current for name, current in current_names(catalog.points).items() if name in known}
    # List a configured CloudNativePG cluster under its own name if none of its databases was ever seen.
    expected = {name for entry in config.databases for name in source_names(entry)}
    known |= {name for name in expected if not any(source_matches(known_name, name) for known_name in known)}
    problems = [Finding.from_error(error) for error in catalog.problems]
    for vault, archives in catalog.unsealed.items():
        if archives:
            problems.append(Finding(code=UNSEALED, message=f"{vault}: {len(archives)} archives of unfinished backups"))
    problems += _incomplete_point_problems(catalog.points)
    future = next((point for point in catalog.points if point.created - now > _CLOCK_TOLERANCE), None)
    if future is not None:
        message = (
            f"recovery point {future.id} is dated ahead of this machine's clock and is never pruned; "
            f"if the clock is right, make a new backup and run: drkit points drop {future.id}"
        )
        problems.append(Finding(message=message))
    newest_id = catalog.points[0].id if catalog.points else None
    return Recoverability(
        cluster=config.cluster.name,
        points=len(catalog.points),
        newest=newest_id,
        sources=tuple(
            _source_status(name, catalog.points, now, configured) for name in sorted(configured.names | known)
        ),
        problems=tuple(problem.message for problem in problems),
        problem_codes={problem.message: problem.code for problem in problems if problem.code},
        volumes=descriptor.volumes if descriptor else (),
    )


def _incomplete_point_problems(points: Sequence[Point]) -> Iterator[Finding]:
    """Check the newest cluster point and the newest database point, so that neither hides the other."""
    newest = [
        next((point for point in points if point.has_group(source_group)), None) for source_group in SOURCE_GROUPS
    ]
    for latest in {candidate.id: candidate for candidate in newest if candidate is not None}.values():
        message = f"the newest recovery point {latest.id} is incomplete"
        if not latest.complete:
            yield Finding(code=INCOMPLETE, message=message)
        elif latest.incomplete_in:
            yield Finding(message=f"{message} in vault {', '.join(latest.incomplete_in)}")


def _source_status(name: str, points: Sequence[Point], now: datetime, configured: ExpectedSources) -> SourceStatus:
    attempt = next((source for point in points for source in point.sources if source.name == name), None)
    usable = [(point, source) for point in points for source in point.restorable_sources if source.name == name]
    entries = (source for point in points for source in point.summary.sources if source.name == name)
    vault = next((source.vault for source in entries), "")
    if not usable:
        missing = SourceStatus(
            source=name, point=None, age=None, verified_at=None, kind=name.partition("/")[0], vault=vault
        )
        return missing if attempt is None else missing.replace(result=attempt.status, error=attempt.error)
    newest, entry = usable[0]
    verified_at = next((at for point, _ in usable if (at := point.verification_times(RESTORED).get(name))), None)
    # A linked source is read before its point is created, which may be days later.
    read_at = min(newest.created, entry.started) if entry.linked and entry.started else newest.created
    return SourceStatus(
        source=name,
        point=newest.id,
        age=round((now - read_at).total_seconds()),
        verified_at=verified_at,
        kind=entry.kind,
        vault=vault,
        size=entry.size,
        added=entry.added,
        seconds=(entry.ended - entry.started).total_seconds() if entry.started and entry.ended else None,
        copies=sum(source.ok for _, source in usable),
        removed=selection.is_removed(entry, points, configured),
        result=(attempt or entry).status,
        error=(attempt or entry).error,
    )


def longest_interval(schedule: str) -> float | None:
    """Return the longest interval of a cron expression in seconds, or None if it is invalid or never runs.

    The sample covers at least eight days, to include a weekend, and at least a year of monthly runs.
    """
    longest = None
    previous = _SAMPLE_START
    try:
        for number, run in enumerate(CronSim(schedule, _SAMPLE_START)):
            if number:  # the first run has no predecessor
                longest = max(longest or 0.0, (run - previous).total_seconds())
            if number >= _MIN_SAMPLE_RUNS and run - _SAMPLE_START > _MIN_SAMPLE_PERIOD:
                break
            previous = run
    except CronSimError:
        return None
    return longest


def max_age(interval: float | None, default: float, last_duration: float = 0.0) -> float:
    """Return the age limit in seconds: the interval plus slack, or ``default`` without a schedule.

    The slack is the largest of one hour, a tenth of the interval, and twice the duration of the last run.
    """
    if interval is None:
        return default
    return interval + max(_MIN_SLACK_SECONDS, _SLACK_RATIO * interval, 2 * last_duration)
