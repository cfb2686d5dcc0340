"""The journal of a restore. ``--resume`` continues from it, and the report is built from it.

The first entry is the plan. Each attempt starts with an entry of its own, and each step adds one when it starts and
one when it ends. An entry that a crash truncated is ignored, which is safe because steps are idempotent.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

from pydantic import Field

from drkit.common import state
from drkit.common.redaction import mask_document
from drkit.common.state_files import Journal
from drkit.common.values import PreciseTimestamp, Value
from drkit.steps.base import ChangeEntry, RestorePlan, Step
from drkit.steps.consent import Consent, LossEntry
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_summaries import RestoreSummary, RunStatus, read_entries
from drkit.steps.results import DirectoriesEntry, SavedEntry, StepMessage, StepResult, StoredResult, UnrestoredItem
from drkit.vault.points.archive_names import slug

E = TypeVar("E")

_MASKED_KEYS = frozenset({"value", "error", "unrestored"})
"""The fields of an entry in which secrets are masked. ``StoredResult`` masks those in a step's result.

Masking the other fields could prevent resuming: the name of a database in the plan may equal a password.
"""


class PlanEntry(Value):
    """The plan. After a recovery from the WAL the restore plans again, so the last such entry counts."""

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
    loss_ids: tuple[str, ...] = ()
    """The losses of data that the error has reported to the user."""
    stalled: bool = False
    """The step was canceled because it made no progress."""
    result: StoredResult | None = None
    """Set only if the step is done."""
    unrestored: tuple[UnrestoredItem, ...] = ()


class VaultsEntry(Value):
    """The vault from which each source is read. A new entry follows each fallback to another vault."""

    entry: Literal["vaults"] = "vaults"
    source_vaults: dict[str, str]
    locked_copies: dict[str, str] = {}
    """The locked copy that was read in place of that vault, for each source that needed one."""


RestoreEntry = Annotated[
    PlanEntry
    | AttemptEntry
    | StatusEntry
    | VaultsEntry
    | StepMessage
    | ChangeEntry
    | SavedEntry
    | DirectoriesEntry
    | LossEntry,
    Field(discriminator="entry"),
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
    def steps(self) -> dict[str, RunStatus]:
        """The latest status of each step that was started."""
        return {entry.step: entry.status for entry in self.entries_of(StatusEntry) if entry.step}

    @property
    def stopped(self) -> frozenset[str]:
        """The ids of the steps whose last run was killed, interrupted by a signal, or canceled because it stalled."""
        last = {entry.step: entry for entry in self.entries_of(StatusEntry)}
        unfinished = {RunStatus.STARTED, RunStatus.INTERRUPTED}
        return frozenset(step for step, entry in last.items() if entry.stalled or entry.status in unfinished)

    @property
    def results(self) -> dict[str, StepResult]:
        """The results of the completed steps, by step id."""
        return {entry.step: entry.result for entry in self.entries_of(StatusEntry) if entry.result}

    def results_of(self, result_class: type[E]) -> list[E]:
        return [result for result in self.results.values() if isinstance(result, result_class)]

    @property
    def reverts(self) -> list[Step]:
        """The steps that take the recorded changes back, the latest first. A retried step may see its own change."""
        by_id: dict[str, Step] = {}
        for change in self.entries_of(ChangeEntry):
            by_id.setdefault(change.revert.id, change.revert)

        return list(reversed(by_id.values()))

    def consent(self, request: RestoreRequest) -> Consent:
        """Return what the next attempt may lose."""
        if not self.entries:
            return Consent(is_open=request.allow_data_loss)

        entries: list[LossEntry | StatusEntry] = [entry for entry in self.entries_of(LossEntry) if entry.is_accepted]
        if request.accept_failures:
            entries = [*self.entries_of(LossEntry), *self.entries_of(StatusEntry)]

        return Consent(accepted={loss_id for entry in entries for loss_id in entry.loss_ids})

    @property
    def source_vaults(self) -> dict[str, str]:
        """The vault from which each source was last read."""
        entries = self.entries_of(VaultsEntry)
        return entries[-1].source_vaults if entries else {}

    @property
    def locked_copies(self) -> dict[str, str]:
        """The locked copy for each source that any attempt has read from one."""
        return {name: copy for entry in self.entries_of(VaultsEntry) for name, copy in entry.locked_copies.items()}


def open_journal(target: str, restore_id: str) -> Journal[RestoreEntry]:
    """Return the journal of a restore. The first entry creates its file."""
    directory = state.state_dir() / "restores" / slug(target)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return Journal(directory / f"{restore_id}.jsonl", RestoreEntry, redact=_mask_messages)


def _mask_messages(document: dict[str, Any]) -> dict[str, Any]:
    return {key: mask_document(value) if key in _MASKED_KEYS else value for key, value in document.items()}


def read_history(path: Path) -> RestoreHistory:
    """Return the contents of a journal whose steps this process has imported. Others use ``read_restore``.

    Raises:
        PreflightFailed: an incompatible version of drkit wrote it.
    """
    return RestoreHistory(path.stem, read_entries(path, RestoreEntry))


def record_status(restore: RestoreSummary, status: RunStatus) -> None:
    """Append a new status to the journal of an earlier restore."""
    open_journal(restore.path.parent.name, restore.restore_id).append(StatusEntry(status=status))
