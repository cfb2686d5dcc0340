"""The results of ``drkit restore``: the preview of a plan, and the report that is derived from a journal.

The journal records the start and end of each step. An *attempt* is one run of the plan, and ``--resume`` adds another
one to the same journal. The report is rebuilt from the entire journal at the end of each attempt.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path

from pydantic import computed_field, field_validator

from drkit.common import state
from drkit.common.findings import Finding, Severity
from drkit.common.values import PreciseTimestamp, Timestamp, Value
from drkit.restore.engine.estimate import RestoreEstimate
from drkit.restore.engine.remaining_tasks import manual_tasks, pending_adoption
from drkit.restore.engine.step_times import StepTimes
from drkit.steps.base import RestorePlan, Step, StepCategory, sort_steps
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.restore_journal import AttemptEntry, RestoreHistory, StatusEntry
from drkit.steps.restore_summaries import RunStatus, first_old_records
from drkit.steps.results import FinalPoint, OldDnsRecord, StepMessage, UnrestoredItem
from drkit.vault.points.archive_names import slug

_COMPLETED = frozenset({RunStatus.DONE, RunStatus.PARTIAL})
_PROTECTION = frozenset({"configuration", "backup", "schedule"})
"""The subjects of those parts of an adoption without which the new cluster gets no backups."""


class PlanPreview(RestorePlan):
    """A plan, and the reasons to refuse it that are known before it runs."""

    refusals: tuple[Finding, ...] = ()
    changes: tuple[str, ...] = ()
    """What a refill changes in its cluster."""
    estimate: RestoreEstimate | None = None
    """None for a restore that is resumed."""


class StepReport(Value):
    """One run of a step. ``start`` is in seconds since the start of the first attempt."""

    id: str
    action: str
    title: str
    category: StepCategory
    status: RunStatus
    start: float
    seconds: float
    attempt: int
    error: str = ""
    critical: bool = False
    """The step is on the critical path."""

    @property
    def completed(self) -> bool:
        return self.status in _COMPLETED


class AttemptReport(Value):
    """One attempt. ``start`` is in seconds since the start of the first one."""

    number: int
    started: PreciseTimestamp
    start: float
    seconds: float
    status: RunStatus


@dataclass(frozen=True)
class CriticalPath:
    """The ids of the slowest chain of dependent steps, and its duration."""

    steps: tuple[str, ...] = ()
    seconds: float = 0.0


class RestoreReport(Value):
    """The outcome of a restore across all its attempts."""

    cluster: str
    target: str
    restore: str
    mode: RestoreMode
    request: RestoreRequest
    sources: tuple[PlannedSource, ...]
    source_vaults: dict[str, str] = {}
    """The vault from which each source was read."""
    locked_copies: dict[str, str] = {}
    """The locked copy that was read in place of that vault, if any."""
    partial: tuple[UnrestoredItem, ...]
    """What was not restored. With any such item, the command exits with 3."""
    differing_objects: int
    unverified: tuple[str, ...]
    """The sources that were skipped, or that could not be compared with the backup."""
    compared: tuple[str, ...]
    """What was found equal to the backup, such as "row counts"."""
    loaded: tuple[str, ...] = ()
    """The sources that now have their backup's content. A volume that has outlived its cluster is not among them."""
    sites: dict[str, tuple[str, ...]] = {}
    """The public names that answer again, with their new addresses. One behind a proxy or a tunnel has none."""
    roles_created: tuple[str, ...]
    warnings: tuple[str, ...]
    plan_warnings: int
    """How many of the first ``warnings`` are those of the plan."""
    notes: tuple[str, ...]
    reissue: tuple[str, ...]
    """External credentials and settings that the user has to reissue or update."""
    adoption: tuple[Finding, ...] = ()
    """What was done to protect the new cluster, and what was not."""
    manual_tasks: tuple[Finding, ...] = ()
    old_records: tuple[OldDnsRecord, ...]
    steps: tuple[StepReport, ...]
    """The completed runs, in start order."""
    aborted: tuple[StepReport, ...]
    """The runs that failed, were interrupted or were killed."""
    critical_path: CriticalPath
    attempts: tuple[AttemptReport, ...]
    report: Path
    """The HTML page. The ``.json`` and ``.txt`` versions are next to it."""

    @field_validator("request", mode="before")
    @classmethod
    def _drop_unknown_options(cls, request: object) -> object:
        """Keep the report of another version readable. Unlike a journal, a report is never resumed."""
        if not isinstance(request, dict):
            return request

        options = {field.alias or name for name, field in RestoreRequest.model_fields.items()}
        return {name: value for name, value in request.items() if name in options}

    @property
    def finished(self) -> bool:
        """Whether all steps were completed, in full or partially."""
        return self.attempts[-1].status is RunStatus.FINISHED

    @computed_field  # type: ignore[prop-decorator]
    @property
    def todo(self) -> list[Finding]:
        """All that remains for the user, most urgent first."""
        return open_tasks((*self.adoption, *self.manual_tasks))

    @computed_field  # type: ignore[prop-decorator]
    @property
    def unprotected(self) -> str:
        """Why the new cluster is left without a backup or a schedule; empty if it has both, or needs neither."""
        failures = [finding for finding in self.adoption if finding.is_failure and finding.subject in _PROTECTION]
        return failures[0].message if failures else ""

    @computed_field  # type: ignore[prop-decorator]
    @property
    def verified(self) -> bool:
        """Whether everything was restored and the fingerprints of the data match."""
        return self.finished and not self.partial and not self.unverified

    @computed_field  # type: ignore[prop-decorator]
    @property
    def started(self) -> Timestamp:
        return self.attempts[0].started

    @computed_field  # type: ignore[prop-decorator]
    @property
    def rto_seconds(self) -> float:
        """The time from the start to the last verification, including gaps between attempts."""
        return round(self.attempts[-1].start + self.attempts[-1].seconds, 3)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def point(self) -> str:
        """The newest recovery point that the restore read."""
        return max((source.point for source in self.sources), default="")

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        verb = "restored" if self.finished else "did not finish restoring"
        text = f"{verb} {self.point} in {self.rto_seconds:.0f} s, mode {self.mode}"
        return f"{text}; not verified: {', '.join(self.unverified)}" if self.unverified else text


