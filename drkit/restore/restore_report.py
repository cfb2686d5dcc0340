"""Timings derived from journals: the report of a restore with its RTO, and estimates for the next one."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, asdict, dataclass
from datetime import datetime
from statistics import median
from typing import Any

from drkit.common.errors import PreflightFailed
from drkit.steps import executor, step_graph
from drkit.steps import restore_journal as journal
from drkit.steps.executor import ConcurrencyGroup, simulate_duration
from drkit.steps.restore_journal import RestoreHistory, UnrestoredItem
from drkit.steps.step_graph import RestorePlan, Step, sort_steps

KILLED = "killed"
"""The status of an attempt or step that ended without recording one."""
DIFFERING_OBJECTS = "differing_objects"
"""The key under which a step's result counts the Kubernetes objects that differ from the backup."""
COMPARED = "compared"
"""The key under which a step's result lists what it found equal to the backup, such as ``ROW_COUNTS``."""
ROW_COUNTS, TABLE_CHECKSUMS = "row counts", "table checksums"
UNVERIFIED = "unverified"
"""The key under which a step's result names a source that it restored, but could not verify against the backup."""

_NEAREST_SAMPLES = 5
"""An estimate is the median of this many earlier runs: the closest in size, then the newest."""
_MIN_EFFECTIVE_BYTES = 16_000_000
"""Below this size, fixed costs dominate the duration of a step."""
_SAMPLED_JOURNALS = 20


@dataclass(frozen=True)
class StepReport:
    """One run of a step. ``start`` is in seconds since the start of the first attempt."""

    id: str
    action: str
    title: str
    status: str
    start: float
    seconds: float
    attempt: int
    error: str = ""

    @property
    def completed(self) -> bool:
        """Whether the step ran to its end."""
        return self.status in {journal.DONE, journal.PARTIAL}


@dataclass(frozen=True)
class AttemptReport:
    """One attempt. ``started`` is RFC 3339 in UTC; ``start`` is in seconds since the first attempt."""

    number: int
    started: str
    start: float
    seconds: float
    status: str


@dataclass(frozen=True)
class OldDnsRecord:
    """A DNS record as it was before the restore changed it."""

    name: str
    type: str
    values: tuple[str, ...]

    def __str__(self) -> str:
        return " ".join((self.name, self.type, *(self.values or ("(did not exist)",))))


@dataclass(frozen=True)
class CriticalPath:
    """The ids of the slowest chain of dependent steps, and its duration."""

    steps: tuple[str, ...] = ()
    seconds: float = 0.0


@dataclass(frozen=True, kw_only=True)
class RestoreReport:
    """The outcome of a restore across all its attempts."""

    plan: RestorePlan
    restore: str
    attempts: tuple[AttemptReport, ...]
    steps: tuple[StepReport, ...]
    """The completed runs, in start order."""
    aborted: tuple[StepReport, ...]
    """The runs that failed, were interrupted or were killed."""
    critical: CriticalPath
    seconds: float
    """The measured RTO: from the start to the last verification, including gaps between attempts."""
    roles_created: tuple[str, ...]
    warnings: tuple[str, ...]
    """The plan's warnings, followed by those of the steps."""
    notes: tuple[str, ...]
    reissue: tuple[str, ...]
    """External credentials and settings that the user has to reissue or update."""
    old_records: tuple[OldDnsRecord, ...]
    _: KW_ONLY
    finished: bool
    """Whether all steps were completed, in full or partially."""
    unrestored: tuple[UnrestoredItem, ...] = ()
    differing_objects: int = 0
    unverified: tuple[str, ...] = ()
    compared: tuple[str, ...] = ()

    @property
    def verified(self) -> bool:
        """Whether everything was restored and the fingerprints of the data match."""
        return self.finished and not self.unrestored and not self.unverified

    @property
    def started(self) -> str:
        """When the first attempt started, RFC 3339 in UTC with whole seconds."""
        return f"{self.attempts[0].started[:19]}Z"

    @property
    def point(self) -> str:
        """The newest recovery point that the restore read."""
        return max((source.point for source in self.plan.sources), default="")

    def as_json(self) -> dict[str, Any]:
        return {
            "cluster": self.plan.cluster,
            "target": self.plan.target,
            "restore": self.restore,
            "mode": self.plan.mode,
            "request": self.plan.as_json()["request"],
            "started": self.started,
            "point": self.point,
            "sources": [asdict(source) for source in self.plan.sources],
            "verified": self.verified,
            "partial": [asdict(item) for item in self.unrestored],
            "differing_objects": self.differing_objects,
            "unverified": list(self.unverified),
            "compared": list(self.compared),
            "rto_seconds": self.seconds,
            "roles_created": list(self.roles_created),
            "warnings": list(self.warnings),
            "notes": list(self.notes),
            "reissue": list(self.reissue),
            "old_records": [{**asdict(record), "values": list(record.values)} for record in self.old_records],
            "steps": [{**_run_as_json(step), "critical": step.id in self.critical.steps} for step in self.steps],
            "aborted": [_run_as_json(step) for step in self.aborted],
            "critical_path": {"steps": list(self.critical.steps), "seconds": self.critical.seconds},
            "attempts": [_run_as_json(attempt) for attempt in self.attempts],
        }


