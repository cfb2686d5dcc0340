"""The restores that this machine has run or is running, from their journals."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from drkit.common.text_format import join_truncated
from drkit.common.values import Timestamp, Value
from drkit.steps.policies import Operation
from drkit.steps.restore_summaries import RestoreSummary, journal_paths, read_summaries, restore_time
from drkit.steps.target_lock import running_restores
from drkit.vault.points.archive_names import point_time

_MAX_NAMED = 3


class RestoreState(StrEnum):
    """How far a restore has got."""

    RUNNING = "running"
    FINISHED = "finished"
    UNFINISHED = "not finished"
    REMOVED = "removed"
    """What the restore had built was torn down."""


class ListedRestore(Value):
    """A restore, an undo or a rehearsal.

    Attributes:
        subject: what the user has asked for, such as ``wiki`` or ``everything``.
        state_of: the time that the user has asked for, or else that of the newest backup which was read.
        selection: the sources that it has read, and the names that it has selected in them.
    """

    target: str
    restore: str
    started: Timestamp
    state: RestoreState
    is_undo: bool
    is_rehearsal: bool
    subject: str
    state_of: Timestamp | None
    selection: tuple[str, ...]
    steps: int
    done_steps: int

    @property
    def title(self) -> str:
        """Such as ``undo of wiki``."""
        if self.is_undo:
            return f"undo of {self.subject}"
        if self.is_rehearsal:
            return f"rehearsal of {self.subject}"
        return f"restore of {self.subject} to {self.target}"


def list_restores(cluster: str, journals: Sequence[Path]) -> Iterator[ListedRestore]:
    """Yield the restores of this cluster among the journals."""
    running = _running_journals(cluster, journals)

    for summary in read_summaries(journals):
        plan = summary.plan
        started = restore_time(summary.restore_id)
        if started is None or plan.cluster != cluster:
            continue

        newest_point = max((source.point for source in plan.sources), default="")
        yield ListedRestore(
            target=plan.target,
            restore=summary.restore_id,
            started=started,
            state=_restore_state(summary, holds_lock=summary.path in running),
            is_undo=plan.request.operation == Operation.UNDO,
            is_rehearsal=summary.expires is not None,
            subject=describe_selection(plan.request.only, plan.request.paths),
            state_of=plan.request.at or point_time(newest_point),
            selection=(*(source.source for source in plan.sources), *plan.request.only),
            steps=len(plan.steps),
            done_steps=len(summary.completed_steps),
        )


def list_running_restores(cluster: str) -> tuple[ListedRestore, ...]:
    """Return the restores that are running now. This reads no other journal."""
    restores = list_restores(cluster, _running_journals(cluster, journal_paths()))
    return tuple(restore for restore in restores if restore.state is RestoreState.RUNNING)


def describe_selection(only: Sequence[str], paths: Sequence[str]) -> str:
    """Return the short names for a resolved selection: ``wiki`` for ``manifests/wiki`` and ``volumes/wiki/``."""
    if not only:
        return "everything"

    without_kind = list(dict.fromkeys(name.partition("/")[2].rstrip("/") or name for name in only))
    outermost = [name for name in without_kind if not any(name.startswith(f"{other}/") for other in without_kind)]

    names = join_truncated(outermost, _MAX_NAMED)
    return f"{join_truncated(paths, _MAX_NAMED)} in {names}" if paths else names


def _running_journals(cluster: str, journals: Sequence[Path]) -> list[Path]:
    """Return the journal of the restore that holds the lock, for each locked target of these journals.

    That is the cluster's journal that was written last. It need not be the newest, as an older restore can be resumed.
    """
    running = []
    for target in sorted({path.parent.name for path in journals}):
        if not running_restores(cluster, [target]):
            continue

        with suppress(FileNotFoundError, StopIteration):  # journals may be deleted meanwhile
            last_written_first = sorted(journal_paths(target), key=lambda path: path.stat().st_mtime, reverse=True)
            summaries = read_summaries(last_written_first)
            running.append(next(summary.path for summary in summaries if summary.plan.cluster == cluster))

    return running


def _restore_state(summary: RestoreSummary, *, holds_lock: bool) -> RestoreState:
    if summary.destroyed:
        return RestoreState.REMOVED
    if summary.succeeded:
        return RestoreState.FINISHED
    return RestoreState.RUNNING if holds_lock else RestoreState.UNFINISHED
