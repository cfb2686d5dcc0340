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
    at: float
    steps_done: int
    """How many steps were done when the question was asked."""


class EarlyStarts:
    """Asks in ``pool``, because an answer may take a network timeout. Only the executor's own thread calls it."""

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
        for question in [question for question in self.questions if question.done()]:
            step = self.questions.pop(question)
            answer = question.result()
            if answer.reason and step in self._answers and step not in self._reported:
                self._reported.add(step)
                self._context.reporter.note(f"{step} waits while data is loading: {answer.reason}")
            self._answers[step] = answer

    def allows(self, step: Step, done: set[str], *, is_busy: bool) -> bool:
        """Return whether ``awaits`` lets a step start, and ask the step if its last answer is out of date.

        Args:
            is_busy: other steps are running. Otherwise time alone repeats no question, so that the attempt ends.
        """
        if done >= set(step.awaits):
            return True
        if step.id in done or not done >= set(step.needs) or not self._context.loading():
            return False
        answer = self._answers.get(step.id)
        if answer and not answer.reason:
            return True
        is_old = answer is not None and is_busy and time.monotonic() - answer.at >= ASK_AGAIN_SECONDS
        if (answer is None or answer.steps_done < len(done) or is_old) and step.id not in self.questions.values():
            self.questions[self._pool.submit(self._ask, step, len(done))] = step.id
        return False

    def _ask(self, step: Step, steps_done: int) -> _Answer:
        call = StepCall(step=step, context=self._context, is_retry=False, task=NullTask(), record=self._record)
        try:
            reason = step.reason_to_wait(call)
        except (DrkitError, DeadlineExceeded) as error:  # waiting is always safe
            reason = str(error) or type(error).__name__
        return _Answer(reason=reason, at=time.monotonic(), steps_done=steps_done)
