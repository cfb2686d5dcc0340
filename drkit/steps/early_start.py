"""When a step starts before the steps that it ``awaits``.

Background loads can take hours, and only the running cluster shows whether a step depends on one. So while they are
unfinished, the executor asks the step for its ``reason_to_wait``. A step that waits has not started: it has no thread,
no deadline and no entry in the journal. If a load fails, the steps that wait for it stay for ``--resume``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass

from drkit.common.errors import DrkitError
from drkit.common.process import DeadlineExceeded
from drkit.common.progress import NullTask
from drkit.steps.base import RestoreContext, Step, StepCall
from drkit.steps.restore_journal import RestoreEntry

ASK_AGAIN_SECONDS = 5.0


@dataclass(frozen=True, kw_only=True)
class _Answer:
    reason: str
    """Why the step has to wait; empty if it may start."""
    at: float
    """The time of the answer, on the monotonic clock."""
    steps_done: int
    """How many steps were done when the question was asked."""


class EarlyStarts:
    """Asks steps whether they may start early, and keeps their last answers.

    The questions run in ``pool``, because an answer may take a network timeout. There is no lock, because only the
    executor's own thread calls the public methods.
    """

    def __init__(self, context: RestoreContext, record: Callable[[RestoreEntry], None], pool: Executor) -> None:
        self._context = context
        self._record = record
        self._pool = pool
        self._answers: dict[str, _Answer] = {}
        self._reported: set[str] = set()
        self.questions: dict[Future[_Answer], str] = {}
        """The step's id for each answer that ``collect`` has not read yet."""

    def collect(self) -> None:
        """Read the answers that have arrived. Tell the user once about a step that waits for long."""
        answered = [question for question in self.questions if question.done()]
        for question in answered:
            step_id = self.questions.pop(question)
            answer = question.result()

            still_waits = answer.reason and step_id in self._answers
            if still_waits and step_id not in self._reported:
                self._reported.add(step_id)
                self._context.reporter.note(f"{step_id} waits while data is loading: {answer.reason}")

            self._answers[step_id] = answer

    def allows(self, step: Step, done: set[str], *, is_busy: bool) -> bool:
        """Return whether ``awaits`` lets a step start, and ask the step if its last answer is out of date.

        Args:
            done: the ids of the completed steps. A further one makes every reason to wait out of date.
            is_busy: other steps are running, so a reason to wait also expires after ``ASK_AGAIN_SECONDS``. Otherwise
                it does not expire, so that the attempt can end.
        """
        if done.issuperset(step.awaits):
            return True

        is_due = step.id not in done and done.issuperset(step.needs)
        if not is_due or not self._context.loading():
            return False

        answer = self._answers.get(step.id)
        if answer is not None:
            if not answer.reason:
                return True

            has_progressed = answer.steps_done < len(done)
            has_expired = is_busy and time.monotonic() - answer.at >= ASK_AGAIN_SECONDS
            if not (has_progressed or has_expired):
                return False

        if step.id not in self.questions.values():
            question = self._pool.submit(self._ask, step, len(done))
            self.questions[question] = step.id
        return False

    def _ask(self, step: Step, steps_done: int) -> _Answer:
        call = StepCall(step=step, context=self._context, is_retry=False, task=NullTask(), record=self._record)
        try:
            reason = step.reason_to_wait(call)
        except (DrkitError, DeadlineExceeded) as error:  # waiting is always safe
            reason = str(error) or type(error).__name__

        return _Answer(reason=reason, at=time.monotonic(), steps_done=steps_done)
