"""One attempt at a restore: lock the target, read the journal, run the remaining steps, write the report.

If an archive is unreadable, ``VaultFallback`` repeats the preflight or the step with another vault's copy.

This module also decides which earlier restore ``--resume`` and ``--destroy`` refer to. Those functions take the
target's readable journals, newest first. A later partial restore never hides one that creates servers.
"""

from __future__ import annotations

import errno
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from drkit.common import process, state
from drkit.common.errors import DrkitError, Interrupted, PreflightFailed, RestoreFailed, TargetNotEmpty
from drkit.points import archive_names
from drkit.restore.engine import journal, restore_report
from drkit.restore.engine.executor import PlanExecutor
from drkit.restore.plan.cluster_plan import PROVISION

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager
    from datetime import datetime
    from pathlib import Path

    from drkit.common.clock import Clock
    from drkit.common.progress import Reporter
    from drkit.restore.engine.executor import RestoreWork, StepAction
    from drkit.restore.engine.journal import Journal, RestoreHistory
    from drkit.restore.engine.restore_report import RestoreReport
    from drkit.restore.engine.step_graph import RestorePlan

    PreviousRestore = tuple[Journal, RestoreHistory]


_ONE_SECOND = timedelta(seconds=1)
_UNWRITABLE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})


def execute_plan(
    plan: RestorePlan,
    work: RestoreWork,
    resumed: Journal | None,
    clock: Clock,
    reporter: Reporter,
    save: Callable[[RestoreReport], Path],
) -> RestoreReport:
    """Execute a plan, or resume it where its journal ends.

    Args:
        plan: when resuming, the plan stored in the journal.
        resumed: the journal of the restore to resume.
        save: stores a report and returns its path. It is called for failed attempts too.

    Raises:
        TargetNotEmpty: the target is in use or locked by another restore. Nothing was changed.
        PreflightFailed: a check failed. Nothing was changed.
        DrkitError: a step failed. The journal records the progress.
        Interrupted: a signal was received. The journal records the progress.
    """
    started, start = clock.now(), clock.monotonic()
    with lock_target(plan.target):
        history = _load_history(plan, resumed)
        restore_id = _new_id(plan.target, started) if resumed is None else resumed.restore
        with work.prepare(restore_id, history) as actions:
            _require_actions(plan, actions)
            with _add_resume_hint(plan):
                restore_journal = resumed or journal.create_journal(
                    archive_names.slug(plan.target), restore_id, plan.as_json()
                )
                attempt = journal.Attempt(restore_journal, clock, history.attempts + 1, started, start)
                try:
                    PlanExecutor(plan.steps, actions, attempt, history, reporter).run()
                    attempt.write(status=journal.FINISHED)
                except KeyboardInterrupt:
                    process.stop_all()
                    raise
                finally:
                    result = _report_from_journal(plan, restore_journal)
                    _try_save_report(result, save, reporter)
    return result


@contextmanager
def _add_resume_hint(plan: RestorePlan) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        raise Interrupted("interrupted; all running steps have stopped", resume_hint(plan)) from None
    except DrkitError as error:
        if "--resume" not in error.hint:
            error.hint = "\n".join(filter(None, (error.hint, resume_hint(plan))))
        raise
    except OSError as error:
        if error.errno not in _UNWRITABLE_ERRNOS:
            raise
        raise RestoreFailed(
            f"{error.filename or journal.journal_directory(archive_names.slug(plan.target))}: {error.strerror}",
            f"free up disk space, then {resume_hint(plan)}",
        ) from error


def _new_id(target: str, started: datetime) -> str:
    """Return an id that sorts after all earlier restores to the target, even if the clock went backwards.

    ``--resume`` and ``--destroy`` rely on that order. The id is in lower case, as labels require.
    """
    newest = journal.latest_journal(archive_names.slug(target))
    last = None if newest is None else archive_names.point_time(newest.restore.upper())
    if last is not None and started - last < _ONE_SECOND:
        started = last + _ONE_SECOND
    return archive_names.new_point_id(started).lower()


