"""Timings derived from journals: the report of a restore with its RTO, and estimates for the next one."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from drkit.restore.engine import action, journal
from drkit.restore.engine.critical import Path, path

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.restore.engine.journal import History
    from drkit.restore.engine.plan import Plan, Step

KILLED = "killed"
"""The status of an attempt or step that ended without recording one."""


@dataclass(frozen=True)
class StepReport:
    """One run of a step. ``began`` is in seconds since the start of the first attempt."""

    id: str
    action: str
    title: str
    status: str
    began: float
    seconds: float
    attempt: int
    error: str = ""


@dataclass(frozen=True)
class AttemptReport:
    """One attempt. ``started`` is RFC 3339 in UTC; ``began`` is in seconds since the first attempt."""

    number: int
    started: str
    began: float
    seconds: float
    status: str


@dataclass(frozen=True)
class OldRecord:
    """A DNS record as it was before the restore changed it."""

    name: str
    type: str
    values: tuple[str, ...]

    def __str__(self) -> str:
        return " ".join((self.name, self.type, *(self.values or ("(did not exist)",))))


@dataclass(frozen=True)
class Report:
    """The outcome of a restore across all its attempts."""

    plan: Plan
    restore: str
    attempts: tuple[AttemptReport, ...]
    steps: tuple[StepReport, ...]
    """The successful runs, in start order."""
    cut_short: tuple[StepReport, ...]
    """The runs that failed, were interrupted or were killed."""
    critical: Path
    seconds: float
    """The measured RTO: from the start to the last verification, including gaps between attempts."""
    roles_made: tuple[str, ...]
    warnings: tuple[str, ...]
    """The plan's warnings, followed by those of the steps."""
    notes: tuple[str, ...]
    reissue: tuple[str, ...]
    """External credentials and settings that the user has to reissue or update."""
    old_records: tuple[OldRecord, ...]
    finished: bool
    """Whether all steps, including every verification, succeeded."""

    @property
    def started(self) -> str:
        """When the first attempt began, RFC 3339 in UTC with whole seconds."""
        return f"{self.attempts[0].started[:19]}Z"

    @property
    def point(self) -> str:
        """The newest recovery point that the restore read."""
        return max((source.point for source in self.plan.draws_on), default="")

    def as_json(self) -> dict[str, Any]:
        return {
            "target": self.plan.target,
            "restore": self.restore,
            "mode": self.plan.mode,
            "started": self.started,
            "point": self.point,
            "draws_on": [asdict(source) for source in self.plan.draws_on],
            "proofs_equal": self.finished,
            "rto_seconds": self.seconds,
            "roles_made": list(self.roles_made),
            "warnings": list(self.warnings),
            "notes": list(self.notes),
            "reissue": list(self.reissue),
            "old_records": [{**asdict(record), "values": list(record.values)} for record in self.old_records],
            "steps": [{**asdict(step), "critical": step.id in self.critical.steps} for step in self.steps],
            "cut_short": [asdict(step) for step in self.cut_short],
            "critical_path": {"steps": list(self.critical.steps), "seconds": self.critical.seconds},
            "attempts": [asdict(attempt) for attempt in self.attempts],
        }


def of(plan: Plan, history: History, restore: str) -> Report:
    """Build the report of a finished or unfinished restore. The history must contain an attempt."""
    by_attempt = _parts(history)
    first = _time(by_attempt[0][0]["at"])
    attempts: list[AttemptReport] = []
    runs: list[StepReport] = []
    steps_by_id = {step.id: step for step in plan.steps}
    for records in by_attempt:
        number, began = len(attempts) + 1, round((_time(records[0]["at"]) - first).total_seconds(), 3)
        attempt_runs = _runs(records, steps_by_id, number, began)
        runs += attempt_runs
        seconds = max((record.get("since", 0.0) for record in records), default=0.0)
        attempts.append(AttemptReport(number, records[0]["at"], began, seconds, _ended(records, attempt_runs)))
    done = sorted((run for run in runs if run.status == journal.DONE), key=lambda run: run.began)
    messages = _Told(history.records)
    roles = [role for result in history.results.values() for role in result.get("roles_made", ())]
    return Report(
        plan=plan,
        restore=restore,
        attempts=tuple(attempts),
        steps=tuple(done),
        cut_short=tuple(run for run in runs if run.status != journal.DONE),
        critical=path(plan.steps, {run.id: run.seconds for run in done}),
        seconds=round(attempts[-1].began + attempts[-1].seconds, 3),
        roles_made=tuple(dict.fromkeys(roles)),
        warnings=tuple(dict.fromkeys((*plan.warnings, *messages.texts(action.WARNING)))),
        notes=tuple(messages.texts(action.NOTE)),
        reissue=tuple(messages.texts(action.REISSUE)),
        old_records=messages.old_records(),
        finished=any(attempt.status == journal.FINISHED for attempt in attempts),
    )


def _parts(history: History) -> list[list[dict[str, Any]]]:
    attempts: list[list[dict[str, Any]]] = []
    for record in history.records:
        if "attempt" in record:
            attempts.append([record])
        elif attempts:
            attempts[-1].append(record)
    return attempts


def _time(text: str) -> datetime:
    return datetime.fromisoformat(text)


def _runs(records: Sequence[dict[str, Any]], steps: dict[str, Step], attempt: int, offset: float) -> list[StepReport]:
    """Return the step runs of one attempt. A run without an end lasts until the attempt's last record."""
    last = max((record.get("since", 0.0) for record in records), default=0.0)
    started: dict[str, float] = {}
    runs = []

    def finish_run(step: str, status: str, end: float, error: str = "") -> StepReport:
        planned = steps[step]
        start = started.pop(step)
        return StepReport(
            step, planned.action, planned.title, status, round(offset + start, 3), round(end - start, 3), attempt, error
        )

    for record in records:
        step, status = record.get("step"), record.get("status")
        if step not in steps or status is None:
            continue
        if status == journal.STARTED:
            started[step] = record["since"]
        elif step in started:
            runs.append(finish_run(step, status, record["since"], record.get("error", "")))
    return runs + [finish_run(step, KILLED, last) for step in list(started)]


def _ended(records: Sequence[dict[str, Any]], runs: Iterable[StepReport]) -> str:
    if any(record.get("status") == journal.FINISHED for record in records):
        return journal.FINISHED
    statuses = {run.status for run in runs}
    return next((status for status in (journal.FAILED, journal.INTERRUPTED) if status in statuses), KILLED)


class _Told:
    """The messages that steps wrote to the journal, without duplicates."""

    def __init__(self, records: Iterable[dict[str, Any]]) -> None:
        self._told = [(record["told"], record["value"]) for record in records if "told" in record]

    def texts(self, kind: str) -> list[str]:
        return list(dict.fromkeys(value for message_kind, value in self._told if message_kind == kind))

    def old_records(self) -> tuple[OldRecord, ...]:
        """Return the first record per name and type, because a retried step sees its own change."""
        records: dict[tuple[str, str], OldRecord] = {}
        for message_kind, value in self._told:
            if message_kind == action.OLD_RECORD:
                key = (value["name"], value["type"])
                records.setdefault(key, OldRecord(*key, tuple(value["values"])))
        return tuple(records.values())
