"""One attempt at a restore: lock the target, run the remaining steps with a journal, and write the report.

The *journal* is the file in which all attempts of one restore record their steps. ``--resume`` starts another attempt.

If databases come from the archived WAL, the first plan is *provisional*. The caller runs ``Attempt.recover``, which
replays the WAL on this machine, and plans again with the result. ``Attempt.execute`` runs the final plan.
"""

from __future__ import annotations

import errno
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from datetime import UTC, datetime, timedelta

from drkit.backup.prune.run import remove_unused_recoveries
from drkit.common import process
from drkit.common.errors import DrkitError, Interrupted, PreflightFailed, RestoreFailed, TargetNotEmpty
from drkit.common.progress import Reporter
from drkit.common.state_files import Journal
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.report import RestoreReport, build_report
from drkit.restore.engine.report_output import prepare_report_page, save_report
from drkit.restore.engine.waiting_pods import report_waiting_pods
from drkit.restore.workloads.save_sources import carry_over
from drkit.steps.base import RecoveryStep, RestoreContext, RestorePlan, Step
from drkit.steps.by_hand import check_done
from drkit.steps.consent import Consent, LossEntry
from drkit.steps.executor import PlanExecutor
from drkit.steps.restore_journal import (
    AttemptEntry,
    PlanEntry,
    RestoreEntry,
    RestoreHistory,
    StatusEntry,
    open_journal,
    read_history,
)
from drkit.steps.restore_summaries import RunStatus, journal_paths, read_summary, restore_time
from drkit.steps.target_lock import lock_target
from drkit.vault.points import archive_names

_ONE_SECOND = timedelta(seconds=1)
_UNWRITABLE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS})


@contextmanager
def start_attempt(backups: Backups, target: str, *, resumed: str = "", reverts: bool = False) -> Iterator[Attempt]:
    """Yield the first attempt of a new restore, or the next one of the restore with the id ``resumed``.

    Args:
        reverts: the attempt takes that restore back, which may have finished.

    Raises:
        TargetNotEmpty: another restore holds the target's lock.
        PreflightFailed: the resumed restore has finished in the meantime.
    """
    with lock_target(backups.config.cluster.name, target), ExitStack() as stack:
        stack.callback(remove_unused_recoveries)
        journal = open_journal(target, resumed or _new_id(target, datetime.now(UTC)))
        earlier = read_history(journal.path) if resumed else RestoreHistory(journal.path.stem, ())

        summary = read_summary(journal.path) if resumed else None
        if summary and summary.finished and not reverts:
            raise PreflightFailed(f"the restore to {target} has already finished", "see its report")

        attempt = Attempt(backups, journal, earlier, stack)
        try:
            yield attempt
        except DrkitError as error:
            # A restore that is refused after its recovery from the WAL has a journal, but has changed nothing. As
            # the newest one, that journal would hide an interrupted restore that occupies the target.
            # A resumed restore keeps its journal for another attempt, unless the target is occupied.
            if attempt.has_only_recovered and (not resumed or isinstance(error, TargetNotEmpty)):
                journal.path.unlink()
            raise


