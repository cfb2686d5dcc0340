"""The record of a rehearsal, and this machine's history of them.

An *application* is a namespace. Each one gets *checks* of its workloads, its data and its public names, and its
outcome is that of the worst. The record is written before the first machine is ordered, and again at the end.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from enum import StrEnum
from pathlib import Path

from pydantic import computed_field

from drkit.backup.recovery_key.risk_record import accepted_risks
from drkit.common import state, unreadable_records
from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.findings import Finding
from drkit.common.redaction import mask_document
from drkit.common.state_files import StateFile
from drkit.common.text_format import format_duration, join_truncated
from drkit.common.values import Timestamp, Value, to_document
from drkit.restore.engine.step_times import StepTimes
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.request import RestoreMode
from drkit.vault.points.archive_names import slug

SYSTEM = "kube-system"
"""The application that also stands for what belongs to no namespace."""

_MAX_NAMED = 10


class Outcome(StrEnum):
    """The result of a check, an application or a rehearsal, from best to worst."""

    PASSED = "passed"
    NOT_JUDGED = "not judged"
    """The rehearsal cannot tell, usually because the isolation has blocked something that is needed."""
    FAILED = "failed"
    UNFINISHED = "unfinished"
    """Only for a rehearsal: it is still running, or was interrupted or killed. That says nothing about the backups."""


class Aspect(StrEnum):
    """What a check looks at."""

    WORKLOADS = "workloads"
    DATA = "data"
    NAMES = "public names"
    OWN = "own checks"


class Check(Value):
    """One comparison of the rehearsal with production."""

    application: str
    aspect: Aspect
    subject: str
    """Such as ``Deployment/web``, a source, or a URL."""
    problem: str = ""
    needs: tuple[str, ...] = ()
    """The blocked destinations that can explain the problem."""
    is_undecided: bool = False
    """The problem is that the rehearsal could not test the subject."""

    @computed_field  # type: ignore[prop-decorator]
    @property
    def outcome(self) -> Outcome:
        if not self.problem:
            return Outcome.PASSED
        return Outcome.NOT_JUDGED if self.needs or self.is_undecided else Outcome.FAILED


class JudgedApplication(Value):
    """A namespace with its checks."""

    name: str
    checks: tuple[Check, ...]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def outcome(self) -> Outcome:
        return max((check.outcome for check in self.checks), key=list(Outcome).index)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def reason(self) -> str:
        """The first problem that has decided the outcome; empty if the application has passed."""
        outcome = self.outcome
        deciding = (check for check in self.checks if check.problem and check.outcome is outcome)
        return next((f"{check.subject}: {check.problem}" for check in deciding), "")

    @computed_field  # type: ignore[prop-decorator]
    @property
    def needs(self) -> list[str]:
        """The destinations without which it could not be judged."""
        return sorted({destination for check in self.checks for destination in check.needs})

    @property
    def risk(self) -> str:
        """The name under which the user accepts its outcome; empty if that is no risk."""
        if self.outcome is Outcome.FAILED:
            return f"rehearsal/{self.name}/failed"

        # The controllers of the provider need its API, which no rehearsal may reach.
        is_risk = self.outcome is Outcome.NOT_JUDGED and self.name != SYSTEM
        return f"rehearsal/{self.name}" if is_risk else ""


class ClusterShape(Value):
    """What production looked like in the backup that was rehearsed."""

    k3s_versions: tuple[str, ...] = ()
    """The distinct values of ``kubeletVersion`` in the topology, sorted."""
    applications: tuple[str, ...] = ()
    """The names of the applications in the descriptor, sorted: the namespaces with data or public names."""


class RehearsedDrill(Value):
    """A drill that has run on the rehearsal."""

    name: str
    outcome: str
    result: str
    exit_code: int = 0
    page: Path | None = None


class RehearsalRecord(Value):
    """What one run of ``drkit rehearse`` has shown."""

    cluster: str
    target: str
    started: Timestamp
    ended: Timestamp | None = None
    """None while the rehearsal runs, and after an interruption or a kill."""
    is_proof: bool = True
    """It has done what ``drkit restore`` would do without options. One of an older point, for example, has not."""
    is_real: bool = False
    """It was no rehearsal, but a rebuild that is now in production. Its report is that of the restore."""
    restore: str = ""
    """The id of the rebuild; empty if that has not started."""
    mode: RestoreMode | None = None
    sources: tuple[PlannedSource, ...] = ()
    shape: ClusterShape = ClusterShape()
    machines: int = 0
    cost: float = 0.0
    """In the currency of the provider's account, with VAT."""

    error: Finding | None = None
    """Why the cluster was not rebuilt, or could not be judged."""
    rto_seconds: float | None = None
    """The time from the start until the last application that works was seen working."""
    step_times: StepTimes = StepTimes()
    """For the estimates of later plans."""
    verified: tuple[str, ...] = ()
    """The sources that were restored, and showed no difference from the backup."""
    applications: tuple[JudgedApplication, ...] = ()
    accepted: tuple[str, ...] = ()
    """The risks that the user has accepted. They are those of today, and not those of the day of the rehearsal."""
    dependencies: dict[str, tuple[str, ...]] = {}
    """The destinations that each application has tried to reach."""
    not_tested: tuple[str, ...] = ()
    drills: tuple[RehearsedDrill, ...] = ()
    leftover: Finding | None = None
    """Why the machines still exist, if they do."""

    def named(self, outcome: Outcome) -> list[str]:
        """Return the names of the applications that have this outcome."""
        return [application.name for application in self.applications if application.outcome is outcome]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def outcome(self) -> Outcome:
        """That of the worst application which the user has not accepted."""
        if self.ended is None:
            return Outcome.UNFINISHED
        if self.error:
            return Outcome.FAILED

        outcomes = [application.outcome for application in self.applications if self.is_unsettled(application)]
        return max(outcomes, key=list(Outcome).index, default=Outcome.PASSED)

    def is_unsettled(self, application: JudgedApplication) -> bool:
        """Return whether an application is a risk that the user has not accepted."""
        return bool(application.risk) and application.risk not in self.accepted

    @computed_field  # type: ignore[prop-decorator]
    @property
    def point(self) -> str:
        """The newest recovery point that was read."""
        return max((source.point for source in self.sources), default="")

    @computed_field  # type: ignore[prop-decorator]
    @property
    def page(self) -> Path:
        """The report for a customer or an auditor. The record is next to it."""
        return _directory(self.cluster) / f"{self.started:%Y%m%dT%H%M%SZ}.html"

    @computed_field  # type: ignore[prop-decorator]
    @property
    def exit_code(self) -> int:
        if self.error:
            return self.error.exit_code
        if self.outcome in {Outcome.FAILED, Outcome.UNFINISHED}:
            return VerificationFailed.exit_code

        codes = [drill.exit_code for drill in self.drills]
        if self.leftover:
            codes.insert(0, self.leftover.exit_code)
        if self.outcome is Outcome.NOT_JUDGED:
            codes.append(SourceFailed.exit_code)
        return next(filter(None, codes), 0)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        if self.error:
            first_line, _, _ = self.error.message.partition("\n")
            return f"rehearsal failed: {first_line}"
        if self.rto_seconds is None:
            return f"rehearsal {self.outcome}"

        passed = f"{len(self.named(Outcome.PASSED))} of {len(self.applications)} applications"
        parts = [f"rehearsal {self.outcome}: {passed} came back in {format_duration(self.rto_seconds)}"]
        for outcome in (Outcome.FAILED, Outcome.NOT_JUDGED):
            if names := self.named(outcome):
                parts.append(f"{outcome}: {join_truncated(names, _MAX_NAMED)}")

        return "; ".join(parts)


