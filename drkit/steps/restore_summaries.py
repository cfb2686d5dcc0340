"""What the journals say about earlier restores, for every command that does not continue one.

A summary reads no step and few options, so a restore that another version of drkit started can still be torn down,
and ``prune`` still keeps its recovery points. The models here are therefore subsets of those that ``restore_journal``
writes, and their fields must keep their names there.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum, auto
from pathlib import Path
from typing import Any

from drkit.common import state
from drkit.common.errors import PreflightFailed
from drkit.common.state_files import Journal
from drkit.common.values import PreciseTimestamp, Timestamp, Value
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.policies import Operation
from drkit.steps.results import OldDnsRecord, Reminder
from drkit.vault.points.archive_names import point_time, slug

_SCANNED_JOURNALS = 50


class RunStatus(StrEnum):
    """The status of a step, an attempt or a restore."""

    STARTED = auto()
    DONE = auto()
    """A step is complete."""
    PARTIAL = auto()
    """In reports: the step is done, but some items were not restored."""
    FAILED = auto()
    INTERRUPTED = auto()
    KILLED = auto()
    """In reports: the step or attempt ended without recording a status."""
    FINISHED = auto()
    """The entire restore is complete, although some items may not have been restored."""
    DESTROYED = auto()
    """Deletion of the restore's resources has started."""
    REMOVED = auto()
    """Deletion of the restore's resources is complete."""


class _Request(Value):
    operation: str = ""
    only: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    new_name: str = ""
    namespaces: tuple[tuple[str, str], ...] = ()
    at: datetime | None = None
    expires: Timestamp | None = None
    temporary: bool = False
    switch_off: bool = False


class _Source(Value):
    source: str = ""
    point: str


class PlanSummary(Value):
    """The part of a ``RestorePlan`` that tells what the restore uses and creates."""

    cluster: str
    target: str
    request: _Request
    sources: tuple[_Source, ...]
    steps: tuple[object, ...] = ()
    machines: tuple[PlannedMachine, ...]
    namespaces: tuple[str, ...]
    sites: tuple[str, ...] = ()
    is_provisional: bool
    """The plan starts with a recovery from the WAL, and is made again after it."""


class _Entry(Value):
    plan: PlanSummary | None = None
    step: str = ""
    status: str = ""
    at: PreciseTimestamp | None = None
    since: float = 0.0
    result: dict[str, Any] | None = None
    value: str | OldDnsRecord | Reminder = ""
    revert: object = None


@dataclass(frozen=True, kw_only=True)
class RestoreSummary:
    """How far one restore has got."""

    path: Path
    plan: PlanSummary
    statuses: frozenset[str]
    """All statuses that the restore and its steps have had."""
    started_steps: frozenset[str] = frozenset()
    completed_steps: frozenset[str]
    results: Mapping[str, Mapping[str, Any]]
    """The result of each completed step that has one, as JSON data, by the step's id."""
    old_records: tuple[OldDnsRecord, ...]
    """The DNS records that the restore has changed, as they were before."""
    last_active: datetime | None
    """When the last attempt recorded its last status. None if there is no such status."""
    has_changes: bool = False
    """Whether the journal has a change to a living system, which a teardown takes back."""

    @property
    def recovered_points(self) -> tuple[str, ...]:
        """The ids of the points that the restore has created on this machine, by a recovery from the WAL."""
        return tuple(point for result in self.results.values() for point in result.get("recovered_points", ()))

    @property
    def restore_id(self) -> str:
        return self.path.stem

    @property
    def expires(self) -> datetime | None:
        """When a rehearsal is due for removal; None for a restore that is meant to stay."""
        return self.plan.request.expires

    @property
    def lets_old_cluster_run(self) -> bool:
        """Whether the old cluster may serve, and be backed up, until the restore fences it."""
        return self.plan.request.switch_off or self.plan.request.operation == Operation.MOVE

    @property
    def finished(self) -> bool:
        """Whether the restore succeeded or was destroyed, and so cannot be resumed."""
        return self.destroyed or self.succeeded

    @property
    def succeeded(self) -> bool:
        return RunStatus.FINISHED in self.statuses

    @property
    def destroyed(self) -> bool:
        return RunStatus.DESTROYED in self.statuses or self.removed

    @property
    def removed(self) -> bool:
        return RunStatus.REMOVED in self.statuses

    @property
    def point_ids(self) -> set[str]:
        """The recovery points that ``--resume`` needs."""
        point_ids = set(self.recovered_points)
        if not self.plan.is_provisional:  # a provisional plan chooses its points again after the recovery
            point_ids.update(source.point for source in self.plan.sources)
        return point_ids


