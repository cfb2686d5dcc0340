"""Executing the steps of a plan: dependency order, concurrency limits, and retries of transient errors."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass
from typing import Any, Protocol

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.progress import Reporter, Task
from drkit.steps import restore_journal as journal
from drkit.steps.restore_journal import Attempt, RestoreHistory
from drkit.steps.step_graph import Step


class RestoreWork(Protocol):
    """The preflight checks and actions of one kind of restore."""

    def prepare(self, restore_id: str, history: RestoreHistory) -> AbstractContextManager[Mapping[str, StepAction]]:
        """Run the preflight checks, which change nothing, and yield the actions by name.

        Args:
            history: the records of earlier attempts; empty in the first attempt.

        Raises:
            TargetNotEmpty: the target is in use.
            PreflightFailed: another check failed.
        """
        ...


WARNING = "warning"
NOTE = "note"
REISSUE = "reissue"
OLD_RECORD = "old-record"

MAX_PARALLEL_STEPS = 16
"""More than the number of cores, because most steps wait for another machine."""

RETRY_DELAYS = (2.0, 4.0, 8.0, 16.0, 32.0, 64.0)
"""Seconds to wait after each transient error. The total exceeds the boot time of a server."""
_POLL_SECONDS = 1.0
"""The interval of checks for a signal whose exception was lost."""


class StepCall:
    """The argument of an action's function.

    Messages are written to the journal immediately, so they reach the report even if the step is killed later. They
    must not contain secrets.

    Args:
        is_retry: the step was started before, and any part of it may already be done.
        results: the results of the completed steps, by step id.
        task: receives the progress in bytes.
    """

    def __init__(
        self,
        step: Step,
        attempt: Attempt,
        *,
        is_retry: bool,
        results: Mapping[str, Mapping[str, Any]],
        task: Task,
    ) -> None:
        self.step = step
        self.is_retry = is_retry
        self.results = results
        self.task = task
        self.unrestored: list[tuple[str, str, str]] = []
        self._attempt = attempt

    @property
    def restore(self) -> str:
        """The restore's id, the same in each attempt."""
        return self._attempt.journal.restore

    def warn(self, text: str) -> None:
        """Report something that could not be restored exactly, without failing the step."""
        self._record(WARNING, text)

    def partial(self, what: str, *, reason: str, retry: str) -> None:
        """Name an item that was not restored. Dependent steps still run, and the restore exits with 3.

        Items are recorded when the step completes, so a step that runs again has to name them again.

        Args:
            retry: the command or action that restores the item once the cause is fixed.
        """
        self.unrestored.append((what, reason, retry))

    def note(self, text: str) -> None:
        """Add a note to the report."""
        self._record(NOTE, text)

    def reissue(self, text: str) -> None:
        """Report an external credential or setting that the user has to reissue or update."""
        self._record(REISSUE, text)

    def record_old_dns(self, name: str, kind: str, values: list[str]) -> None:
        """Record a DNS record before changing it, for rollback. The first call per name and type wins."""
        self._record(OLD_RECORD, {"name": name, "type": kind, "values": values})

    def record_copies(self, vaults: Mapping[str, str]) -> None:
        """Record the vault whose copy is in use, for each source."""
        self._attempt.write(copies=vaults)

    def _record(self, kind: str, value: Any) -> None:
        self._attempt.write(step=self.step.id, message_type=kind, value=value)


@dataclass(frozen=True)
class ConcurrencyGroup:
    """A limit on the number of running steps, shared by several actions."""

    name: str
    limit: int


@dataclass(frozen=True)
class StepAction:
    """The implementation of one action of a plan.

    Attributes:
        run: an idempotent function. It may return JSON data without secrets for later steps.
        always_run: repeat the step in every attempt, because its effect may have been reverted since.
        blocks_only_dependents: if the step fails, still run the steps that do not depend on it.
    """

    run: Callable[[StepCall], Mapping[str, Any] | None]
    group: ConcurrencyGroup | None = None
    _: KW_ONLY
    always_run: bool = False
    blocks_only_dependents: bool = False


def ready_steps(
    steps: Sequence[Step], done: Collection[str], running: Collection[str], groups: Mapping[str, ConcurrencyGroup]
) -> list[Step]:
    """Return the steps that can start now, in plan order.

    Args:
        done: the ids of the completed steps.
        running: the ids of the running steps.
        groups: the concurrency limits, by action.
    """
    step_groups = {step.id: groups[step.action] for step in steps if step.action in groups}
    busy = Counter(step_groups[step].name for step in running if step in step_groups)
    free_slots = MAX_PARALLEL_STEPS - len(running)
    ready: list[Step] = []
    for step in steps:
        if step.id in done or step.id in running or not set(step.needs) <= set(done):
            continue
        group = step_groups.get(step.id)
        if len(ready) >= free_slots:
            break
        if group is not None:
            if busy[group.name] >= group.limit:
                continue
            busy[group.name] += 1
        ready.append(step)
    return ready


def simulate_duration(
    steps: Sequence[Step], seconds: Mapping[str, float], groups: Mapping[str, ConcurrencyGroup]
) -> float:
    """Return the total duration of the steps, in seconds, under the given concurrency limits.

    Steps that are missing from ``seconds`` take no time.
    """
    done: set[str] = set()
    ends: dict[str, float] = {}
    now = 0.0
    while True:
        ends |= {step.id: now + seconds.get(step.id, 0.0) for step in ready_steps(steps, done, ends, groups)}
        if not ends:
            return round(now, 3)
        now = min(ends.values())
        done |= {step for step, end in ends.items() if end <= now}
        ends = {step: end for step, end in ends.items() if end > now}