def _try_save_report(result: RestoreReport, save: Callable[[RestoreReport], Path], reporter: Reporter) -> None:
    """Save the report, and only warn if that fails: a full disk must not fail a finished restore."""
    try:
        reporter.note(f"report: {save(result)}")
    except OSError as error:
        reporter.warn(f"the report could not be written: {error}")


def _report_from_journal(plan: RestorePlan, restore_journal: Journal) -> RestoreReport:
    history = journal.read_journal(restore_journal)
    assert history is not None  # noqa: S101 - the plan was written first
    return restore_report.build_report(plan, history, restore_journal.restore)


def resume_hint(plan: RestorePlan) -> str:
    """Return the hint that shows how to resume the restore."""
    return f"continue with: drkit restore --to {plan.target} --resume"


def lock_target(target: str) -> AbstractContextManager[None]:
    """Lock the target against other restores on this machine.

    Raises:
        TargetNotEmpty: another restore holds the lock.
    """
    return state.exclusive_lock(
        _lock_name(target),
        "drkit restore",
        0,
        lambda holder: TargetNotEmpty(f"target {target} is being restored by {holder}", "wait for it to finish"),
        lambda _: None,
    )


def running_restores(targets: Iterable[str]) -> list[str]:
    """Describe the restores to these targets that are running on this machine."""
    holders = ((target, state.lock_holder(_lock_name(target))) for target in targets)
    return [f"target {target}, by {holder}" for target, holder in holders if holder is not None]


def _lock_name(target: str) -> str:
    return f"restore-{archive_names.slug(target)}"


def _load_history(plan: RestorePlan, resumed: Journal | None) -> RestoreHistory:
    """Read the records of earlier attempts. The caller holds the target's lock."""
    history = journal.RestoreHistory(plan.as_json()) if resumed is None else journal.read_journal(resumed)
    if history is None or history.finished:
        raise PreflightFailed(f"the restore to {plan.target} has already finished", "see its report")
    return history


def _require_actions(plan: RestorePlan, actions: Mapping[str, StepAction]) -> None:
    unknown = sorted({step.action for step in plan.steps} - actions.keys())
    if unknown:
        raise PreflightFailed(
            f"this version of drkit cannot execute these planned steps: {', '.join(unknown)}; nothing was changed",
            "show the steps with --plan",
        )


def find_resumable(restores: Iterable[PreviousRestore]) -> PreviousRestore | None:
    """Return the restore that ``--resume`` continues: the newest unfinished one, unless it was superseded."""
    for index, (previous, history) in enumerate(restores):
        if index and not _creates_servers(history):
            continue
        if not history.finished:
            return previous, history
        if _creates_servers(history):
            return None
    return None


def find_destroyable(restores: Sequence[PreviousRestore]) -> PreviousRestore | None:
    """Return the restore that ``--destroy`` deletes: the latest that created servers, then incomplete ones.

    An older successful restore is never chosen, so running ``--destroy`` twice cannot delete the live cluster.
    """
    rebuilds = [previous for previous in restores if _creates_servers(previous[1])] or list(restores[:1])
    if not rebuilds:
        return None
    if not rebuilds[0][1].removed:
        return rebuilds[0]
    return next((previous for previous in rebuilds if is_incomplete(previous[1])), rebuilds[0])


def find_conflicting(restores: Iterable[PreviousRestore]) -> PreviousRestore | None:
    """Return a restore that left an incomplete cluster whose names a new restore would need."""
    rebuilds = (previous for previous in restores if _creates_servers(previous[1]) and not previous[1].expires)
    last = next(rebuilds, None)
    return last if last is not None and is_incomplete(last[1]) else None


def is_incomplete(history: RestoreHistory) -> bool:
    """Return whether a restore, or its deletion, was started but not completed."""
    if history.finished:
        return history.destroyed and not history.removed
    return bool(history.steps)


def _creates_servers(history: RestoreHistory) -> bool:
    return any(step.get("action") == PROVISION for step in history.plan.get("steps") or ())
