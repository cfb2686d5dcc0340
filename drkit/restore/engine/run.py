"""One attempt at a restore: lock the target, read the journal, run the remaining steps, write the report.

This module also decides which earlier restore ``--resume`` and ``--destroy`` refer to. Those functions take the
target's readable journals, newest first. A later partial restore never hides one that creates servers.
"""

from __future__ import annotations

import errno
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from drkit import process, state
from drkit.errors import DrkitError, Interrupted, PreflightFailed, RestoreFailed, TargetNotEmpty
from drkit.points import names
from drkit.restore.engine import journal, report
from drkit.restore.engine.execution import Execution

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from contextlib import AbstractContextManager
    from datetime import datetime
    from pathlib import Path

    from drkit.clock import Clock
    from drkit.observe.progress import Reporter
    from drkit.restore.engine.action import Action, Work
    from drkit.restore.engine.journal import History, Journal
    from drkit.restore.engine.plan import Plan
    from drkit.restore.engine.report import Report

_ONE_SECOND = timedelta(seconds=1)
_NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})


def execute(
    plan: Plan,
    work: Work,
    resumed: Journal | None,
    clock: Clock,
    reporter: Reporter,
    keep: Callable[[Report], Path],
) -> Report:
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
    with hold(plan.target):
        history = _history(plan, resumed)
        restore_id = _new_id(plan.target, started) if resumed is None else resumed.restore
        with work.prepared(restore_id, history) as actions:
            _see_actions(plan, actions)
            with _going_on(plan):
                restore_journal = resumed or journal.begin(names.slug(plan.target), restore_id, plan.as_json())
                attempt = journal.Attempt(restore_journal, clock, history.attempts + 1, started, start)
                try:
                    Execution(plan.steps, actions, attempt, history, reporter).run()
                    attempt.write(status=journal.FINISHED)
                except KeyboardInterrupt:
                    process.stop_all()
                    raise
                finally:
                    result = _report(plan, restore_journal)
                    _keep(result, keep, reporter)
    return result


@contextmanager
def _going_on(plan: Plan) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        raise Interrupted("interrupted; all running steps have stopped", resume_hint(plan)) from None
    except DrkitError as error:
        if "--resume" not in error.hint:
            error.hint = "\n".join(filter(None, (error.hint, resume_hint(plan))))
        raise
    except OSError as error:
        if error.errno not in _NO_ROOM:
            raise
        raise RestoreFailed(
            f"{error.filename or journal.directory(names.slug(plan.target))}: {error.strerror}",
            f"free up disk space, then {resume_hint(plan)}",
        ) from error


def _new_id(target: str, started: datetime) -> str:
    """Return an id that sorts after all earlier restores to the target, even if the clock went backwards.

    ``--resume`` and ``--destroy`` rely on that order. The id is in lower case, as labels require.
    """
    newest = journal.newest(names.slug(target))
    last = None if newest is None else names.time_of(newest.restore.upper())
    if last is not None and started - last < _ONE_SECOND:
        started = last + _ONE_SECOND
    return names.new_point(started).lower()


def _keep(written: Report, keep: Callable[[Report], Path], reporter: Reporter) -> None:
    """Save the report, and only warn if that fails: a full disk must not fail a finished restore."""
    try:
        reporter.note(f"report: {keep(written)}")
    except OSError as error:
        reporter.warn(f"the report could not be written: {error}")


def _report(plan: Plan, begun: Journal) -> Report:
    history = journal.read(begun)
    assert history is not None  # noqa: S101 - the plan was written first
    return report.of(plan, history, begun.restore)


def resume_hint(plan: Plan) -> str:
    """Return the hint that shows how to resume the restore."""
    return f"continue with: drkit restore --to {plan.target} --resume"


def hold(target: str) -> AbstractContextManager[None]:
    """Lock the target against other restores on this machine.

    Raises:
        TargetNotEmpty: another restore holds the lock.
    """
    return state.exclusive(
        _lock(target),
        "drkit restore",
        0,
        lambda holder: TargetNotEmpty(f"target {target} is being restored by {holder}", "wait for it to finish"),
        lambda _: None,
    )


def at_work(targets: Iterable[str]) -> list[str]:
    """Describe the restores to these targets that are running on this machine."""
    holders = ((target, state.holder(_lock(target))) for target in targets)
    return [f"target {target}, by {holder}" for target, holder in holders if holder is not None]


def _lock(target: str) -> str:
    return f"restore-{names.slug(target)}"


def _history(plan: Plan, resumed: Journal | None) -> History:
    """Read the records of earlier attempts. The caller holds the target's lock."""
    history = journal.History(plan.as_json()) if resumed is None else journal.read(resumed)
    if history is None or history.finished:
        raise PreflightFailed(f"the restore to {plan.target} has already finished", "see its report")
    return history


def _see_actions(plan: Plan, actions: Mapping[str, Action]) -> None:
    unknown = sorted({step.action for step in plan.steps} - actions.keys())
    if unknown:
        raise PreflightFailed(
            f"this version of drkit cannot execute these planned steps: {', '.join(unknown)}; "
            "nothing was changed",
            "show the steps with --plan",
        )
