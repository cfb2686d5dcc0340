"""The restores that this machine has run or is running, from their journals."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

from drkit.common.errors import NoSuchPoint, PreflightFailed
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.config.model import Config
from drkit.restore.report import RestoreReport, build_report
from drkit.steps.restore_journal import AttemptEntry, RestoreHistory, read_history
from drkit.steps.restore_summaries import RunStatus, journal_paths, read_summaries
from drkit.steps.target_lock import running_restores
from drkit.vault.points.archive_names import point_time
from drkit.web.console_request import ConsoleCall, ConsoleRequest, Name

RUNNING = "running"
FINISHED = "finished"
UNFINISHED = "not finished"
REMOVED = "removed"
WAITING = "waiting"
_MAX_LISTED = 30


class ListedRestore(Value):
    """A restore, and whether it is ``RUNNING``, ``FINISHED``, ``UNFINISHED`` or ``REMOVED``."""

    target: str
    restore: str
    started: Timestamp
    state: str


class RestoreList(Value):
    """The last restores, newest first."""

    restores: tuple[ListedRestore, ...]


class ListRestores(ConsoleRequest[RestoreList]):
    """The last restores and undos."""

    max_age: ClassVar = 2.0

    def answer(self, call: ConsoleCall) -> RestoreList:
        return RestoreList(restores=tuple(list_restores(call.config(), journal_paths()[:_MAX_LISTED])))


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
        paths = [path for path in journal_paths(self.target) if path.stem == self.restore]
        listed = next(list_restores(call.config(), paths), None)  # first: a restore that has ended has its report
        if listed is None or not (history := read_history(paths[0])).entries_of(AttemptEntry):
            raise NoSuchPoint(f"no restore {self.restore} to {self.target} was started on this machine")
        report = build_report(history.plan, history)
        progress = RestoreProgress(**dict(listed))
        if listed.state == RUNNING:
            return progress.replace(steps=tuple(_list_steps(history, report)))
        # The saved report also has the adoption. It is missing or outdated if the restore was killed.
        saved = StateFile[RestoreReport](report.report.with_suffix(".json"), RestoreReport, default=report).read()
        return progress.replace(report=saved if len(saved.attempts) == len(report.attempts) else report)


def list_restores(config: Config, journals: list[Path]) -> Iterator[ListedRestore]:
    """Yield the restores of this cluster among the journals."""
    locked = {path for target in {path.parent.name for path in journals} for path in _running_journal(target)}
    for summary in read_summaries(journals):
        started = point_time(summary.restore_id.upper())
        if started and summary.plan.cluster == config.cluster.name:
            ended = REMOVED if summary.destroyed else FINISHED if summary.succeeded else UNFINISHED
            yield ListedRestore(
                target=summary.plan.target,
                restore=summary.restore_id,
                started=started,
                state=RUNNING if summary.path in locked and ended == UNFINISHED else ended,
            )


def _running_journal(target: str) -> Iterator[Path]:
    """Yield the journal that was written last, if a restore holds the target's lock. It may be a resumed one."""
    with suppress(FileNotFoundError, PreflightFailed, ValueError):
        if running_restores([target]):
            yield max(journal_paths(target), key=lambda path: path.stat().st_mtime)


def _list_steps(history: RestoreHistory, report: RestoreReport) -> Iterator[StepProgress]:
    durations = {step.id: step.seconds for step in report.steps}
    statuses = history.steps
    for step in history.plan.steps:
        status = statuses.get(step.id)
        state = WAITING if status is None else RUNNING if status is RunStatus.STARTED else status
        yield StepProgress(id=step.id, title=step.describe(), state=state, seconds=durations.get(step.id))