class PlanExecutor:
    """Runs the remaining steps of a plan in a thread pool and records them in the journal."""

    def __init__(
        self,
        steps: Sequence[Step],
        actions: Mapping[str, StepAction],
        attempt: Attempt,
        history: RestoreHistory,
        reporter: Reporter,
    ) -> None:
        self._steps, self._actions, self._attempt, self._reporter = steps, actions, attempt, reporter
        self._groups = {name: action.group for name, action in actions.items() if action.group is not None}
        self._previous_status = history.steps
        repeated = {step.id for step in steps if actions[step.action].always_run}
        self._done = {step for step, status in self._previous_status.items() if status == journal.DONE} - repeated
        self._results: dict[str, Mapping[str, Any]] = dict(history.results)
        self._failed = threading.Event()

    def run(self) -> None:
        """Run all steps that are not done yet, retrying transient errors.

        After a failure, running steps may finish but no new ones start; but see ``blocks_only_dependents``.

        Raises:
            DrkitError: one or more steps failed; see ``combine_errors``.
            KeyboardInterrupt: a signal was received. All steps have stopped.
        """
        errors: dict[str, BaseException] = {}
        running: dict[Future[Mapping[str, Any]], Step] = {}
        with ThreadPoolExecutor(MAX_PARALLEL_STEPS, "restore") as pool:
            try:
                while True:
                    running_ids = [step.id for step in running.values()]
                    for step in ready_steps(self._startable(errors), self._done, running_ids, self._groups):
                        running[pool.submit(self._run_step, step)] = step
                    if not running:
                        break
                    finished, _ = wait(running, _POLL_SECONDS, FIRST_COMPLETED)
                    process.check_interrupt()
                    failed = self._collect(running, finished)
                    self._warn_of_failures(failed, running.values())
                    errors |= failed
            except BaseException:
                process.stop_all()
                raise
        if errors:
            raise combine_errors(errors)

    def _startable(self, failed: Collection[str]) -> list[Step]:
        if any(self._stops_all(step) for step in self._steps if step.id in failed):
            return []
        return [step for step in self._steps if step.id not in failed]

    def _stops_all(self, failed: Step) -> bool:
        return process.is_stopping() or not self._actions[failed.action].blocks_only_dependents

    def _collect(
        self, running: dict[Future[Mapping[str, Any]], Step], finished: Iterable[Future[Mapping[str, Any]]]
    ) -> dict[str, BaseException]:
        errors = {}
        for future in finished:
            step = running.pop(future)
            error = future.exception()
            if error is not None:
                errors[step.id] = error
            else:
                self._results[step.id] = future.result()
                self._done.add(step.id)
        return errors

    def _warn_of_failures(self, failed: Mapping[str, BaseException], running: Iterable[Step]) -> None:
        """Report failures immediately if other steps are still running and would delay the final error."""
        others = ", ".join(step.id for step in running)
        if not others:
            return
        for step, error in failed.items():
            self._reporter.warn(f"{step}: {_error_message(error)}; waiting for the running steps to finish: {others}")

    def _run_step(self, step: Step) -> Mapping[str, Any]:
        self._attempt.write(step=step.id, status=journal.STARTED)
        try:
            call, result = self._run_with_retries(step)
        except BaseException as error:
            # Set here rather than in the main thread, so that steps waiting for a retry give up immediately.
            if self._stops_all(step):
                self._failed.set()
            status = journal.INTERRUPTED if process.is_stopping() else journal.FAILED
            self._attempt.write(step=step.id, status=status, error=_error_message(error))
            raise
        self._attempt.write(step=step.id, status=journal.DONE, result=result, unrestored=call.unrestored)
        return result

    def _run_with_retries(self, step: Step) -> tuple[StepCall, Mapping[str, Any]]:
        is_retry = step.id in self._previous_status
        for seconds in RETRY_DELAYS:
            try:
                return self._run_once(step, is_retry=is_retry)
            except DrkitError as error:
                if not error.transient or process.is_stopping() or self._failed.is_set():
                    raise
                message = f"{error.message}; trying again in {seconds:.0f} s"
                self._reporter.warn(f"{step.id}: {message}")
                self._attempt.write(step=step.id, message_type=NOTE, value=message)
                if self._wait_for_failure(seconds):
                    raise
            is_retry = True
        return self._run_once(step, is_retry=is_retry)

    def _wait_for_failure(self, seconds: float) -> bool:
        """Wait up to ``seconds`` and return whether another step has failed."""
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0 and not self._failed.is_set():
            process.pause(min(remaining, _POLL_SECONDS))
        return self._failed.is_set()

    def _run_once(self, step: Step, *, is_retry: bool) -> tuple[StepCall, Mapping[str, Any]]:
        with self._reporter.task(step.id) as task:
            call = StepCall(step, self._attempt, is_retry=is_retry, results=dict(self._results), task=task)
            return call, dict(self._actions[step.action].run(call) or {})


def _error_message(error: BaseException) -> str:
    return error.message if isinstance(error, DrkitError) else type(error).__name__


def combine_errors(errors: Mapping[str, BaseException]) -> BaseException:
    """Combine the errors of several steps, given by step id, into one.

    An unexpected exception is returned as it is. Otherwise the first permanent error determines the class, and
    therefore the exit code.
    """
    unexpected = [error for error in errors.values() if not isinstance(error, DrkitError)]
    if unexpected:
        return unexpected[0]
    expected = {step: error for step, error in errors.items() if isinstance(error, DrkitError)}
    first = min(expected.values(), key=lambda error: error.transient)
    # Modify the error in place, because some classes carry additional attributes.
    first.hint = "\n".join(dict.fromkeys(error.hint for error in expected.values() if error.hint))
    first.message = "\n".join(f"{step}: {error.message}" for step, error in expected.items())
    first.args = (first.message,)
    return first
