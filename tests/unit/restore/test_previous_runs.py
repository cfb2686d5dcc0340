"""Choosing among several previous restores to the same target."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from drkit.common.errors import PreflightFailed
from drkit.common.values import from_document, to_document
from drkit.restore.engine.previous_runs import find_conflicting, find_destroyable, find_resumable, read_previous
from drkit.restore.rehearsal.removal import list_rehearsals
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.restore_journal import StatusEntry, read_history, record_status
from drkit.steps.restore_summaries import PlanSummary, RestoreSummary, RunStatus, points_in_use
from drkit.steps.results import RecoveredPoints
from tests.support.restore.step_runner import MACHINE, RESTORE_ID, FakeStep, make_config, make_plan, write_journal


def previous_restore(name: str, *statuses: RunStatus, builds: bool = True, expires: str = "") -> RestoreSummary:
    """Return a restore whose journal has these statuses, first of its step and then of the restore."""
    plan = make_plan(expires=expires or None).replace(machines=(MACHINE,) if builds else ())
    return RestoreSummary(
        path=Path(name),
        plan=from_document(PlanSummary, to_document(plan)),
        statuses=frozenset(statuses),
        completed_steps=frozenset(),
        results={},
        old_records=(),
        last_active=None,
    )


def name(found: RestoreSummary | None) -> str:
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
    newest_first: list[RestoreSummary], resumed: str, removed: str, conflicting: str
) -> None:
    """A database restore hides no unfinished cluster, and a repeated teardown spares a complete one."""
    assert name(find_resumable(newest_first)) == resumed
    assert name(find_destroyable(newest_first)) == removed
    assert name(find_conflicting(newest_first)) == conflicting


@pytest.mark.parametrize("renamed", ["FakeStep", "RecoveredPoints", "old_is_dead"])
def test_restore_of_another_version_keeps_its_points_and_can_be_removed(renamed: str) -> None:
    plan = make_plan(FakeStep(name="a"), expires="2026-03-01T12:00:00Z")
    plan = plan.replace(machines=(MACHINE,), sources=(PlannedSource("database/a", "stored", 0, 0),))
    done = StatusEntry(step="a", status=RunStatus.DONE, result=RecoveredPoints(recovered_points=("recovered",)))
    path = write_journal(plan, done).path
    path.write_text(path.read_text().replace(renamed, "unknown"))
    with pytest.raises(PreflightFailed, match="another version"):
        read_history(path)

    assert points_in_use(datetime(2026, 1, 1, tzinfo=UTC)) == {"stored", "recovered"}
    assert [item.restore for item in list_rehearsals(make_config()).rehearsals] == [RESTORE_ID]
    restore = find_destroyable(read_previous(make_config(), plan.target, strict=True))
    assert restore
    assert restore.completed_steps == {"a"}
    record_status(restore, RunStatus.REMOVED)
    assert not list_rehearsals(make_config()).rehearsals


def test_no_older_restore_takes_the_place_of_an_unreadable_one() -> None:
    write_journal(make_plan()).path.write_text('{"plan": {}}')
    with pytest.raises(PreflightFailed, match="another version"):
        read_previous(make_config(), "new", strict=True)
