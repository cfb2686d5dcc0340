"""The events that the scheduler sends to notifiers when a job finishes or misses a run."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Protocol

from drkit.clock import to_text

if TYPE_CHECKING:
    from datetime import datetime

    from drkit.points.shrinkage import ShrinkageNotice
    from drkit.schedule.jobs import Job
    from drkit.schedule.record import Ended, Record
    from drkit.schedule.timing import Due


class Outcome(StrEnum):
    """How a run ended."""

    DONE = "done"
    """Exit code 0."""
    FAILED = "failed"
    """Any other exit code, or killed by another process."""
    TIMED_OUT = "timed-out"
    """Terminated at its time limit."""
    INTERRUPTED = "interrupted"
    """The scheduler was stopped. The run cleaned up and is repeated when the scheduler restarts."""
    CUT_SHORT = "cut-short"
    """The scheduler or the machine died during the run."""


class Health(StrEnum):
    """The status of a job after its last run, ignoring interrupted runs."""

    UNKNOWN = "unknown"
    OK = "ok"
    FAILING = "failing"


class Change(StrEnum):
    """How an event changes the status of a job."""

    SUCCESS = "success"
    FAILURE = "failure"
    """The first of consecutive failures."""
    STILL_FAILING = "still-failing"
    RECOVERY = "recovery"
    MISSED = "missed"
    """Due runs did not start, for example while the machine was off. One run replaces all of them."""
    INTERRUPTED = "interrupted"
    """Stopped with the scheduler. The status is unchanged."""


@dataclass(frozen=True)
class Event:
    """A finished or missed run of a job.

    Attributes:
        job: the job's name, such as ``backup/databases``.
        kind: the job's kind, such as ``backup``.
        outcome: None for ``MISSED``, which is sent before the catch-up run.
        was: the status before the run.
        now: the status after the run.
        due: the scheduled time; the latest one if several were missed.
        started: None for ``MISSED``.
        ended: for ``MISSED``, when it was noticed.
        exit_code: see ``drkit.errors.EXIT_CODES``; negative for a signal.
        summary: one line without secrets.
        failures: the number of consecutive failures, including this run.
        last_success: the end of the last successful run, which may be this one.
        shrinkage: the unaccepted losses that a backup reported.
    """

    cluster: str
    job: str
    kind: str
    change: Change
    outcome: Outcome | None
    was: Health
    now: Health
    due: datetime
    started: datetime | None
    ended: datetime
    exit_code: int | None
    summary: str
    failures: int = 0
    missed: int = 0
    last_success: datetime | None = None
    shrinkage: tuple[ShrinkageNotice, ...] = ()

    @property
    def bad(self) -> bool:
        return self.change in (Change.FAILURE, Change.STILL_FAILING, Change.MISSED)

    def as_json(self) -> dict[str, Any]:
        times = {name: getattr(self, name) for name in ("due", "started", "ended", "last_success")}
        return {**asdict(self), **{name: None if time is None else to_text(time) for name, time in times.items()}}


class Listener(Protocol):
    """Receives events in the job's thread, after the result is saved. Exceptions are only logged.

    A listener must enforce its own timeout, because the job cannot run again until it returns.
    """

    def __call__(self, event: Event, /) -> None:
        ...


def change(outcome: Outcome, was: Health) -> Change:
    """Return how a run's outcome changes the status of its job."""
    if outcome is Outcome.INTERRUPTED:
        return Change.INTERRUPTED
    if outcome is Outcome.DONE:
        return Change.RECOVERY if was is Health.FAILING else Change.SUCCESS
    return Change.STILL_FAILING if was is Health.FAILING else Change.FAILURE


def health(outcome: Outcome, was: Health) -> Health:
    """Return the status of a job after a run."""
    if outcome is Outcome.INTERRUPTED:
        return was
    return Health.OK if outcome is Outcome.DONE else Health.FAILING


def finished(cluster: str, job: Job, before: Record, ending: Ended, after: Record) -> Event:
    """Return the event for a finished run, given the job's record before and after it."""
    return Event(
        cluster=cluster,
        job=job.name,
        kind=job.kind,
        change=change(ending.outcome, before.health),
        outcome=ending.outcome,
        was=before.health,
        now=after.health,
        due=ending.due,
        started=ending.started,
        ended=ending.ended,
        exit_code=ending.exit_code,
        summary=ending.summary,
        failures=after.failures,
        last_success=after.last_success,
        shrinkage=ending.shrinkage,
    )


def missed(cluster: str, job: Job, record: Record, found: Due, now: datetime) -> Event:
    """Return the event for runs that did not start on time."""
    subject = "a run was" if found.times == 1 else f"{found.times} runs were"
    return Event(
        cluster=cluster,
        job=job.name,
        kind=job.kind,
        change=Change.MISSED,
        outcome=None,
        was=record.health,
        now=record.health,
        due=found.at,
        started=None,
        ended=now,
        exit_code=None,
        summary=f"{subject} missed, the latest due at {to_text(found.at)}; starting one catch-up run",
        failures=record.failures,
        missed=found.times,
        last_success=record.last_success,
    )