def measure_steps(plan: RestorePlan, report: RestoreReport) -> StepTimes:
    """Return the times of a restore for later estimates. A step that was resumed has done only a part of its work."""
    resumed = {run.id for run in report.aborted}
    complete = [run for run in report.steps if run.status is RunStatus.DONE and run.id not in resumed]
    unloaded = {step.id for step in plan.steps if step.loads_source and step.source not in report.loaded}

    return StepTimes.measure(plan, {run.id: run.seconds for run in complete if run.id not in unloaded})


def open_tasks(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings that need an action, most urgent first."""
    tasks = [finding for finding in findings if finding.severity is not Severity.OK]
    return sorted(tasks, key=lambda task: task.severity.rank, reverse=True)


def build_report(plan: RestorePlan, history: RestoreHistory) -> RestoreReport:
    """Build the report of a finished or unfinished restore. The history must contain an attempt."""
    attempts, runs = _replay(plan, history)
    done = sorted((run for run in runs if run.completed), key=lambda run: run.start)
    critical = find_critical_path(_as_run(plan.steps, done), {run.id: run.seconds for run in done})

    results = history.results
    unrestored = {entry.step: entry.unrestored for entry in history.entries_of(StatusEntry) if entry.result}
    unverified = (step.source for step in plan.steps if step.id in results and results[step.id].unverified)
    compared = {item for result in results.values() for item in result.compared}
    not_compared = {item for result in results.values() for item in result.not_compared}

    finished = attempts[-1].status is RunStatus.FINISHED
    return RestoreReport(
        cluster=plan.cluster,
        target=plan.target,
        restore=history.restore_id,
        mode=plan.mode,
        request=plan.request,
        sources=tuple(_with_final_points(plan, history)),
        source_vaults=history.source_vaults,
        locked_copies=history.locked_copies,
        partial=tuple(item for items in unrestored.values() for item in items),
        differing_objects=sum(result.differing_objects for result in results.values()),
        unverified=(*plan.skipped, *unverified),
        compared=tuple(sorted(compared - not_compared)),
        loaded=tuple(dict.fromkeys(_loaded_sources(plan, history))),
        sites={name: addresses for result in results.values() for name, addresses in result.sites.items()},
        roles_created=tuple(dict.fromkeys(role for result in results.values() for role in result.roles_created)),
        warnings=tuple(dict.fromkeys((*plan.warnings, *_texts(history, "warning")))),
        plan_warnings=len(plan.warnings),
        notes=_texts(history, "note"),
        reissue=_texts(history, "reissue"),
        adoption=pending_adoption(plan, history) if finished else (),
        manual_tasks=tuple(manual_tasks(plan, history)) if finished else (),
        old_records=first_old_records(message.value for message in history.entries_of(StepMessage)),
        steps=tuple(run.replace(critical=run.id in critical.steps) for run in done),
        aborted=tuple(run for run in runs if not run.completed),
        critical_path=critical,
        attempts=tuple(attempts),
        report=state.state_dir() / "reports" / slug(plan.target) / f"{history.restore_id}.html",
    )


def _with_final_points(plan: RestorePlan, history: RestoreHistory) -> Iterator[PlannedSource]:
    """Yield the plan's sources. A move has taken its data from a later point, after which nothing was written."""
    final_points = {name: final.point for final in history.results_of(FinalPoint) for name in final.sources}

    for planned in plan.sources:
        point = final_points.get(planned.source)
        yield replace(planned, point=point, age=0) if point else planned


def _loaded_sources(plan: RestorePlan, history: RestoreHistory) -> Iterator[str]:
    results = history.results
    for step in plan.steps:
        result = results.get(step.id)
        if result is None or result.skipped or not step.source:
            continue

        # No step loads the objects. Those that apply them report a comparison.
        if step.loads_source or result.compared:
            yield step.source


def _replay(plan: RestorePlan, history: RestoreHistory) -> tuple[list[AttemptReport], list[StepReport]]:
    """Return the attempts in a journal, and every run of a step in them."""
    starts: list[datetime] = []
    entries_by_attempt: list[list[StatusEntry]] = []
    for entry in history.entries:
        if isinstance(entry, AttemptEntry):
            starts.append(entry.at)
            entries_by_attempt.append([])
        elif isinstance(entry, StatusEntry):
            entries_by_attempt[-1].append(entry)

    attempts: list[AttemptReport] = []
    runs: list[StepReport] = []
    for started, entries in zip(starts, entries_by_attempt, strict=True):
        attempt = AttemptReport(
            number=len(attempts) + 1,
            started=started,
            start=round((started - starts[0]).total_seconds(), 3),
            seconds=max((entry.since for entry in entries), default=0.0),
            status=_attempt_status(entries),
        )
        attempts.append(attempt)
        runs += _step_runs(plan, attempt, entries)

    return attempts, runs


def _attempt_status(entries: Sequence[StatusEntry]) -> RunStatus:
    statuses = {entry.status for entry in entries}
    for ending in (RunStatus.FINISHED, RunStatus.FAILED, RunStatus.INTERRUPTED):
        if ending in statuses:
            return ending
    return RunStatus.KILLED


def _step_runs(plan: RestorePlan, attempt: AttemptReport, entries: Sequence[StatusEntry]) -> Iterator[StepReport]:
    starts = {entry.step: entry.since for entry in entries if entry.status is RunStatus.STARTED}
    ends = {entry.step: entry for entry in entries if entry.status is not RunStatus.STARTED}

    for step in plan.steps:
        if step.id in starts:
            end = ends.get(step.id) or StatusEntry(status=RunStatus.KILLED, since=attempt.seconds)
            yield StepReport(
                id=step.id,
                action=step.action,
                title=step.describe(),
                category=step.category,
                status=RunStatus.PARTIAL if end.unrestored else end.status,
                start=round(attempt.start + starts[step.id], 3),
                seconds=round(end.since - starts[step.id], 3),
                attempt=attempt.number,
                error=end.error,
            )


def _texts(history: RestoreHistory, message_type: str) -> tuple[str, ...]:
    messages = history.entries_of(StepMessage)
    return tuple(dict.fromkeys(str(message.value) for message in messages if message.message_type == message_type))


def _as_run(steps: Sequence[Step], runs: Sequence[StepReport]) -> list[Step]:
    """Return the steps with the dependencies that they had in fact, for the critical path.

    A step always waits for its ``needs``, but may start before the steps that it ``awaits``. An awaited step therefore
    counts as a need only if it had ended when the later step started.
    """
    starts = {run.id: run.start for run in runs}
    ends = {run.id: round(run.start + run.seconds, 3) for run in runs}

    def waited_for(step: Step) -> tuple[str, ...]:
        return tuple(name for name in step.awaits if name in ends and ends[name] <= starts.get(step.id, 0.0))

    return [step.replace(needs=step.needs + waited_for(step)) for step in steps]


def find_critical_path(steps: Sequence[Step], seconds: Mapping[str, float]) -> CriticalPath:
    """Return the critical path, which bounds the duration of a restore however many steps run in parallel.

    Steps that are missing from ``seconds`` take no time.
    """
    if not steps:
        return CriticalPath()

    # When each step would end if it started as soon as its slowest need had ended.
    ends: dict[str, float] = {}
    slowest_needs: dict[str, str] = {}
    for step in sort_steps(steps):
        slowest = max(step.needs, key=lambda need: ends[need], default="")
        slowest_needs[step.id] = slowest
        ends[step.id] = ends.get(slowest, 0.0) + seconds.get(step.id, 0.0)

    last = max(ends, key=lambda step_id: ends[step_id])
    chain = [last]
    while need := slowest_needs[chain[-1]]:
        chain.append(need)

    return CriticalPath(tuple(reversed(chain)), round(ends[last], 3))
