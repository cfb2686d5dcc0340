"""Findings: what ``check``, ``status``, ``audit``, ``verify`` and drills report to the user."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Self

from pydantic import Field

from drkit.common.errors import DrkitError
from drkit.common.values import Value


class Severity(StrEnum):
    """How much a finding matters, from least to most."""

    OK = "ok"
    """The subject was tested, and works."""
    SKIPPED = "skipped"
    """The subject was not tested."""
    NOTE = "note"
    WARNING = "warning"
    """The subject needs attention, but the command does not fail."""
    ERROR = "error"
    CRITICAL = "critical"
    """Data is lost, or would be."""

    @property
    def rank(self) -> int:
        """A number to compare by, from 0 for ``OK``. The severities themselves compare as text."""
        return list(Severity).index(self)


class Finding(Value):
    """One observation about a subject, and what to do about it."""

    severity: Severity = Severity.ERROR
    code: str = ""
    """A stable name for the kind of finding, such as an audit rule."""
    subject: str = ""
    """Such as ``database/shop`` or ``Deployment kube-system/coredns``."""
    message: str
    hint: str = ""
    exit_code: int = Field(default=0, exclude_if=lambda code: not code)
    """The exit code of the error behind a failure. Otherwise it is 0, and is left out of JSON."""

    @classmethod
    def from_error(cls, error: DrkitError, subject: str = "") -> Self:
        """Return a finding of the severity ``ERROR``, with the message, hint and exit code of an error."""
        return cls(subject=subject, message=error.message, hint=error.hint, exit_code=error.exit_code)

    @property
    def is_failure(self) -> bool:
        """Whether the severity is ``ERROR`` or ``CRITICAL``."""
        return self.severity.rank >= Severity.ERROR.rank


def worst_severity(findings: Iterable[Finding]) -> Severity:
    """Return the highest severity, or ``OK`` without findings."""
    severities = (finding.severity for finding in findings)
    return max(severities, key=lambda severity: severity.rank, default=Severity.OK)
