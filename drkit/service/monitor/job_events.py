"""The events that the scheduler sends to notifiers when a job finishes or misses a run."""

from __future__ import annotations

from enum import StrEnum
from typing import Protocol

from drkit.common.findings import Finding
from drkit.common.values import Timestamp, Value

# The kinds of jobs.
BACKUP = "backup"
VERIFY = "verify"
VERIFY_DEEP = "verify-deep"
PRUNE = "prune"
HARDEN = "harden"
REAP = "reap"  # removes expired rehearsals
CHECK = "check"  # tests that Hetzner can provide the machines for a restore
DRILLS = "drills"
REHEARSAL = "rehearsal"
WAL_LAG = "wal-lag"
NOTIFY = "notify"
COPY = "copy"
COPY_WAL = "copy-wal"
KINDS = (BACKUP, VERIFY, VERIFY_DEEP, PRUNE, HARDEN, REAP, CHECK, DRILLS, REHEARSAL, WAL_LAG, NOTIFY, COPY, COPY_WAL)


class JobOutcome(StrEnum):
    """How a run ended."""

    DONE = "done"
    """Exit code 0."""
    FAILED = "failed"
    """Any other exit code, or killed by another process."""
    TIMED_OUT = "timed-out"
    """Terminated at its time limit."""
    INTERRUPTED = "interrupted"
    """The scheduler was stopped. The run cleaned up and is repeated when the scheduler restarts."""
    CRASHED = "crashed"
    """The scheduler or the machine died during the run."""


class JobHealth(StrEnum):
    """The status of a job after its last run, ignoring interrupted runs."""

    UNKNOWN = "unknown"
    OK = "ok"
    FAILING = "failing"


class JobChange(StrEnum):
    """How an event changes the status of a job."""

    SUCCESS = "success"
    FAILURE = "failure"
    """The first of consecutive failures."""
    STILL_FAILING = "still-failing"
    RESOLVED = "recovery"
    MISSED = "missed"
    """Due runs did not start, for example while the machine was off. One run replaces all of them."""
    INTERRUPTED = "interrupted"
    """Stopped with the scheduler. The status is unchanged."""


class JobEvent(Value):
    """A finished or missed run of a job.

    Attributes:
        job: the job's name, such as ``backup``.
        kind: the job's kind, such as ``backup``.
        outcome: None for ``MISSED``, which is sent before the catch-up run.
        due: the scheduled time; the latest one if several were missed.
        started: None for ``MISSED``.
        ended: for ``MISSED``, when it was noticed.
        exit_code: see ``drkit.common.errors.EXIT_CODES``; negative for a signal.
        summary: one line without secrets.
        transient: whether the error may end by itself.
        failures: the number of consecutive failures, including this run.
        missed: for ``MISSED``, the number of runs that did not start.
        last_success: the end of the last successful run, which may be this one.
        shrinkage: the losses of data that a backup has noticed, and that the user has not accepted.
        news: what a backup has protected for the first time, and an application that was deleted.
    """

    cluster: str
    job: str
    kind: str
    change: JobChange
    outcome: JobOutcome | None
    health_before: JobHealth
    health_after: JobHealth
    due: Timestamp
    started: Timestamp | None
    ended: Timestamp
    exit_code: int | None
    summary: str
    transient: bool = False
    failures: int = 0
    missed: int = 0
    last_success: Timestamp | None = None
    shrinkage: tuple[Finding, ...] = ()
    news: tuple[Finding, ...] = ()

    @property
    def needs_attention(self) -> bool:
        return self.change in (JobChange.FAILURE, JobChange.STILL_FAILING, JobChange.MISSED)


class JobListener(Protocol):
    """Receives events in the job's thread, after the result is saved. Exceptions are only logged.

    A listener must enforce its own timeout, because the job cannot run again until it returns.
    """

    def __call__(self, event: JobEvent, /) -> None: ...


def classify_change(outcome: JobOutcome, previous: JobHealth) -> JobChange:
    """Return how a run's outcome changes the status of its job."""
    if outcome is JobOutcome.INTERRUPTED:
        return JobChange.INTERRUPTED

    was_failing = previous is JobHealth.FAILING
    if outcome is JobOutcome.DONE:
        return JobChange.RESOLVED if was_failing else JobChange.SUCCESS
    return JobChange.STILL_FAILING if was_failing else JobChange.FAILURE


def health_after(outcome: JobOutcome, previous: JobHealth) -> JobHealth:
    """Return the status of a job after a run."""
    if outcome is JobOutcome.INTERRUPTED:
        return previous
    return JobHealth.OK if outcome is JobOutcome.DONE else JobHealth.FAILING
