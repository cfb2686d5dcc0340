"""Choosing among several previous restores to the same target."""

from __future__ import annotations

import pytest

from drkit.restore.previous_restores import find_conflicting, find_destroyable, find_resumable
from drkit.steps.restore_journal import PlanEntry, RestoreHistory, RunStatus, StatusEntry
from tests.support.restore.step_runner import MACHINE, make_plan


def previous_restore(name: str, *statuses: RunStatus, builds: bool = True, expires: str = "") -> RestoreHistory:
    """Return a restore whose journal has these statuses, first of its step and then of the restore."""
    plan = make_plan(expires=expires or None).replace(machines=(MACHINE,) if builds else ())
    entries = (
        StatusEntry(step="a" if status in {RunStatus.STARTED, RunStatus.DONE} else "", status=status)
        for status in statuses
    )
    return RestoreHistory(name, (PlanEntry(plan=plan), *entries))


def name(found: RestoreHistory | None) -> str:
    """Return the id of the selected restore, or an empty string."""
    return "" if found is None else found.restore_id


COMPLETE = previous_restore("complete", RunStatus.DONE, RunStatus.FINISHED)
UNFINISHED = previous_restore("half", RunStatus.STARTED)
PARTLY_DELETED = previous_restore("partly-deleted", RunStatus.STARTED, RunStatus.DESTROYED)
DELETED = previous_restore("deleted", RunStatus.STARTED, RunStatus.DESTROYED, RunStatus.REMOVED)
DATABASE_ONLY = previous_restore("small", RunStatus.DONE, RunStatus.FINISHED, builds=False)
UNFINISHED_DATABASE_ONLY = previous_restore("small-half", RunStatus.STARTED, builds=False)
REHEARSAL = previous_restore("rehearsal", RunStatus.DONE, RunStatus.FINISHED, expires="2026-03-01T12:00:00Z")
DELETED_REHEARSAL = previous_restore(
    "rehearsed", RunStatus.DONE, RunStatus.FINISHED, RunStatus.REMOVED, expires="2026-03-01T12:00:00Z"
)


@pytest.mark.parametrize(
    ("newest_first", "resumed", "removed", "conflicting"),
    [
        ([], "", "", ""),
        ([UNFINISHED], "half", "half", "half"),
        ([COMPLETE, UNFINISHED], "", "complete", ""),
        ([DATABASE_ONLY, UNFINISHED], "half", "half", "half"),
        ([UNFINISHED_DATABASE_ONLY, UNFINISHED], "small-half", "half", "half"),
        ([DATABASE_ONLY, COMPLETE], "", "complete", ""),
        ([DATABASE_ONLY, UNFINISHED_DATABASE_ONLY], "", "small", ""),
        ([PARTLY_DELETED, COMPLETE], "", "partly-deleted", "partly-deleted"),
        ([DELETED, COMPLETE], "", "deleted", ""),
        ([DELETED, UNFINISHED], "", "half", ""),
        ([REHEARSAL, UNFINISHED], "", "rehearsal", "half"),
        ([DELETED_REHEARSAL, COMPLETE], "", "rehearsed", ""),
        ([DELETED_REHEARSAL, UNFINISHED], "", "half", "half"),
    ],
)
def test_selection_of_resumable_removable_and_blocking_restores(
    newest_first: list[RestoreHistory], resumed: str, removed: str, conflicting: str
) -> None:
    """A database restore hides no unfinished cluster, and a repeated teardown spares a complete one."""
    assert name(find_resumable(newest_first)) == resumed
    assert name(find_destroyable(newest_first)) == removed
    assert name(find_conflicting(newest_first)) == conflicting