def _run_as_json(run: StepReport | AttemptReport) -> dict[str, Any]:
    return {"began" if key == "start" else key: value for key, value in asdict(run).items()}


def build_report(plan: RestorePlan, history: RestoreHistory, restore_id: str) -> RestoreReport:
    """Build the report of a finished or unfinished restore. The history must contain an attempt."""
    by_attempt = _split_by_attempt(history)
    first = datetime.fromisoformat(by_attempt[0][0]["at"])
    attempts: list[AttemptReport] = []
    runs: list[StepReport] = []
    steps_by_id = {step.id: step for step in plan.steps}
    for records in by_attempt:
        number, start = len(attempts) + 1, round((datetime.fromisoformat(records[0]["at"]) - first).total_seconds(), 3)
        attempt_runs = _collect_runs(records, steps_by_id, number, start)
        runs += attempt_runs
        seconds = max((record.get("since", 0.0) for record in records), default=0.0)
        attempts.append(AttemptReport(number, records[0]["at"], start, seconds, _attempt_status(records, attempt_runs)))
    done = sorted((run for run in runs if run.completed), key=lambda run: run.start)
    messages = _StepMessages(history.records)
    roles = [role for result in history.results.values() for role in result.get("roles_created", ())]
    return RestoreReport(
        plan=plan,
        restore=restore_id,
        attempts=tuple(attempts),
        steps=tuple(done),
        aborted=tuple(run for run in runs if not run.completed),
        critical=find_critical_path(plan.steps, {run.id: run.seconds for run in done}),
        seconds=round(attempts[-1].start + attempts[-1].seconds, 3),
        roles_created=tuple(dict.fromkeys(roles)),
        warnings=tuple(dict.fromkeys((*plan.warnings, *messages.texts(executor.WARNING)))),
        notes=tuple(messages.texts(executor.NOTE)),
        reissue=tuple(messages.texts(executor.REISSUE)),
        old_records=messages.old_records(),
        finished=any(attempt.status == journal.FINISHED for attempt in attempts),
        unrestored=history.unrestored,
        unverified=(
            *plan.skipped,
            *(result[UNVERIFIED] for result in history.results.values() if UNVERIFIED in result),
        ),
        differing_objects=sum(result.get(DIFFERING_OBJECTS, 0) for result in history.results.values()),
        compared=_list_compared(list(history.results.values())),
    )


def _list_compared(results: Sequence[Mapping[str, Any]]) -> tuple[str, ...]:
    """Return what was compared. Table checksums count only if every database has them."""
    by_step = [result.get(COMPARED, ()) for result in results]
    compared = {item for items in by_step for item in items}
    if any(ROW_COUNTS in items and TABLE_CHECKSUMS not in items for items in by_step):
        compared.discard(TABLE_CHECKSUMS)
    if any(DIFFERING_OBJECTS in result for result in results):
        compared.add("Kubernetes objects")
    return tuple(sorted(compared))


def _split_by_attempt(history: RestoreHistory) -> list[list[dict[str, Any]]]:
    attempts: list[list[dict[str, Any]]] = []
    for record in history.records:
        if "attempt" in record:
            attempts.append([record])
        elif attempts:
            attempts[-1].append(record)
    return attempts


def _collect_runs(
    records: Sequence[dict[str, Any]], steps: dict[str, Step], attempt: int, offset: float
) -> list[StepReport]:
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
            status = journal.PARTIAL if record.get("unrestored") else status
            runs.append(finish_run(step, status, record["since"], record.get("error", "")))
    return runs + [finish_run(step, KILLED, last) for step in list(started)]


def _attempt_status(records: Sequence[dict[str, Any]], runs: Iterable[StepReport]) -> str:
    if any(record.get("status") == journal.FINISHED for record in records):
        return journal.FINISHED
    statuses = {run.status for run in runs}
    return next((status for status in (journal.FAILED, journal.INTERRUPTED) if status in statuses), KILLED)


