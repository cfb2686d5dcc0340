"""Executing a plan: preflight checks, dependency order, concurrency limits, and retries.

A step is done only once the journal says so. Its result reaches other steps after that, so no step builds on work that
``--resume`` does not know about.

Each step runs inside these layers, from the outside in:

1. The journal records its start and its end.
2. ``by_hand`` skips it if the user has done it.
3. ``give_up`` may decide that the restore goes on without it. That is possible for steps that load or verify data.
4. A transient error repeats it after a pause.
5. An unreadable archive repeats it with the source's archive in another vault.
6. A deadline cancels it if it can be given up and makes no progress.
7. ``stakes`` looks again at what it overwrites or abandons, and saves that.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any

from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, Stalled
from drkit.common.progress import NullTask
from drkit.common.retries import Backoff, retry
from drkit.common.waiting import poll
from drkit.steps.base import RestoreContext, RestorePlan, Step, StepCall, StepCategory
from drkit.steps.by_hand import run_unless_done
from drkit.steps.early_start import EarlyStarts
from drkit.steps.give_up import run_or_give_up, run_with_deadline
from drkit.steps.progress import DataProgress, RestoreProgress
from drkit.steps.restore_journal import RestoreEntry, StatusEntry, VaultsEntry
from drkit.steps.restore_summaries import RunStatus
from drkit.steps.results import StepMessage, StepResult
from drkit.steps.stakes import run_secured
from drkit.vault.copies.copied_vault import used_copies

MAX_PARALLEL_STEPS = 16
"""More than the number of cores, because most steps wait for another machine."""
STEP_BACKOFF = Backoff(attempts=7, first_pause=2.0, longest_pause=64.0)
"""The pauses add up to more than the boot time of a machine."""
_POLL_SECONDS = 1.0
"""How often the scheduler looks for a signal, in case its ``KeyboardInterrupt`` was swallowed."""


def ready_steps(steps: Iterable[Step], done: Collection[str], running: Collection[Step]) -> list[Step]:
    """Return the steps whose needs and limits let them start now, in plan order."""
    slots_in_use = Counter(step.limit for step in running)
    started = {*done, *(step.id for step in running)}

    ready = []
    for step in steps:
        is_due = step.id not in started and all(need in done for need in step.needs)
        has_slot = step.limit is None or slots_in_use[step.limit] < step.limit.steps
        if is_due and has_slot:
            slots_in_use[step.limit] += 1
            ready.append(step)

    free_threads = MAX_PARALLEL_STEPS - len(running)
    return ready[:free_threads]


def step_classes(plan: RestorePlan) -> list[type[Step]]:
    """Return the classes whose checks a plan needs, in the order of these checks."""
    steps = sorted(plan.remaining_steps, key=lambda step: list(StepCategory).index(step.category))
    return list(dict.fromkeys(map(type, steps)))


def check_stakes(context: RestoreContext) -> None:
    """Raise ``PlanIsObsolete`` if a remaining step would refuse to run. Nothing is changed."""
    remaining = [step for step in context.plan.remaining_steps if step.id not in context.results]

    for stake in dict.fromkeys(stake for step in remaining for stake in step.stakes):
        stake.check(context)


class PlanExecutor:
    """Runs steps in a thread pool.

    Args:
        record: appends an entry to the journal.
        diagnose: surrounds each run of a step, and may add to its error or its warnings.
    """

    def __init__(
        self,
        context: RestoreContext,
        record: Callable[[RestoreEntry], None],
        diagnose: Callable[[StepCall], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self._context = context
        self._record = record
        self._diagnose = diagnose

        self._failed = threading.Event()
        """Set after a failure that ends the attempt. No step starts or retries from then on."""
        self._lock = threading.Lock()
        self._recorded_vaults = VaultsEntry(source_vaults={})
        self._unrecorded_warnings: list[str] = []

        self._shown_tasks = ExitStack()
        sizes = {step_id: size for step_id, size in context.plan.load_sizes.items() if step_id not in context.results}
        self._data_progress = DataProgress(sizes, context.reporter, SystemClock(), self._shown_tasks)

    def preflight(self) -> None:
        """Run the checks of all classes of steps in the plan. Nothing is changed or recorded.

        Raises:
            TargetNotEmpty: the target is in use.
            DrkitError: another check failed.
        """
        context = self._context
        own_classes = {type(step) for step in context.plan.steps if not context.is_done_by_hand(step)}
        classes = [step_class for step_class in step_classes(context.plan) if step_class in own_classes]

        def check() -> None:
            with process.thread_pool(2, "preflight") as pool:
                reads = [pool.submit(step_class.prefetch, self._context) for step_class in classes]

                for step_class in classes:
                    step_class.check(self._context)
                    step_class.preflight(self._context)

                for read in reads:
                    read.result()

        check_stakes(context)
        self._context.sources.with_fallback(check, self._warn_of_fallback)

    def run(self, steps: Sequence[Step]) -> None:
        """Run the steps that are not done yet, retrying transient errors.

        A failed step that can be given up blocks only the steps that need it. After any other failure, running steps
        may finish, but no new ones start. Each result is added to the context's ``results``.

        Raises:
            DrkitError: one or more steps failed; see ``combine_errors``.
            KeyboardInterrupt: a signal was received. All steps have stopped.
        """
        with (
            self._shown_tasks,
            ThreadPoolExecutor(MAX_PARALLEL_STEPS, "restore") as step_pool,
            ThreadPoolExecutor(MAX_PARALLEL_STEPS, "early-start") as question_pool,
        ):
            early_starts = EarlyStarts(self._context, self._record, question_pool)
            try:
                errors = self._schedule(steps, step_pool, early_starts)
            except BaseException:
                process.stop_all()  # otherwise the pools would wait for the steps to end by themselves
                raise

        if errors:
            raise combine_errors(errors)

    def _schedule(
        self, steps: Sequence[Step], pool: ThreadPoolExecutor, early_starts: EarlyStarts
    ) -> dict[str, BaseException]:
        """Start steps until none is running and none can start. Return the errors by step id."""
        done = self._context.results.keys() - {step.id for step in steps if step.always_run}
        errors: dict[str, BaseException] = {}
        running: dict[Future[None], Step] = {}
        progress = RestoreProgress(steps, done, self._context.reporter, SystemClock())

        while True:
            early_starts.collect()
            if not self._failed.is_set():
                candidates = [step for step in steps if step.id not in errors]
                startable = [step for step in candidates if early_starts.allows(step, done, is_busy=bool(running))]
                for step in ready_steps(startable, done, running.values()):
                    label = progress.start(step)
                    running[pool.submit(self._run_step, step, label)] = step

            self._data_progress.show(running=[step.id for step in running.values()], done=done)

            awaited: list[Future[Any]] = [*running, *early_starts.questions]
            if not awaited:
                return errors

            finished, _ = wait(awaited, _POLL_SECONDS, FIRST_COMPLETED)
            process.check_interrupt()

            new_errors = {}
            for future in finished & running.keys():
                step = running.pop(future)
                error = future.exception()
                if error is None:
                    done.add(step.id)
                    progress.finish(step)
                else:
                    new_errors[step.id] = error

            self._warn_of_failures(new_errors, running.values())
            errors |= new_errors
            progress.remind(running.values())

    def _warn_of_failures(self, failed: Mapping[str, BaseException], running: Iterable[Step]) -> None:
        """Report failures immediately if other steps are still running and would delay the final error."""
        if others := ", ".join(step.id for step in running):
            for step, error in failed.items():
                message = f"{step}: {_error_message(error)}; waiting for the running steps to finish: {others}"
                self._context.reporter.warn(message)

    def _run_step(self, step: Step, label: str) -> None:
        context = self._context
        call = StepCall(
            step=step, context=context, is_retry=step.id in context.started, task=NullTask(), record=self._record
        )

        try:
            self._record(StatusEntry(step=step.id, status=RunStatus.STARTED))
            run = partial(run_or_give_up, call, partial(self._run_with_retries, call, label))
            result = run_unless_done(call, run)
            self._record(
                StatusEntry(step=step.id, status=RunStatus.DONE, result=result, unrestored=tuple(call.unrestored))
            )

            with self._lock:  # a new mapping, because other steps may be iterating over the old one
                context.results = {**context.results, step.id: result}
        except BaseException as error:
            if process.is_stopping() or not step.can_be_given_up:
                self._failed.set()

            status = RunStatus.INTERRUPTED if process.is_stopping() else RunStatus.FAILED
            stalled = isinstance(error.__cause__, Stalled)  # run_or_give_up has wrapped it in RestoreFailed
            self._record(
                StatusEntry(
                    step=step.id,
                    status=status,
                    error=_error_message(error),
                    loss_ids=error.loss_ids if isinstance(error, DrkitError) else (),
                    stalled=stalled,
                )
            )
            raise

    def _run_with_retries(self, call: StepCall, label: str) -> StepResult:
        failures: list[DrkitError] = []

        def backoff_for(error: DrkitError) -> Backoff | None:
            failures.append(error)
            return STEP_BACKOFF if error.transient and not self._failed.is_set() else None

        def warn(message: str) -> None:
            self._context.reporter.warn(f"{call.step.id}: {message}")

        def pause_unless_another_step_fails(seconds: float) -> None:
            if poll(self._failed.is_set, seconds=seconds):
                raise failures[-1]

        run = partial(self._run_once, call, label)
        progress = partial(self._data_progress.furthest, call.step)  # a long load may outlast many lost connections
        return retry(run, backoff_for, report=warn, progress=progress, pause=pause_unless_another_step_fails)

    def _run_once(self, call: StepCall, label: str) -> StepResult:
        with self._context.reporter.task(call.step.id, step=label) as task, self._diagnose(call):
            call.task = self._data_progress.counting(call.step, task)
            return self._context.sources.with_fallback(lambda: self._run_recording_vaults(call), self._warn_of_fallback)

    def _run_recording_vaults(self, call: StepCall) -> StepResult:
        with self._lock:
            while self._unrecorded_warnings:
                call.warn(self._unrecorded_warnings.pop(0))
        self._record_vaults()

        call.unrestored.clear()
        try:
            result = run_with_deadline(call)
        finally:
            call.is_retry = True  # the next run has to clean up after this one

        self._record_vaults()  # a damaged archive shows only when it is read
        return result

    def _record_vaults(self) -> None:
        """Record in the journal which vault each source is read from, if that has changed."""
        sources = self._context.sources
        with self._lock:
            in_use = VaultsEntry(
                source_vaults={name: entry.vault for name, entry in sources.items()},
                locked_copies=used_copies(self._context.vaults, sources.values()),
            )
            if in_use != self._recorded_vaults:
                self._record(in_use)
                self._recorded_vaults = in_use

    def _warn_of_fallback(self, message: str) -> None:
        self._context.reporter.warn(message)
        with self._lock:
            self._unrecorded_warnings.append(message)  # there is no journal yet during the preflight


def run_without_journal(context: RestoreContext) -> None:
    """Run a plan whose steps take effect completely or not at all, and put their results into the context.

    Transient errors are not retried: such a step cannot recognize that its earlier run has succeeded after all.
    """
    for step in context.plan.steps:
        call = unrecorded_call(step, context)
        with context.reporter.task(step.id) as call.task:
            result = context.sources.with_fallback(partial(run_secured, call), context.reporter.warn)

        context.results = {**context.results, step.id: result}


def unrecorded_call(step: Step, context: RestoreContext) -> StepCall:
    """Return a call whose messages go straight to the user, for work outside a journal."""

    def report(message: RestoreEntry) -> None:
        if not isinstance(message, StepMessage):
            raise TypeError(f"{step.id} needs a journal")

        if message.message_type == "warning":
            context.reporter.warn(str(message.value))
        else:
            context.reporter.note(str(message.value))

    return StepCall(step=step, context=context, is_retry=False, task=NullTask(), record=report)


def _error_message(error: BaseException) -> str:
    return error.message if isinstance(error, DrkitError) else type(error).__name__


def combine_errors(errors: Mapping[str, BaseException]) -> BaseException:
    """Combine the errors of several steps, given by step id, into one.

    An unexpected exception is returned as it is. Otherwise the first permanent error determines the class, and
    therefore the exit code.
    """
    expected: dict[str, DrkitError] = {}
    for step_id, error in errors.items():
        if not isinstance(error, DrkitError):
            return error
        expected[step_id] = error

    messages = [f"{step_id}: {error.message}" for step_id, error in expected.items()]
    hint_lines = [line for error in expected.values() for line in error.hint.splitlines()]

    # One of the errors is changed in place, because some classes carry additional attributes.
    combined = min(expected.values(), key=lambda error: error.transient)
    combined.replace_message("\n".join(messages))
    combined.hint = "\n".join(dict.fromkeys(hint_lines))
    combined.explains_resume = any(error.explains_resume for error in expected.values())
    return combined