def journal_paths(target: str = "") -> list[Path]:
    """Return the journals of one target or of all targets, newest first."""
    paths = state.state_dir().glob(f"restores/{slug(target) if target else '*'}/*.jsonl")
    return sorted(paths, key=lambda path: path.stem, reverse=True)


def read_entries(path: Path, declared: Any) -> tuple[Any, ...]:
    """Return the entries of a journal, or raise ``PreflightFailed`` if they do not fit the declared type."""
    try:
        return tuple(Journal[Any](path, declared).read())
    except ValueError as error:
        raise PreflightFailed(
            f"cannot read the journal of restore {path.stem}: another version of drkit wrote it",
            "use that version, or start a new restore without --resume",
            explains_resume=True,
        ) from error


def read_summary(path: Path) -> RestoreSummary | None:
    """Return the summary of a journal, or None if not even the plan was written. See ``read_entries`` for errors."""
    entries: tuple[_Entry, ...] = read_entries(path, _Entry)
    plans = [entry.plan for entry in entries if entry.plan]
    if not plans:
        return None

    return RestoreSummary(
        path=path,
        plan=plans[-1],
        statuses=frozenset(entry.status for entry in entries if entry.status),
        started_steps=frozenset(entry.step for entry in entries if entry.step),
        completed_steps=frozenset(entry.step for entry in entries if entry.status == RunStatus.DONE),
        results={entry.step: entry.result for entry in entries if entry.result},
        old_records=first_old_records(entry.value for entry in entries),
        last_active=_last_active(entries),
        has_changes=any(entry.revert for entry in entries),
    )


def first_old_records(messages: Iterable[object]) -> tuple[OldDnsRecord, ...]:
    """Return the first DNS record per name and type among the messages, because a retried step sees its own change."""
    records: dict[tuple[str, str], OldDnsRecord] = {}
    for message in messages:
        if isinstance(message, OldDnsRecord):
            records.setdefault((message.name, message.type), message)

    return tuple(records.values())


def _last_active(entries: Iterable[_Entry]) -> datetime | None:
    attempt_started = None
    last_active = None

    for entry in entries:
        attempt_started = entry.at or attempt_started
        if attempt_started and entry.status:
            last_active = attempt_started + timedelta(seconds=entry.since)

    return last_active


def read_summaries(paths: Iterable[Path]) -> Iterator[RestoreSummary]:
    """Yield the summaries of the journals. Skip one that was removed, has no plan, or has an incompatible format."""
    for path in paths:
        with suppress(PreflightFailed, FileNotFoundError):
            if summary := read_summary(path):
                yield summary


def points_in_use(since: datetime) -> frozenset[str]:
    """Return the ids of the recovery points that unfinished restores started after ``since`` still need."""
    recent_paths = []
    for path in journal_paths()[:_SCANNED_JOURNALS]:
        started = restore_time(path.stem)
        if started and started > since:
            recent_paths.append(path)

    unfinished = [summary for summary in read_summaries(recent_paths) if not summary.finished]
    return frozenset(point for summary in unfinished for point in summary.point_ids)


def restore_time(restore_id: str) -> datetime | None:
    """Return when a restore started, or None for a malformed id. The id is like a point's, but in lower case."""
    return point_time(restore_id.upper())
