"""Choosing among several previous restores to the same target."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from drkit.restore import attempt
from drkit.steps.restore_journal import DESTROYED, DONE, FINISHED, REMOVED, STARTED, Journal, RestoreHistory


def previous_restore(
    name: str, *statuses: str, builds: bool = True, expires: str = ""
) -> tuple[Journal, RestoreHistory]:
    """Return a restore whose journal has these statuses, first of its step and then of the restore."""
    steps = [{"id": "server a" if builds else "load a", "action": "server" if builds else "load"}]
    records: list[dict[str, Any]] = [
        {"step": steps[0]["id"], "status": status} if status in {STARTED, DONE} else {"status": status}
        for status in statuses
    ]
    return Journal(Path(f"{name}.jsonl")), RestoreHistory(
        {"steps": steps, "sources": [], "request": {"expires": expires}}, tuple(records)
    )


def name(found: tuple[Journal, RestoreHistory] | None) -> str:
    """Return the id of the selected restore, or an empty string."""
    return "" if found is None else found[0].restore


COMPLETE = previous_restore("complete", DONE, FINISHED)
UNFINISHED = previous_restore("half", STARTED)
PARTLY_DELETED = previous_restore("partly-deleted", STARTED, DESTROYED)
DELETED = previous_restore("deleted", STARTED, DESTROYED, REMOVED)
DATABASE_ONLY = previous_restore("small", DONE, FINISHED, builds=False)
UNFINISHED_DATABASE_ONLY = previous_restore("small-half", STARTED, builds=False)
REHEARSAL = previous_restore("rehearsal", DONE, FINISHED, expires="2026-03-01T12:00:00Z")
DELETED_REHEARSAL = previous_restore("rehearsed", DONE, FINISHED, REMOVED, expires="2026-03-01T12:00:00Z")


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
    newest_first: list[tuple[Journal, RestoreHistory]], resumed: str, removed: str, conflicting: str
) -> None:
    """A database restore hides no unfinished cluster, and a repeated ``--destroy`` spares a complete one."""
    assert name(attempt.find_resumable(newest_first)) == resumed
    assert name(attempt.find_destroyable(newest_first)) == removed
    assert name(attempt.find_conflicting(newest_first)) == conflicting
