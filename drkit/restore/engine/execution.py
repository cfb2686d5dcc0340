"""Carries out the steps of a plan, side by side where they do not need each other."""

from __future__ import annotations

import threading
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.errors import DrkitError
from drkit.restore.engine import journal
from drkit.restore.engine.action import NOTE, Call
from drkit.restore.engine.turns import SIDE_BY_SIDE, startable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from concurrent.futures import Future

    from drkit.observe.progress import Reporter
    from drkit.restore.engine.action import Action
    from drkit.restore.engine.journal import Attempt, History
    from drkit.restore.engine.plan import Step

WAITS = (2.0, 4.0, 8.0, 16.0, 32.0, 64.0)
"""Seconds to wait after each transient error. The total exceeds the boot time of a server."""
_LOOK_SECONDS = 1.0
"""The interval of checks for a signal whose exception was lost."""


class Execution:
    """Runs the remaining steps of a plan in a thread pool and records them in the journal."""

    def __init__(
        self,
        steps: Sequence[Step],
        actions: Mapping[str, Action],
        attempt: Attempt,
        history: History,
        reporter: Reporter,
    ) -> None:
        self._steps, self._actions, self._attempt, self._reporter = steps, actions, attempt, reporter
        self._groups = {name: action.group for name, action in actions.items() if action.group is not None}
        self._last_words = history.steps
        repeated = {step.id for step in steps if actions[step.action].again}
        self._done = {step for step, status in self._last_words.items() if status == journal.DONE} - repeated
        self._results: dict[str, Mapping[str, Any]] = dict(history.results)
        self._failed = threading.Event()

    def run(self) -> None:
        """Run all steps that are not done yet, retrying transient errors.

        After a failure, running steps may finish but no new ones start.

        Raises:
            DrkitError: one or more steps failed; see ``combine_errors``.
            KeyboardInterrupt: a signal was received. All steps have stopped.
        """
        errors: dict[str, BaseException] = {}
        running: dict[Future[Mapping[str, Any]], Step] = {}
        with ThreadPoolExecutor(SIDE_BY_SIDE, "restore") as pool:
            try:
                while True:
                    running_ids = [step.id for step in running.values()]
                    for step in startable(self._steps, self._done, running_ids, self._groups) if not errors else ():
                        running[pool.submit(self._do, step)] = step
                    if not running:
                        break
                    finished, _ = wait(running, _LOOK_SECONDS, FIRST_COMPLETED)
                    process.see_interrupt()
                    failed = self._collect(running, finished)
                    self._tell(failed, running.values())
                    errors |= failed
            except BaseException:
                process.stop_all()
                raise
        if errors:
            raise together(errors)

    def _collect(
        self, running: dict[Future[Mapping[str, Any]], Step], ended: Iterable[Future[Mapping[str, Any]]]
    ) -> dict[str, BaseException]:
        errors = {}
        for future in ended:
            step = running.pop(future)
            error = future.exception()
            if error is not None:
                errors[step.id] = error
            else:
                self._results[step.id] = future.result()
                self._done.add(step.id)
        return errors

    def _tell(self, failed: Mapping[str, BaseException], running: Iterable[Step]) -> None:
        """Report failures immediately if other steps are still running and would delay the final error."""
        others = ", ".join(step.id for step in running)
        for step, error in failed.items() if others else ():
            message = error.message if isinstance(error, DrkitError) else type(error).__name__
            self._reporter.warn(f"{step}: {message}; waiting for the running steps to finish: {others}")

    def _do(self, step: Step) -> Mapping[str, Any]:
        self._attempt.write(step=step.id, status=journal.STARTED)
        try:
            result = self._patiently(step)
        except BaseException as error:
            # Set here rather than in the main thread, so that steps waiting for a retry give up immediately.
            self._failed.set()
            status = journal.INTERRUPTED if process.ending() else journal.FAILED
            message = error.message if isinstance(error, DrkitError) else type(error).__name__
            self._attempt.write(step=step.id, status=status, error=message)
            raise
        self._attempt.write(step=step.id, status=journal.DONE, result=result)
        return result

    def _patiently(self, step: Step) -> Mapping[str, Any]:
        is_retry = step.id in self._last_words
        for seconds in WAITS:
            try:
                return self._once(step, begun_before=is_retry)
            except DrkitError as error:
                if not error.passes or process.ending() or self._failed.is_set():
                    raise
                message = f"{error.message}; trying again in {seconds:.0f} s"
                self._reporter.warn(f"{step.id}: {message}")
                self._attempt.write(step=step.id, told=NOTE, value=message)
                if self._fails_within(seconds):
                    raise
            is_retry = True
        return self._once(step, begun_before=is_retry)

    def _fails_within(self, seconds: float) -> bool:
        """Wait up to ``seconds`` and return whether another step has failed."""
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0 and not self._failed.is_set():
            process.pause(min(remaining, _LOOK_SECONDS))
        return self._failed.is_set()

    def _once(self, step: Step, *, begun_before: bool) -> Mapping[str, Any]:
        with self._reporter.task(step.id) as task:
            call = Call(step, self._attempt, begun_before=begun_before, results=dict(self._results), task=task)
            return dict(self._actions[step.action].run(call) or {})


def together(errors: Mapping[str, BaseException]) -> BaseException:
    """Combine the errors of several steps, given by step id, into one.

    An unexpected exception is returned as it is. Otherwise the first permanent error determines the class, and
    therefore the exit code.
    """
    unexpected = [error for error in errors.values() if not isinstance(error, DrkitError)]
    if unexpected:
        return unexpected[0]
    expected = {step: error for step, error in errors.items() if isinstance(error, DrkitError)}
    first = min(expected.values(), key=lambda error: error.passes)
    # Modify the error in place, because some classes carry additional attributes.
    first.hint = "\n".join(dict.fromkeys(error.hint for error in expected.values() if error.hint))
    first.message = "\n".join(f"{step}: {error.message}" for step, error in expected.items())
    first.args = (first.message,)
    return first
