"""The execution of one job: check that it is due, queue for its vaults, run it, save and report the result."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any

from drkit.common import process, progress
from drkit.common.clock import Clock, format_timestamp
from drkit.common.errors import Interrupted
from drkit.common.progress import Log, LogLevel
from drkit.common.text_format import format_duration
from drkit.common.values import to_document
from drkit.service.command_output import CommandOutput, parse_output, summarize_run
from drkit.service.monitor.job_events import JobChange, JobEvent, JobListener, JobOutcome, classify_change
from drkit.service.schedule import job_process, job_records
from drkit.service.schedule.job_logs import JobLogs, LogLine
from drkit.service.schedule.job_process import JobProcessResult
from drkit.service.schedule.job_queue import JobQueue
from drkit.service.schedule.job_records import FinishedRun, JobRecord, JobStore
from drkit.service.schedule.jobs import DueRun, ScheduledJob

_CATCHING_UP = "starting one catch-up run"


@dataclass(frozen=True)
class SchedulerContext:
    """The state that all jobs of a scheduler share.

    Attributes:
        stopping: set when the scheduler shuts down.
        listeners: called for finished and missed runs.
        program: the command to which a job's arguments are appended.
        start_listeners: called with the job's name and kind when a run starts.
        hand_over: returns a run's result, or None if the run continues elsewhere and ``finish`` ends it later.
    """

    cluster: str
    store: JobStore
    queue: JobQueue
    clock: Clock
    log: Log
    stopping: threading.Event
    listeners: Sequence[JobListener] = ()
    program: tuple[str, ...] = process.DRKIT_ARGV
    start_listeners: Sequence[Callable[[str, str], None]] = ()
    hand_over: Callable[[FinishedRun], FinishedRun | None] = lambda result: result

    def report_start(self, job: str, kind: str) -> None:
        for listener in self.start_listeners:
            self._call_listener(job, partial(listener, job, kind))

    def report(self, event: JobEvent) -> None:
        """Log an event, and pass it to the listeners."""
        level = LogLevel.ERROR if event.needs_attention else LogLevel.INFO
        self.log.emit(level, f"{event.change.value}: {event.summary}", job=event.job, event=to_document(event))
        for listener in self.listeners:
            self._call_listener(event.job, partial(listener, event))

    def _call_listener(self, job: str, listener: Callable[[], None]) -> None:
        try:
            listener()
        except Exception as error:  # noqa: BLE001 - a listener must not break the job
            self.log.emit(LogLevel.ERROR, f"notification failed: {type(error).__name__}: {error}", job=job)


class JobRunner:
    """The runner of one scheduled job."""

    def __init__(self, job: ScheduledJob, context: SchedulerContext) -> None:
        self.job = job
        self._context = context
        self._busy = threading.Lock()
        self._reported_due: datetime | None = None
        self._logs = JobLogs(context.cluster, job.name)

    @property
    def busy(self) -> bool:
        """Whether the job is running or queued."""
        return self._busy.locked()

    def recover(self) -> None:
        """Create the job's record, and report a run whose process has died."""
        before = self._current_record().running
        # A run has its ticket until its result is saved.
        if before and not self._context.queue.has(self.job.name) and self._current_record().running == before:
            self._finish_dead_run()

    def _finish_dead_run(self) -> None:
        if running := self._current_record().running:
            self.finish(job_records.crashed_run(running, self._context.clock.now()))

    def supervise(self) -> None:
        """Report a run that has died or has not started, for a job that another scheduler starts."""
        self.recover()
        if not self._context.queue.has(self.job.name):
            self._report_missed("its pod has not started")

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
            self._report_missed(_CATCHING_UP)
            while self._pending_run() and not self._context.stopping.is_set():
                with self._take_turn() as acquired:
                    # This run also covers due times that passed in the queue.
                    if acquired and (due_run := self._pending_run()):
                        self._run(due_run)

    def run_now(self, retry_seconds: float = 0.0) -> FinishedRun:
        """Run the job as soon as its resources are free, on behalf of an external scheduler.

        Args:
            retry_seconds: how long to keep retrying after transient errors.

        Raises:
            Interrupted: the runner was stopped before the first attempt.
        """
        clock = self._context.clock
        result = None
        deadline = clock.monotonic() + retry_seconds
        if not self._context.queue.has(self.job.name):
            self.recover()
            self._report_missed(_CATCHING_UP)
        while result is None or self._wait_for_retry(deadline):
            with self._take_turn() as acquired:
                if not acquired:
                    break
                result = self._run(self._pending_run() or (DueRun(result.due, 0) if result else DueRun(clock.now(), 1)))
        if result is None:
            raise Interrupted(f"interrupted before the job {self.job.name} started")
        return result

    @contextmanager
    def _take_turn(self) -> Iterator[bool]:
        with self._context.queue.acquire(self.job, self._context.stopping, self._log_waiting) as acquired:
            if acquired:
                self._finish_dead_run()
            yield acquired

    def _wait_for_retry(self, deadline: float) -> bool:
        """Wait for the next retry. Return False if none is due before the deadline, or on shutdown."""
        context = self._context
        retry_at = self._current_record().retry_at
        if retry_at is None:
            return False
        seconds = max(0.0, (retry_at - context.clock.now()).total_seconds())
        if context.clock.monotonic() + seconds > deadline:
            return False
        self._log(LogLevel.INFO, f"retrying in {format_duration(seconds)}")
        return not context.stopping.wait(seconds)

    def stop(self) -> None:
        """Interrupt the current run and start no more."""
        self._context.stopping.set()

    def _current_record(self) -> JobRecord:
        context = self._context
        name = self.job.name
        now = context.clock.now()
        stored = context.store.get(name)
        current = job_records.reconcile(stored, self.job.times, now)
        if current != stored:
            context.store.put(name, current)
        return current

    def _pending_run(self) -> DueRun | None:
        return job_records.pending_run(self._current_record(), self._context.clock.now())

    def _report_missed(self, consequence: str) -> None:
        current = self._current_record()
        due_run = self._pending_run()
        now = self._context.clock.now()
        if due_run and due_run.at != self._reported_due and job_records.was_missed(current, due_run, now):
            self._reported_due = due_run.at
            event = missed_event(self._context.cluster, self.job, current, due_run, now)
            self._context.report(event.replace(summary=f"{event.summary}; {consequence}"))

    def _log_waiting(self, blocker: str) -> None:
        self._log(LogLevel.INFO, f"waiting for {blocker}, which uses the same vault or cluster")

    def _run(self, due_run: DueRun) -> FinishedRun:
        context = self._context
        started = context.clock.now()
        begin = context.clock.monotonic()
        context.store.put(self.job.name, job_records.mark_started(self._current_record(), due_run, started))
        self._log(LogLevel.INFO, "starting" if due_run.count else "starting again after a failure")
        context.report_start(self.job.name, self.job.kind)
        self._logs.add(started, LogLine(at=started, level=LogLevel.INFO, message="starting"))
        details = self._execute(started)
        result = FinishedRun(
            due=due_run.at,
            started=started,
            ended=context.clock.now(),
            seconds=round(context.clock.monotonic() - begin, 3),
            **details,
        )
        if final := context.hand_over(result):
            self.finish(final)
        return final or result

    def _execute(self, started: datetime) -> dict[str, Any]:
        """Run the process and return the fields of ``FinishedRun`` other than its times."""
        context = self._context
        job = self.job
        try:
            result = job_process.run_job_process(
                (*context.program, *job.arguments), job.limit, context.stopping, partial(self._relay, started)
            )
        except OSError as error:
            message = f"the job could not be started: {error.strerror or error}"
            return {"outcome": JobOutcome.FAILED, "exit_code": None, "summary": message}

        output = parse_output(result.stdout)
        return {
            "outcome": result.outcome,
            "exit_code": result.status,
            "summary": self._summarize(result, output),
            "transient": output.is_transient_failure,
            "shrinkage": output.shrinkage,
        }

    def _summarize(self, result: JobProcessResult, output: CommandOutput) -> str:
        if result.outcome is JobOutcome.TIMED_OUT:
            return f"terminated after its limit of {format_duration(self.job.limit)}"
        return summarize_run(output, result.status, result.last_message)

    def finish(self, result: FinishedRun) -> None:
        """Save and report the result of the running job."""
        running = self._context.store.get(self.job.name) or self._current_record()
        after = job_records.mark_finished(running, self.job, result)
        self._context.store.put(self.job.name, after)
        self._logs.add(result.started, result)
        self._context.report(finished_event(self._context.cluster, self.job, running, result, after))

    def _relay(self, started: datetime, line: str) -> None:
        level, message, fields = progress.parse_log_line(line)
        text = f"{message}\nhint: {fields['hint']}" if fields.get("hint") else message
        self._logs.add(started, LogLine(at=self._context.clock.now(), level=level, message=text))
        self._context.log.emit(level, message, **{**fields, "job": self.job.name})

    def _log(self, level: LogLevel, message: str) -> None:
        self._context.log.emit(level, message, job=self.job.name)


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
        summary=f"{subject} missed, the latest due at {format_timestamp(due_run.at)}",
        failures=record.failures,
        missed=due_run.count,
        last_success=record.last_success,
    )