class _StepMessages:
    """The messages that steps wrote to the journal, without duplicates."""

    def __init__(self, records: Iterable[dict[str, Any]]) -> None:
        self._messages = [(record["message_type"], record["value"]) for record in records if "message_type" in record]

    def texts(self, kind: str) -> list[str]:
        return list(dict.fromkeys(value for message_kind, value in self._messages if message_kind == kind))

    def old_records(self) -> tuple[OldDnsRecord, ...]:
        """Return the first record per name and type, because a retried step sees its own change."""
        records: dict[tuple[str, str], OldDnsRecord] = {}
        for message_kind, value in self._messages:
            if message_kind == executor.OLD_RECORD:
                key = (value["name"], value["type"])
                records.setdefault(key, OldDnsRecord(*key, tuple(value["values"])))
        return tuple(records.values())


def find_critical_path(steps: Sequence[Step], seconds: Mapping[str, float]) -> CriticalPath:
    """Return the critical path, which bounds the duration of a restore however many steps run in parallel.

    Steps that are missing from ``seconds`` take no time.
    """
    ends: dict[str, float] = {}
    predecessors: dict[str, str] = {}
    for step in sort_steps(steps):
        last = max(step.needs, key=lambda need: ends[need], default="")
        predecessors[step.id] = last
        ends[step.id] = ends.get(last, 0.0) + seconds.get(step.id, 0.0)
    if not ends:
        return CriticalPath()
    current = max(ends, key=lambda step: ends[step])
    total = ends[current]
    chain = []
    while current:
        chain.append(current)
        current = predecessors[current]
    return CriticalPath(tuple(reversed(chain)), round(total, 3))


@dataclass(frozen=True)
class DurationSample:
    """The duration of an earlier run of a step, and its size in bytes (0 if it has none)."""

    action: str
    size: int
    seconds: float


@dataclass(frozen=True)
class RestoreEstimate:
    """The expected seconds for each step and for the plan. Steps without samples count as zero."""

    steps: Mapping[str, float]
    seconds: float
    path: CriticalPath
    unknown: tuple[str, ...]
    """Actions that were never run on this machine."""

    def as_json(self) -> dict[str, Any]:
        return {
            "seconds": self.seconds,
            "critical_path": list(self.path.steps),
            "steps": dict(self.steps),
            "never_run": list(self.unknown),
        }


def estimate_plan(
    steps: Sequence[Step], samples: Sequence[DurationSample], groups: Mapping[str, ConcurrencyGroup]
) -> RestoreEstimate:
    """Estimate the duration of a plan.

    Args:
        samples: durations from earlier restores, newest first.
        groups: the concurrency limits, by action.
    """
    durations = {step.id: seconds for step in steps if (seconds := _estimate_step(step, samples)) is not None}
    unknown = dict.fromkeys(step.action for step in steps if step.id not in durations)
    return RestoreEstimate(
        durations, simulate_duration(steps, durations, groups), find_critical_path(steps, durations), tuple(unknown)
    )


def _estimate_step(step: Step, samples: Iterable[DurationSample]) -> float | None:
    size = _effective_size(step.details.size)
    nearest = sorted(
        (sample for sample in samples if sample.action == step.action),
        key=lambda sample: abs(math.log(_effective_size(sample.size) / size)),
    )[:_NEAREST_SAMPLES]
    if not nearest:
        return None
    return round(median(sample.seconds * size / _effective_size(sample.size) for sample in nearest), 3)


def _effective_size(size: int) -> int:
    return max(size, _MIN_EFFECTIVE_BYTES)


def collect_samples(histories: Iterable[RestoreHistory]) -> list[DurationSample]:
    """Return the step durations of earlier restores, except steps that needed more than one attempt."""
    collected = []
    for history in histories:
        try:
            restore_plan = step_graph.parse_plan(history.plan)
        except PreflightFailed:
            continue
        if not history.attempts:
            continue
        result = build_report(restore_plan, history, "")
        retried = {run.id for run in result.aborted}
        sizes = {step.id: step.details.size for step in restore_plan.steps}
        collected += [
            DurationSample(run.action, sizes[run.id], run.seconds) for run in result.steps if run.id not in retried
        ]
    return collected


def load_recent_samples() -> list[DurationSample]:
    """Return samples from the latest restores on this machine, across all targets."""
    histories = (journal.read_journal(entry) for entry in journal.recent_journals(_SAMPLED_JOURNALS))
    return collect_samples(history for history in histories if history is not None)
