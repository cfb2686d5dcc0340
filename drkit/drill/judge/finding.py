"""The findings that make up a verdict, and the checks of windows and declared patches. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.verdict import EXCEEDED, INVALID, KEPT, LOST, OUTCOMES

if TYPE_CHECKING:
    from collections.abc import Iterable


@dataclass(frozen=True)
class Finding:
    """One reason for a verdict's outcome. With the outcome ``kept`` it is only a note."""

    outcome: str
    text: str


def invalid(text: str) -> Finding:
    """Return a finding that makes the run inconclusive."""
    return Finding(INVALID, text)


def exceeded(text: str) -> Finding:
    """Return a finding that the cluster missed a requirement."""
    return Finding(EXCEEDED, text)


def lost(text: str) -> Finding:
    """Return a finding that acknowledged writes are missing."""
    return Finding(LOST, text)


def note(text: str) -> Finding:
    """Return a finding that does not affect the outcome."""
    return Finding(KEPT, text)


def weigh(findings: Iterable[Finding]) -> tuple[str, tuple[str, ...], tuple[str, ...]]:
    """Return the worst outcome, all reasons (worst first) and the notes."""
    ordered = sorted(findings, key=lambda finding: -OUTCOMES.index(finding.outcome))
    reasons = tuple(finding.text for finding in ordered if finding.outcome != KEPT)
    notes = tuple(finding.text for finding in ordered if finding.outcome == KEPT)
    return ordered[0].outcome if ordered else KEPT, reasons, notes


def length(seconds: float) -> str:
    """Format a duration to the millisecond: ``14.2 s``, ``0.05 s``."""
    return f"{round(seconds, 3):.10g} s"


def count(number: int, what: str) -> str:
    """Format a count with its noun: ``1 request``, ``3 requests``."""
    return f"{number} {what}" if number == 1 else f"{number} {what}s"
