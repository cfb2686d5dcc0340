"""The three weights that a finding can have in the status.

The subject of a finding is a key such as ``source/database/shop``. It must stay the same while the problem lasts,
because notifications take a key that disappears for a solved problem. The hint is one line that a shell can run.
"""

from __future__ import annotations

from drkit.common.findings import Finding, Severity


def note(subject: str, message: str, hint: str) -> Finding:
    """Return a finding that leaves the verdict as it is."""
    return Finding(severity=Severity.NOTE, subject=subject, message=message, hint=hint)


def risk(subject: str, message: str, hint: str, *, code: str = "") -> Finding:
    """Return a finding that makes the verdict "at risk"."""
    return Finding(severity=Severity.ERROR, code=code, subject=subject, message=message, hint=hint)


def loss(subject: str, message: str, hint: str) -> Finding:
    """Return a finding that makes the verdict "would be lost"."""
    return Finding(severity=Severity.CRITICAL, subject=subject, message=message, hint=hint)


def topic_of(finding: Finding) -> str:
    """Return the first part of the subject, such as ``source``."""
    topic, _, _ = finding.subject.partition("/")
    return topic
