"""What the planner has to say about a plan. Code decides by a finding's ``code``, and only the user reads its text."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum, auto

from drkit.common.errors import DrkitError
from drkit.common.findings import Finding, Severity


class PlanCode(StrEnum):
    """The codes of a plan's findings."""

    GAP = auto()
    """A part of the requested backups cannot be used. Even ``--plan`` needs ``--allow-data-loss``."""
    LOSS = auto()
    """The plan leaves data behind. It is shown, but runs only with ``--allow-data-loss``."""
    CHOICE = auto()
    """Advice on how to lose less, such as to use ``--at``. It is shown before the hints of the ``LOSS`` findings."""
    REFUSAL = auto()
    """The plan cannot succeed with the target's settings. It is shown, but does not run."""
    MANUAL = auto()
    """A step that the cluster may need, and that drkit does not take. With one, the status is not SAFE."""
    WARNING = auto()
    """A problem that does not stop the restore, and also appears in its report."""
    RISK = auto()
    """A warning that matters only before the restore, and stays out of its report."""
    NOTE = auto()
    """An explanation for ``--plan`` that needs no action."""

    def findings(self, *messages: str) -> tuple[Finding, ...]:
        """Return a finding with this code for each message."""
        return tuple(Finding(code=self, severity=self._severity, message=message) for message in messages)

    @property
    def _severity(self) -> Severity:
        if self in {PlanCode.GAP, PlanCode.LOSS, PlanCode.REFUSAL}:
            return Severity.ERROR
        if self in {PlanCode.WARNING, PlanCode.RISK, PlanCode.MANUAL}:
            return Severity.WARNING
        return Severity.NOTE


def gap_finding(error: DrkitError) -> Finding:
    """Return the finding for a part of the backups that cannot be used. It keeps the error's exit code."""
    return Finding.from_error(error).replace(code=PlanCode.GAP)


def with_code(findings: Iterable[Finding], *codes: PlanCode) -> list[Finding]:
    """Return the findings that have one of the codes, in their order."""
    return [finding for finding in findings if finding.code in codes]


def messages_of(findings: Iterable[Finding], *codes: PlanCode) -> tuple[str, ...]:
    """Return the messages of the findings that have one of the codes, each only once."""
    return tuple(dict.fromkeys(finding.message for finding in with_code(findings, *codes)))