class Attempt:
    """One run of a restore. It writes nothing to the journal before its first step.

    Args:
        earlier: the entries of the attempts before this one.
        stack: closes the steps' connections and temporary files when the attempt ends.
    """

    def __init__(
        self, backups: Backups, journal: Journal[RestoreEntry], earlier: RestoreHistory, stack: ExitStack
    ) -> None:
        self._backups = backups
        self._journal = journal
        self._earlier = earlier
        self._stack = stack
        self._entries = list(earlier.entries)

        # The RTO includes the time to open the vaults and to plan.
        self._start = backups.started
        elapsed = timedelta(seconds=time.monotonic() - self._start)
        self._start_entry = AttemptEntry(at=datetime.now(UTC) - elapsed)

        self._recoveries: list[RecoveryStep] = []
        self.has_only_recovered = False
        """The recovery is done, and no step has touched the target yet."""

    def recover(self, plan: RestorePlan) -> None:
        """Run the recovery steps of a provisional plan, and add their points to the backups."""
        # The plan's sources are only a forecast, so their archives are not opened.
        context = self._context(plan.replace(sources=()))
        with self._recording(plan):
            self._backups.recover(context, self._record)

        self._recoveries = plan.recovery_steps
        self.has_only_recovered = True

    def execute(
        self, plan: RestorePlan, protection: Callable[[RestoreContext], AbstractContextManager[object]] = nullcontext
    ) -> RestoreReport:
        """Run the preflight checks and, inside ``protection``, the remaining steps. A failed attempt gets a report too.

        Args:
            protection: with this, an undo stops the writers and saves the live data. It is entered after the preflight.
        """
        plan = plan.after(self._recoveries)  # those steps are done, but the report has to list them
        check_done(plan, self._earlier.steps)

        for warning in (*plan.warnings, *plan.risks):
            self._backups.reporter.warn(warning)
        for step in plan.manual_steps:
            self._backups.reporter.warn(f"manual step: {step.message}")

        context = self._context(plan)
        executor = PlanExecutor(context, self._record, report_waiting_pods)
        self._check(executor)

        prepare_report_page()
        with protection(context), self._recording(plan):
            self._close_consent(context.consent)
            self.has_only_recovered = False
            try:
                executor.run(plan.steps)
                self._record(StatusEntry(status=RunStatus.FINISHED))
            finally:
                report = build_report(plan, read_history(self._journal.path))  # the file has the secrets masked
                _try_save_report(report, self._backups.reporter)

        return report

    def _check(self, executor: PlanExecutor) -> None:
        """Run the preflight. If it names a loss in a resumed restore, record that, so that the user can accept it."""
        try:
            executor.preflight()
        except DrkitError as error:
            if error.loss_ids and self._earlier.entries:
                self._record(LossEntry(loss_ids=error.loss_ids, is_accepted=False))
            raise

    def _close_consent(self, consent: Consent) -> None:
        if consent.is_open and consent.accepted:
            self._record(LossEntry(loss_ids=tuple(sorted(consent.accepted)), is_accepted=True))
        consent.is_open = False

    def revert(self, first: Sequence[Step] = (), *, ends_restore: bool = True) -> RestoreHistory:
        """Run the steps ``first``, play the recorded changes backwards, and return the journal.

        Args:
            ends_restore: from here on, the restore cannot be resumed.
        """
        context = self._backups.reverting(self.history, self._stack, first)
        executor = PlanExecutor(context, self._record)
        executor.preflight()

        if ends_restore:
            self._record(StatusEntry(status=RunStatus.DESTROYED))
        executor.run(context.plan.steps)
        if ends_restore:
            self._record(StatusEntry(status=RunStatus.REMOVED))

        return self.history

    @property
    def history(self) -> RestoreHistory:
        """The journal, with the entries of this attempt."""
        return RestoreHistory(self._earlier.restore_id, tuple(self._entries))

    def _context(self, plan: RestorePlan) -> RestoreContext:
        context = self._backups.continued(self._earlier, plan, self._stack)
        context.results = self.history.results  # these include this attempt's recovery

        if self._earlier.source_vaults:
            self._stay_with_earlier_vaults(context)

        for saved in context.saves:
            if saved.point and saved.is_carried_over:
                carry_over(context, self._backups.descriptor(self._backups.catalog.find(saved.point)))
        return context

    def _stay_with_earlier_vaults(self, context: RestoreContext) -> None:
        """Read each source from the same vault as the last attempt did, if possible.

        Loaded data matches only the fingerprint of the archive that it came from. So a loaded source stays with its
        vault even if that is unavailable by now.
        """
        loaded = {step.source for step in context.plan.steps if step.loads_source and step.id in context.results}
        earlier_vaults = self._earlier.source_vaults

        for choice in self._backups.planned(context.plan):
            for entry in self._backups.all_entries(choice):
                was_used = earlier_vaults.get(entry.name) == entry.vault
                if was_used and (entry.name in loaded or context.sources.is_usable(entry)):
                    context.sources.use(entry)

    @contextmanager
    def _recording(self, plan: RestorePlan) -> Iterator[None]:
        """Record the plan and the start of the attempt. From here on, every error says how to resume."""
        resume_hint = f"continue with: {plan.resume_command}"
        if plan.request.temporary:
            resume_hint = "run the command again; --keep leaves the machines for a closer look"

        try:
            if not self._entries or self.history.plan.is_provisional:
                self._record(PlanEntry(plan=plan))
            if self._start_entry not in self._entries:
                self._record(self._start_entry)

            yield
        except KeyboardInterrupt:
            process.stop_all()
            hint = "\n".join([resume_hint, *self._give_up_hints(plan)])
            raise Interrupted("interrupted; all running steps have stopped", hint, explains_resume=True) from None
        except DrkitError as error:
            if plan.can_resume_after(error) and not error.explains_resume:
                error.add_hint(resume_hint)
                error.explains_resume = True
            raise
        except OSError as error:
            if error.errno not in _UNWRITABLE_ERRNOS:
                raise

            path = error.filename or self._journal.path.parent
            hint = f"free up disk space, then {resume_hint}"
            raise RestoreFailed(f"{path}: {error.strerror}", hint, explains_resume=True) from error

    def _give_up_hints(self, plan: RestorePlan) -> list[str]:
        """Offer to go on without the sources that were loading: the user may have interrupted because one hangs."""
        if plan.request.temporary:
            return []

        stopped = self.history.stopped
        sources: list[str] = []
        for step in plan.steps:
            if step.can_be_given_up and step.id in stopped:
                sources += step.sources_at_stake(plan)

        return [f"to go on without {name}, add: --give-up {shlex.quote(name)}" for name in dict.fromkeys(sources)]

    def _record(self, entry: RestoreEntry) -> None:
        if isinstance(entry, StatusEntry):
            entry = entry.replace(since=round(time.monotonic() - self._start, 3))

        self._journal.append(entry)
        self._entries.append(entry)


def _new_id(target: str, started: datetime) -> str:
    """Return an id that sorts after all earlier restores to the target, even if the clock went backwards.

    ``previous_runs`` relies on that order. The id is in lower case, as labels require.
    """
    journals = journal_paths(target)
    last_started = restore_time(journals[0].stem) if journals else None
    if last_started:
        started = max(started, last_started + _ONE_SECOND)

    return archive_names.new_point_id(started).lower()


def _try_save_report(report: RestoreReport, reporter: Reporter) -> None:
    """Save the report, and only warn if that fails: a full disk must not fail a finished restore."""
    try:
        save_report(report)
    except OSError as error:
        reporter.warn(f"the report could not be written: {error}")
    else:
        reporter.note(f"report: {report.report}")
