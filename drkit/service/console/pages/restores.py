"""The restores that this machine has run or is running, from their journals.

The web console sends these requests to its *worker*, the process that has the keys and runs ``answer``.

A *journal* is the file ``TARGET/RESTORE_ID.jsonl``, in which a restore records its plan and the status of each step.
Each start of the restore, also with ``--resume``, adds an *attempt* to it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar

from drkit.common.errors import NoSuchPoint
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.restore.engine.listing import ListedRestore, RestoreState, list_restores
from drkit.restore.engine.previous_runs import read_restore
from drkit.restore.engine.report import RestoreReport, build_report
from drkit.service.console.request import ConsoleCall, ConsoleRequest, Name
from drkit.steps.restore_journal import AttemptEntry, RestoreHistory
from drkit.steps.restore_summaries import RunStatus, journal_paths

RUNNING = "running"
WAITING = "waiting"

_MAX_LISTED = 30


class RestoreList(Value):
    """The last restores, newest first."""

    restores: tuple[ListedRestore, ...]


class ListRestores(ConsoleRequest[RestoreList]):
    """The last restores and undos."""

    max_age: ClassVar = 2.0

    def answer(self, call: ConsoleCall) -> RestoreList:
        config = call.config()
        newest_journals = journal_paths()[:_MAX_LISTED]
        return RestoreList(restores=tuple(list_restores(config.cluster.name, newest_journals)))


class StepProgress(Value):
    """A step that is ``WAITING``, ``RUNNING`` or has a ``RunStatus``. ``seconds`` is its duration once it has ended."""

    id: str
    title: str
    state: str
    seconds: float | None = None


class RestoreProgress(Value):
    """The steps of a restore while it runs, and after that its report."""

    target: str
    started: Timestamp
    steps: tuple[StepProgress, ...] = ()
    report: RestoreReport | None = None


class ShowRestore(ConsoleRequest[RestoreProgress]):
    """One restore."""

    max_age: ClassVar = 1.0

    target: Name
    restore: Name

    def answer(self, call: ConsoleCall) -> RestoreProgress:
        journals = [path for path in journal_paths(self.target) if path.stem == self.restore]

        # The state is read first. If the restore had ended by then, what is read later includes its report.
        listed = next(list_restores(call.config().cluster.name, journals), None)
        if listed is None:
            raise self._not_started_error()

        history = read_restore(journals[0])
        if not history.entries_of(AttemptEntry):
            raise self._not_started_error()

        report = build_report(history.plan, history)
        progress = RestoreProgress(target=listed.target, started=listed.started)
        if listed.state is RestoreState.RUNNING:
            return progress.replace(steps=tuple(_list_steps(history, report)))
        return progress.replace(report=_prefer_saved_report(report))

    def _not_started_error(self) -> NoSuchPoint:
        return NoSuchPoint(f"no restore {self.restore} to {self.target} was started on this machine")


def _prefer_saved_report(from_journal: RestoreReport) -> RestoreReport:
    """Return the report that the restore has saved. Only that one shows whether drkit now protects the new cluster.

    If the restore was killed, the saved report is missing or outdated. Then return the one from the journal.
    """
    path = from_journal.report.with_suffix(".json")
    saved = StateFile[RestoreReport](path, RestoreReport, default=from_journal).read()

    is_up_to_date = len(saved.attempts) == len(from_journal.attempts)
    return saved if is_up_to_date else from_journal


def _list_steps(history: RestoreHistory, report: RestoreReport) -> Iterator[StepProgress]:
    durations = {step.id: step.seconds for step in report.steps}
    statuses = history.steps

    for step in history.plan.steps:
        status = statuses.get(step.id)
        if status is None:
            state = WAITING
        elif status is RunStatus.STARTED:
            state = RUNNING
        else:
            state = status

        yield StepProgress(id=step.id, title=step.describe(), state=state, seconds=durations.get(step.id))