def group_checks(checks: Iterable[Check]) -> tuple[JudgedApplication, ...]:
    """Return the applications that the checks belong to, sorted by name."""
    grouped: dict[str, list[Check]] = {}
    for check in checks:
        grouped.setdefault(check.application, []).append(check)

    return tuple(JudgedApplication(name=name, checks=tuple(grouped[name])) for name in sorted(grouped))


def save_record(record: RehearsalRecord) -> None:
    """Add a record to the history, or replace the one that has the same start."""
    masked = mask_document(to_document(record))
    state.write_durably(record.page.with_suffix(".json"), json.dumps(masked))


def read_rehearsals(cluster: str) -> list[RehearsalRecord]:
    """Return the rehearsals of a cluster that ran on this machine, newest first.

    The list ends before a record that cannot be read, even after the user has accepted its loss. That rehearsal may
    have failed, so no older one may decide.
    """
    directory = _directory(cluster)
    lost = {path for path in unreadable_records.list_lost() if path.parent == directory}

    accepted = tuple(accepted_risks(cluster).read())

    records = []
    for path in sorted({*directory.glob("*.json"), *lost}, reverse=True):
        record = StateFile[RehearsalRecord | None](path, RehearsalRecord, default=None).read()
        if record is None:
            break
        records.append(record.replace(accepted=accepted))

    return records


def _directory(cluster: str) -> Path:
    return state.state_dir() / "rehearsals" / slug(cluster)
