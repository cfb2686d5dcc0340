"""The journal of a restore. ``--resume`` continues from it, and the report is built from it.

The first entry is the plan. Each attempt starts with an entry of its own, and each step adds one when it starts and
one when it ends. An entry that a crash truncated is ignored, which is safe because steps are idempotent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum, auto
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

from pydantic import Field

from drkit.common import state
from drkit.common.errors import PreflightFailed
from drkit.common.redaction import mask_document
from drkit.common.state_files import Journal
from drkit.common.values import PreciseTimestamp, Value
from drkit.steps.step import RestorePlan
from drkit.steps.step_results import RecoveredPoints, StepMessage, StepResult, StoredResult, UnrestoredItem
from drkit.vault.points.archive_names import point_time, slug

E = TypeVar("E")

_SCANNED_JOURNALS = 50
_MASKED_KEYS = frozenset({"value", "error", "unrestored"})
"""Masking the rest could prevent resuming: a database's name may equal a password. A result masks itself."""


class RunStatus(StrEnum):
    """The status of a step, an attempt or a restore."""

    STARTED = auto()
    DONE = auto()
    PARTIAL = auto()
    """In reports: the step is done, but some items were not restored."""
    FAILED = auto()
    INTERRUPTED = auto()
    KILLED = auto()
    """In reports: the step or attempt ended without recording a status."""
    FINISHED = auto()
    DESTROYED = auto()
    """Deletion of the restore's resources has started."""
    REMOVED = auto()
    """Deletion of the restore's resources is complete."""


class PlanEntry(Value):
    """The plan. A later one replaces a provisional one."""

    entry: Literal["plan"] = "plan"
    plan: RestorePlan


class AttemptEntry(Value):
    """The start of one run of ``drkit restore``."""

    entry: Literal["attempt"] = "attempt"
    at: PreciseTimestamp


class StatusEntry(Value):
    """A new status of a step or, without ``step``, of the restore."""

    entry: Literal["status"] = "status"
    step: str = ""
    status: RunStatus
    since: float = 0.0
    """The monotonic seconds since the attempt started."""
    error: str = ""
    result: StoredResult | None = None
    unrestored: tuple[UnrestoredItem, ...] = ()


class CopiesEntry(Value):
    """The vault whose copy is in use, for each source."""

    entry: Literal["copies"] = "copies"
    copies: dict[str, str]


RestoreEntry = Annotated[
    PlanEntry | AttemptEntry | StatusEntry | CopiesEntry | StepMessage, Field(discriminator="entry")
]


@dataclass(frozen=True)
class RestoreHistory:
    """The contents of a journal."""

    restore_id: str
    entries: tuple[RestoreEntry, ...]

    def entries_of(self, entry_class: type[E]) -> list[E]:
        return [entry for entry in self.entries if isinstance(entry, entry_class)]

    @property
    def plan(self) -> RestorePlan:
        return self.entries_of(PlanEntry)[-1].plan

    @property
    def journal(self) -> Journal[RestoreEntry]:
        return open_journal(self.plan.target, self.restore_id)

    @property
    def steps(self) -> dict[str, RunStatus]:
        """The latest status of each step that was started."""
        return {entry.step: entry.status for entry in self.entries_of(StatusEntry) if entry.step}

    @property
    def results(self) -> dict[str, StepResult]:
        """The results of the completed steps, by step id."""
        return {entry.step: entry.result for entry in self.entries_of(StatusEntry) if entry.result}

    @property
    def copies(self) -> dict[str, str]:
        return next((entry.copies for entry in reversed(self.entries_of(CopiesEntry))), {})

    @property
    def finished(self) -> bool:
        """Whether the restore succeeded or was destroyed, and so cannot be resumed."""
        return self.destroyed or self.succeeded

    @property
    def succeeded(self) -> bool:
        return self._has_status(RunStatus.FINISHED)

    @property
    def destroyed(self) -> bool:
        return self._has_status(RunStatus.DESTROYED) or self.removed

    @property
    def removed(self) -> bool:
        return self._has_status(RunStatus.REMOVED)

    @property
    def recovered_points(self) -> list[str]:
        results = self.results.values()
        return [point for result in results if isinstance(result, RecoveredPoints) for point in result.points]

    @property
    def point_ids(self) -> set[str]:
        """The recovery points that ``--resume`` needs."""
        planned = () if self.plan.is_provisional else self.plan.sources
        return {*self.recovered_points, *(source.point for source in planned)}

    def _has_status(self, status: RunStatus) -> bool:
        return any(entry.status is status for entry in self.entries_of(StatusEntry))


def open_journal(target: str, restore_id: str) -> Journal[RestoreEntry]:
    """Return the journal of a restore. The first entry creates its file."""
    directory = state.state_dir() / "restores" / slug(target)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return Journal(directory / f"{restore_id}.jsonl", RestoreEntry, redact=_mask_messages)


def _mask_messages(document: dict[str, Any]) -> dict[str, Any]:
    return {key: mask_document(value) if key in _MASKED_KEYS else value for key, value in document.items()}


def journal_paths(target: str = "") -> list[Path]:
    """Return the journals of one target or of all targets, newest first."""
    paths = state.state_dir().glob(f"restores/{slug(target) if target else '*'}/*.jsonl")
    return sorted(paths, key=lambda path: path.stem, reverse=True)


def read_history(path: Path) -> RestoreHistory:
    """Return the contents of a journal.

    Raises:
        PreflightFailed: an incompatible version of drkit wrote it.
    """
    try:
        return RestoreHistory(path.stem, tuple(Journal[RestoreEntry](path, RestoreEntry).read()))
    except ValueError as error:
        raise PreflightFailed(
            f"cannot read the journal of restore {path.stem}: another version of drkit wrote it",
            "use that version, or start a new restore without --resume",
        ) from error


def read_histories(paths: Iterable[Path]) -> Iterator[RestoreHistory]:
    """Yield the contents of those journals that have a plan which this version can read."""
    for path in paths:
        with suppress(PreflightFailed, FileNotFoundError):
            if (history := read_history(path)).entries:
                yield history


def points_in_use(since: datetime) -> frozenset[str]:
    """Return the ids of the recovery points that unfinished restores started after ``since`` still need."""
    paths = (path for path in journal_paths()[:_SCANNED_JOURNALS] if (point_time(path.stem.upper()) or since) > since)
    return frozenset(point for history in read_histories(paths) if not history.finished for point in history.point_ids)
