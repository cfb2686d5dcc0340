"""The execution of one job: check that it is due, queue for its vaults, run it, save and report the result."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from drkit import process, state
from drkit.errors import SchedulerRuns
from drkit.observe import log as logs
from drkit.observe.log import Level
from drkit.observe.text import duration
from drkit.schedule import child, events, record
from drkit.schedule.events import Outcome
from drkit.schedule.record import Ended
from drkit.schedule.store import lock_name
from drkit.schedule.summary import passes, sealed, shrinkage, summary
from drkit.schedule.timing import Due

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from drkit.clock import Clock
    from drkit.observe.log import Log
    from drkit.schedule.child import Result
    from drkit.schedule.events import Event, Listener
    from drkit.schedule.jobs import Job
    from drkit.schedule.lanes import Lanes
    from drkit.schedule.record import Record
    from drkit.schedule.store import Store

_LOCK_SECONDS = 5.0
"""Longer than a replaced pod takes to terminate."""


@dataclass(frozen=True)
class Shared:
    """The state that all jobs of a scheduler share.

    Attributes:
        stopping: set when the scheduler shuts down.
        listeners: called for finished and missed runs.
        program: the command to which a job's arguments are appended.
        start_listeners: called with the job's name and kind when a run starts.
    """

    cluster: str
    store: Store
    lanes: Lanes
    clock: Clock
    log: Log
    ending: threading.Event
    listeners: Sequence[Listener] = ()
    program: tuple[str, ...] = process.DRKIT
    starters: Sequence[Callable[[str, str], None]] = ()


class Runner:
    """Runs one scheduled job."""

    def __init__(self, job: Job, shared: Shared) -> None:
        self.job = job
        self._shared = shared
        self._busy = threading.Lock()

    @property
    def busy(self) -> bool:
        """Whether the job is running or queued."""
        return self._busy.locked()

    def begin(self) -> None:
        """Load the job's record and mark a run that a dead scheduler left behind as crashed."""
        now = self._shared.clock.now()
        stored = self._shared.store.get(self.job.name)
        if stored is not None and stored.running is not None:
            self._end(stored, record.died(stored.running, now))
        self.look()

    def look(self) -> datetime | None:
        """Return when the job is next due, or None while it is running."""
        if not self._busy.acquire(blocking=False):
            return None
        try:
            return record.upcoming(self._settled())
        finally:
            self._busy.release()

    def fire(self) -> None:
        """Run the job if it is due, and again if it became due in the meantime."""
        with self._busy:
            first = True
            while not self._shared.ending.is_set() and self._once(tell=first):
                first = False

    def run_now(self, patience: float = 0.0) -> Ended:
        """Run the job immediately, on behalf of an external scheduler.

        Args:
            retry_seconds: how long to keep retrying after transient errors.
        """
        deadline = self._shared.clock.monotonic() + patience
        with ExitStack() as stack:
            if self._is_alone(stack):
                self.begin()
            with self._busy:
                current, now = self._settled(), self._shared.clock.now()
                due_run = record.wanted(current, now)
                if due_run is not None and record.missed(current, due_run, now):
                    self._tell(events.missed(self._shared.cluster, self.job, current, due_run, now))
                result = self._run(current, due_run or Due(now, 1))
                while self._comes_again(deadline):
                    current = self._settled()
                    result = self._run(current, record.wanted(current, self._shared.clock.now()) or Due(result.due, 0))
                return result

    def _comes_again(self, until: float) -> bool:
        """Wait for the next retry. Return False if none is due before the deadline, or on shutdown."""
        context, retry_at = self._shared, self._settled().retry_at
        if retry_at is None:
            return False
        seconds = max(0.0, (retry_at - context.clock.now()).total_seconds())
        if context.clock.monotonic() + seconds > until:
            return False
        self._say(Level.INFO, f"retrying in {duration(seconds)}")
        return not context.ending.wait(seconds)

    def _is_alone(self, stack: ExitStack) -> bool:
        """Lock the job unless a scheduler or another ``schedule once`` may be running it.

        Only with the lock is a run that is marked as running known to be dead. Without it, the job still runs and waits
        for the vault locks.
        """
        if state.holder(lock_name(self._shared.cluster)) is not None:
            return False
        name = f"{lock_name(self._shared.cluster)}.{self.job.name.replace('/', '.')}"
        operation = f"drkit schedule once {self.job.name}"
        try:
            stack.enter_context(state.exclusive(name, operation, _LOCK_SECONDS, SchedulerRuns, lambda _: None))
        except SchedulerRuns:
            return False
        return True

    def end(self) -> None:
        """Interrupt the current run and start no more."""
        self._shared.ending.set()

    def _settled(self) -> Record:
        context, name = self._shared, self.job.name
        now = context.clock.now()
        stored = context.store.get(name)
        current = record.new(self.job.times, now) if stored is None else record.settled(stored, self.job.times, now)
        if current != stored:
            context.store.put(name, current)
        return current

    def _once(self, *, tell: bool) -> bool:
        """Run the job once if it is due, and return whether it ran."""
        context = self._shared
        current, now = self._settled(), context.clock.now()
        due_run = record.wanted(current, now)
        if due_run is None:
            return False
        if tell and record.missed(current, due_run, now):
            self._tell(events.missed(context.cluster, self.job, current, due_run, now))
        with context.lanes.hold(self.job.name, self.job.uses, context.ending, self._waiting) as acquired:
            # This run also covers due times that passed in the queue.
            current = self._settled()
            due_run = record.wanted(current, context.clock.now())
            if not acquired or due_run is None:
                return False
            self._run(current, due_run)
        return True

    def _waiting(self, before: str) -> None:
        self._say(Level.INFO, f"waiting for {before}, which uses the same vault or cluster")

    def _run(self, known: Record, found: Due) -> Ended:
        context = self._shared
        started, begin = context.clock.now(), context.clock.monotonic()
        running = record.begun(known, found, started)
        context.store.put(self.job.name, running)
        self._say(Level.INFO, "starting" if found.times else "starting again after a failure")
        for listener in context.starters:
            self._pass_on(partial(listener, self.job.name, self.job.kind))
        details = self._result()
        result = Ended(
            due=found.at,
            started=started,
            ended=context.clock.now(),
            seconds=round(context.clock.monotonic() - begin, 3),
            **details,
        )
        self._end(running, result)
        return result

    def _result(self) -> dict[str, Any]:
        """Run the process and return the fields of ``FinishedRun`` other than its times."""
        context, job = self._shared, self.job
        try:
            result = child.run((*context.program, *job.arguments), job.limit, context.ending, self._relay)
        except OSError as error:
            message = f"the job could not be started: {error.strerror or error}"
            return {"outcome": Outcome.FAILED, "exit_code": None, "summary": message}
        return {
            "outcome": result.outcome,
            "exit_code": result.status,
            "summary": self._words(result),
            "passes": passes(result.printed),
            "sealed": sealed(result.printed),
            "shrinkage": shrinkage(result.printed),
        }

    def _words(self, done: Result) -> str:
        if done.outcome is Outcome.TIMED_OUT:
            return f"terminated after its limit of {duration(self.job.limit)}"
        return summary(self.job.kind, done.status, done.printed, done.last_message)

    def _end(self, running: Record, ending: Ended) -> None:
        after = record.ended(running, self.job, ending)
        self._shared.store.put(self.job.name, after)
        self._tell(events.finished(self._shared.cluster, self.job, running, ending, after))

    def _relay(self, line: str) -> None:
        level, message, fields = logs.parse(line)
        self._shared.log.say(level, message, **{**fields, "job": self.job.name})

    def _say(self, level: Level, message: str) -> None:
        self._shared.log.say(level, message, job=self.job.name)

    def _tell(self, event: Event) -> None:
        self._shared.log.say(
            Level.ERROR if event.bad else Level.INFO,
            f"{event.change.value}: {event.summary}",
            job=event.job,
            event=event.as_json(),
        )
        for listener in self._shared.listeners:
            self._pass_on(partial(listener, event))

    def _pass_on(self, tell: Callable[[], None]) -> None:
        try:
            tell()
        except Exception as error:  # noqa: BLE001 - a listener must not break the job
            self._say(Level.ERROR, f"notification failed: {type(error).__name__}: {error}")
