"""The execution of one job: check that it is due, queue for its vaults, run it, save and report the result."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

from drkit.common import process, progress, state
from drkit.common.clock import Clock, format_timestamp
from drkit.common.errors import SchedulerLocked
from drkit.common.progress import Log, LogLevel
from drkit.common.text_format import format_duration
from drkit.common.values import to_document
from drkit.service.monitor.job_events import JobChange, JobEvent, JobListener, JobOutcome, classify_change
from drkit.service.schedule import job_process, job_records
from drkit.service.schedule.job_process import JobProcessResult
from drkit.service.schedule.job_records import FinishedRun, JobRecord, JobStore, lock_name
from drkit.service.schedule.job_summaries import (
    is_transient_failure,
    reported_shrinkage,
    summarize_run,
)
from drkit.service.schedule.jobs import DueRun, ScheduledJob

_LOCK_SECONDS = 5.0
"""Longer than a replaced pod takes to terminate."""

_POLL_SECONDS = 0.2


class VaultQueue:
    """A FIFO queue for exclusive use of vaults. A job gets all its vaults at once, to avoid deadlocks."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._entries: list[tuple[str, frozenset[str]]] = []

    @contextmanager
    def acquire(
        self, job: str, vaults: frozenset[str], stopping: threading.Event, on_wait: Callable[[str], None]
    ) -> Iterator[bool]:
        """Hold the vaults for the duration of the context. Yield False if ``stopping`` is set first.

        Args:
            on_wait: called once with the name of the blocking job, if there is one.
        """
        entry = (job, vaults)
        with self._changed:
            self._entries.append(entry)
        try:
            yield self._wait(entry, stopping, on_wait)
        finally:
            with self._changed:
                self._entries.remove(entry)
                self._changed.notify_all()

    def _wait(
        self, entry: tuple[str, frozenset[str]], stopping: threading.Event, on_wait: Callable[[str], None]
    ) -> bool:
        reported = False
        with self._changed:
            while (blocker := self._find_blocker(entry)) is not None and not stopping.is_set():
                if not reported:
                    on_wait(blocker)
                    reported = True
                self._changed.wait(_POLL_SECONDS)
        return not stopping.is_set()

    def _find_blocker(self, entry: tuple[str, frozenset[str]]) -> str | None:
        """Return an earlier job that uses one of the same vaults."""
        earlier = self._entries[: self._entries.index(entry)]
        return next((job for job, vaults in earlier if vaults & entry[1]), None)


@dataclass(frozen=True)
class SchedulerContext:
    """The state that all jobs of a scheduler share.

    Attributes:
        stopping: set when the scheduler shuts down.
        listeners: called for finished and missed runs.
        program: the command to which a job's arguments are appended.
        start_listeners: called with the job's name and kind when a run starts.
    """

    cluster: str
    store: JobStore
    queue: VaultQueue
    clock: Clock
    log: Log
    stopping: threading.Event
    listeners: Sequence[JobListener] = ()
    program: tuple[str, ...] = process.DRKIT_ARGV
    start_listeners: Sequence[Callable[[str, str], None]] = ()


