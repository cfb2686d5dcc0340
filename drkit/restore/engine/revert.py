"""The one revert: it plays the changes in a restore's journal backwards.

Before a step changes a living system, it records the step that takes the change back. Those steps run like any others,
in a further attempt. So each has its stakes, which save what it replaces, and an interrupted revert can be repeated.
"""

from collections.abc import Sequence
from contextlib import ExitStack

from drkit.restore.engine.attempt import start_attempt
from drkit.restore.engine.open_backups import Backups
from drkit.steps.base import Step
from drkit.steps.executor import PlanExecutor
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.results import StepMessage


def check_revert(backups: Backups, history: RestoreHistory) -> None:
    """Raise ``PreflightFailed`` if the changes cannot be taken back. Nothing is changed."""
    with ExitStack() as stack:
        PlanExecutor(backups.reverting(history, stack), lambda _: None).preflight()


def revert(backups: Backups, history: RestoreHistory, first: Sequence[Step] = ()) -> RestoreHistory:
    """Take back all recorded changes, and return the journal with the results. The restore can then not be resumed."""
    with start_attempt(backups, history.plan.journal_directory, resumed=history.restore_id, reverts=True) as attempt:
        reverted = attempt.revert(first)

    # A revert has no report.
    for entry in reverted.entries[len(history.entries) :]:
        if isinstance(entry, StepMessage) and entry.message_type == "warning":
            backups.reporter.warn(str(entry.value))

    return reverted
