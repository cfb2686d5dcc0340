"""One attempt at a restore: lock the target, read the journal, run the remaining steps, write the report.

If an archive is unreadable, ``VaultFallback`` repeats the preflight or the step with another vault's copy.

This module also decides which earlier restore ``--resume`` and ``--destroy`` refer to. Those functions take the
target's readable journals, newest first. A later partial restore never hides one that creates servers.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

from drkit.common import process, state
from drkit.common.clock import Clock
from drkit.common.errors import DrkitError, Interrupted, PreflightFailed, RestoreFailed, TargetNotEmpty
from drkit.common.progress import Reporter
from drkit.restore import restore_report
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.cluster_plan import PROVISION
from drkit.restore.restore_report import RestoreReport
from drkit.sources.postgres.restore import database_plan
from drkit.steps import restore_journal as journal
from drkit.steps.executor import PlanExecutor, RestoreWork, StepAction, StepCall
from drkit.steps.restore_journal import Journal, RestoreHistory
from drkit.steps.step_graph import RestorePlan
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.point import SourceCopies

_ONE_SECOND = timedelta(seconds=1)
_UNWRITABLE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})


_LOADING_ACTIONS = frozenset(
    {
        database_plan.LOAD,
        f"{cluster_plan.POD_PREFIX}{database_plan.LOAD}",
        cluster_plan.LOAD_VOLUME,
        cluster_plan.MERGE_FILES,
        cluster_plan.LOAD_DUMP,
        cluster_plan.DATASTORE,
    }
)
"""Actions after which the target holds one particular copy, and the archive is not needed again."""


PreviousRestore = tuple[Journal, RestoreHistory]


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
        if "without --resume" not in error.hint:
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


class VaultFallback:
    """A ``RestoreWork`` wrapper that retries with another vault's copy of an unreadable archive.

    Args:
        work: looks its sources up in ``copies`` each time it needs one.
        copies: the copies that may be read.
        all_copies: every copy in the descriptors. One that an earlier attempt loaded may be unavailable by now.
    """

    def __init__(
        self, work: RestoreWork, copies: SourceCopies, all_copies: Sequence[SourceEntry], reporter: Reporter
    ) -> None:
        self._work, self._copies, self._all_copies, self._reporter = work, copies, all_copies, reporter
        self._lock = threading.Lock()
        self._recorded: dict[str, str] = {}
        self._unrecorded_warnings: list[str] = []

    @contextmanager
    def prepare(self, restore_id: str, history: RestoreHistory) -> Iterator[Mapping[str, StepAction]]:
        self._resume(history)
        with ExitStack() as stack:
            actions = self._copies.with_fallback(
                lambda: stack.enter_context(self._work.prepare(restore_id, history)), self._warn
            )
            yield {name: replace(action, run=partial(self._run, action)) for name, action in actions.items()}

    def _resume(self, history: RestoreHistory) -> None:
        """Select the earlier attempt's copies: loaded data only matches the fingerprint of its own copy."""
        statuses, used = history.steps, history.copies
        loaded = {
            step["details"]["source"]
            for step in history.plan["steps"]
            if step["action"] in _LOADING_ACTIONS and statuses.get(step["id"]) == journal.DONE
        }
        for entry in self._all_copies:
            if used.get(entry.name) == entry.vault and (entry.name in loaded or self._copies.is_usable(entry)):
                self._copies.use(entry)

    def _run(self, action: StepAction, call: StepCall) -> Mapping[str, Any] | None:
        def attempt() -> Mapping[str, Any] | None:
            self._record(call)
            call.unrestored.clear()
            try:
                return action.run(call)
            finally:
                call.is_retry = True  # the next attempt has to clean up after this one

        return self._copies.with_fallback(attempt, self._warn)

    def _warn(self, message: str) -> None:
        self._reporter.warn(message)
        with self._lock:
            self._unrecorded_warnings.append(message)  # there is no journal yet during the preflight

    def _record(self, call: StepCall) -> None:
        with self._lock:
            while self._unrecorded_warnings:
                call.warn(self._unrecorded_warnings.pop(0))
            in_use = {name: entry.vault for name, entry in self._copies.items()}
            if in_use != self._recorded:
                call.record_copies(in_use)
                self._recorded = in_use