class JobRunner:
    """The runner of one scheduled job."""

    def __init__(self, job: ScheduledJob, context: SchedulerContext) -> None:
        self.job = job
        self._context = context
        self._busy = threading.Lock()

    @property
    def busy(self) -> bool:
        """Whether the job is running or queued."""
        return self._busy.locked()

    def recover(self) -> None:
        """Load the job's record and mark a run that a dead scheduler left behind as crashed."""
        now = self._context.clock.now()
        stored = self._context.store.get(self.job.name)
        if stored is not None and stored.running is not None:
            self._finish(stored, job_records.crashed_run(stored.running, now))
        self._current_record()

    def is_due(self) -> bool:
        """Return whether the job is due, and neither running nor queued."""
        if not self._busy.acquire(blocking=False):
            return False
        try:
            return job_records.next_start(self._current_record()) <= self._context.clock.now()
        finally:
            self._busy.release()

    def fire(self) -> None:
        """Run the job if it is due, and again if it became due in the meantime."""
        with self._busy:
            first = True
            while not self._context.stopping.is_set() and self._run_if_due(report_missed=first):
                first = False

    def run_now(self, retry_seconds: float = 0.0) -> FinishedRun:
        """Run the job immediately, on behalf of an external scheduler.

        Args:
            retry_seconds: how long to keep retrying after transient errors.
        """
        deadline = self._context.clock.monotonic() + retry_seconds
        with ExitStack() as stack:
            if self._try_lock(stack):
                self.recover()
            with self._busy:
                current, now = self._current_record(), self._context.clock.now()
                due_run = job_records.pending_run(current, now)
                if due_run is not None and job_records.was_missed(current, due_run, now):
                    self._emit(missed_event(self._context.cluster, self.job, current, due_run, now))
                result = self._run(current, due_run or DueRun(now, 1))
                while self._wait_for_retry(deadline):
                    current = self._current_record()
                    result = self._run(
                        current, job_records.pending_run(current, self._context.clock.now()) or DueRun(result.due, 0)
                    )
                return result

    def _wait_for_retry(self, deadline: float) -> bool:
        """Wait for the next retry. Return False if none is due before the deadline, or on shutdown."""
        context, retry_at = self._context, self._current_record().retry_at
        if retry_at is None:
            return False
        seconds = max(0.0, (retry_at - context.clock.now()).total_seconds())
        if context.clock.monotonic() + seconds > deadline:
            return False
        self._log(LogLevel.INFO, f"retrying in {format_duration(seconds)}")
        return not context.stopping.wait(seconds)

    def _try_lock(self, stack: ExitStack) -> bool:
        """Lock the job unless a scheduler or another ``schedule once`` may be running it.

        Only with the lock is a run that is marked as running known to be dead. Without it, the job still runs and waits
        for the vault locks.
        """
        if state.lock_holder(lock_name(self._context.cluster)) is not None:
            return False
        name = f"{lock_name(self._context.cluster)}.{self.job.name.replace('/', '.')}"
        operation = f"drkit schedule once {self.job.name}"
        try:
            stack.enter_context(state.exclusive_lock(name, operation, _LOCK_SECONDS, SchedulerLocked, lambda _: None))
        except SchedulerLocked:
            return False
        return True

    def stop(self) -> None:
        """Interrupt the current run and start no more."""
        self._context.stopping.set()

    def _current_record(self) -> JobRecord:
        context, name = self._context, self.job.name
        now = context.clock.now()
        stored = context.store.get(name)
        current = job_records.reconcile(stored, self.job.times, now)
        if current != stored:
            context.store.put(name, current)
        return current

    def _run_if_due(self, *, report_missed: bool) -> bool:
        """Run the job once if it is due, and return whether it ran."""
        context = self._context
        current, now = self._current_record(), context.clock.now()
        due_run = job_records.pending_run(current, now)
        if due_run is None:
            return False
        if report_missed and job_records.was_missed(current, due_run, now):
            self._emit(missed_event(context.cluster, self.job, current, due_run, now))
        with context.queue.acquire(self.job.name, self.job.uses, context.stopping, self._log_waiting) as acquired:
            # This run also covers due times that passed in the queue.
            current = self._current_record()
            due_run = job_records.pending_run(current, context.clock.now())
            if not acquired or due_run is None:
                return False
            self._run(current, due_run)
        return True

    def _log_waiting(self, blocker: str) -> None:
        self._log(LogLevel.INFO, f"waiting for {blocker}, which uses the same vault or cluster")

    def _run(self, current: JobRecord, due_run: DueRun) -> FinishedRun:
        context = self._context
        started, begin = context.clock.now(), context.clock.monotonic()
        running = job_records.mark_started(current, due_run, started)
        context.store.put(self.job.name, running)
        self._log(LogLevel.INFO, "starting" if due_run.count else "starting again after a failure")
        for listener in context.start_listeners:
            self._call_listener(partial(listener, self.job.name, self.job.kind))
        details = self._execute()
        result = FinishedRun(
            due=due_run.at,
            started=started,
            ended=context.clock.now(),
            seconds=round(context.clock.monotonic() - begin, 3),
            **details,
        )
        self._finish(running, result)
        return result

    def _execute(self) -> dict[str, Any]:
        """Run the process and return the fields of ``FinishedRun`` other than its times."""
        context, job = self._context, self.job
        try:
            result = job_process.run_job_process(
                (*context.program, *job.arguments), job.limit, context.stopping, self._relay
            )
        except OSError as error:
            message = f"the job could not be started: {error.strerror or error}"
            return {"outcome": JobOutcome.FAILED, "exit_code": None, "summary": message}
        return {
            "outcome": result.outcome,
            "exit_code": result.status,
            "summary": self._summarize(result),
            "transient": is_transient_failure(result.stdout),
            "shrinkage": reported_shrinkage(result.stdout),
        }

    def _summarize(self, result: JobProcessResult) -> str:
        if result.outcome is JobOutcome.TIMED_OUT:
            return f"terminated after its limit of {format_duration(self.job.limit)}"
        return summarize_run(self.job.kind, result.status, result.stdout, result.last_message)

    def _finish(self, running: JobRecord, result: FinishedRun) -> None:
        after = job_records.mark_finished(running, self.job, result)
        self._context.store.put(self.job.name, after)
        self._emit(finished_event(self._context.cluster, self.job, running, result, after))

    def _relay(self, line: str) -> None:
        level, message, fields = progress.parse_log_line(line)
        self._context.log.emit(level, message, **{**fields, "job": self.job.name})

    def _log(self, level: LogLevel, message: str) -> None:
        self._context.log.emit(level, message, job=self.job.name)

    def _emit(self, event: JobEvent) -> None:
        self._context.log.emit(
            LogLevel.ERROR if event.needs_attention else LogLevel.INFO,
            f"{event.change.value}: {event.summary}",
            job=event.job,
            event=to_document(event),
        )
        for listener in self._context.listeners:
            self._call_listener(partial(listener, event))

    def _call_listener(self, listener: Callable[[], None]) -> None:
        try:
            listener()
        except Exception as error:  # noqa: BLE001 - a listener must not break the job
            self._log(LogLevel.ERROR, f"notification failed: {type(error).__name__}: {error}")


