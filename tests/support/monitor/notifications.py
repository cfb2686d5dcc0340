"""Events for the notifier, with a clock and a reporter that tests control."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from drkit.service.monitor.job_events import JobChange, JobEvent, JobHealth, JobOutcome
from tests.support.builders import NOON

OUTCOMES = {JobChange.SUCCESS: JobOutcome.DONE, JobChange.RESOLVED: JobOutcome.DONE, JobChange.MISSED: None}


class Clock:
    """A clock set by the test."""

    def __init__(self) -> None:
        self.at = NOON

    def now(self) -> datetime:
        return self.at

    def monotonic(self) -> float:
        return self.at.timestamp()


class Reporter:
    """A reporter that records notes and warnings."""

    def __init__(self) -> None:
        self.warnings: list[str] = []

    def task(self, name: str, *, step: str = "") -> Any:
        raise NotImplementedError(name)

    def note(self, text: str) -> None:
        self.warnings.append(text)

    def warn(self, text: str) -> None:
        self.warnings.append(text)


def event(change: JobChange, job: str = "backup", **overrides: Any) -> JobEvent:
    """Return an event for a job that started at noon."""
    outcome = OUTCOMES.get(change, JobOutcome.FAILED)
    default = JobEvent(
        cluster="docfast",
        job=job,
        kind="backup",
        change=change,
        outcome=outcome,
        health_before=JobHealth.OK,
        health_after=JobHealth.OK if outcome is JobOutcome.DONE else JobHealth.FAILING,
        due=NOON,
        started=None if change is JobChange.MISSED else NOON,
        ended=NOON,
        exit_code=0 if outcome is JobOutcome.DONE else 10,
        summary="the box does not answer",
    )

    return default.replace(**overrides)