def finished_event(
    cluster: str, job: ScheduledJob, before: JobRecord, result: FinishedRun, after: JobRecord
) -> JobEvent:
    """Return the event for a finished run, given the job's record before and after it."""
    return JobEvent(
        cluster=cluster,
        job=job.name,
        kind=job.kind,
        change=classify_change(result.outcome, before.health),
        outcome=result.outcome,
        health_before=before.health,
        health_after=after.health,
        due=result.due,
        started=result.started,
        ended=result.ended,
        exit_code=result.exit_code,
        summary=result.summary,
        failures=after.failures,
        last_success=after.last_success,
        shrinkage=result.shrinkage,
    )


def missed_event(cluster: str, job: ScheduledJob, record: JobRecord, due_run: DueRun, now: datetime) -> JobEvent:
    """Return the event for runs that did not start on time."""
    subject = "a run was" if due_run.count == 1 else f"{due_run.count} runs were"
    return JobEvent(
        cluster=cluster,
        job=job.name,
        kind=job.kind,
        change=JobChange.MISSED,
        outcome=None,
        health_before=record.health,
        health_after=record.health,
        due=due_run.at,
        started=None,
        ended=now,
        exit_code=None,
        summary=f"{subject} missed, the latest due at {format_timestamp(due_run.at)}; starting one catch-up run",
        failures=record.failures,
        missed=due_run.count,
        last_success=record.last_success,
    )
