"""The findings that make up a verdict, and the checks of windows and declared patches."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.record import PATCHES_CHECKED
from drkit.drill.resolved_scenario import PATCHES_KEPT
from drkit.drill.verdict import EXCEEDED, INVALID, KEPT, LOST, OUTCOMES, PatchSurvival

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from drkit.drill.record import ClusterEvent
    from drkit.drill.resolved_scenario import Drill
    from drkit.drill.verdict import ProbeSeries


@dataclass(frozen=True)
class VerdictFinding:
    """One reason for a verdict's outcome. With the outcome ``kept`` it is only a note."""

    outcome: str
    text: str


def invalid(text: str) -> VerdictFinding:
    """Return a finding that makes the run inconclusive."""
    return VerdictFinding(INVALID, text)


def exceeded(text: str) -> VerdictFinding:
    """Return a finding that the cluster missed a requirement."""
    return VerdictFinding(EXCEEDED, text)


def lost(text: str) -> VerdictFinding:
    """Return a finding that acknowledged writes are missing."""
    return VerdictFinding(LOST, text)


def note(text: str) -> VerdictFinding:
    """Return a finding that does not affect the outcome."""
    return VerdictFinding(KEPT, text)


def combine_findings(findings: Iterable[VerdictFinding]) -> tuple[str, tuple[str, ...], tuple[str, ...]]:
    """Return the worst outcome, all reasons (worst first) and the notes."""
    ordered = sorted(findings, key=lambda finding: -OUTCOMES.index(finding.outcome))
    reasons = tuple(finding.text for finding in ordered if finding.outcome != KEPT)
    notes = tuple(finding.text for finding in ordered if finding.outcome == KEPT)
    return ordered[0].outcome if ordered else KEPT, reasons, notes


def format_seconds(seconds: float) -> str:
    """Format a duration to the millisecond: ``14.2 s``, ``0.05 s``."""
    return f"{round(seconds, 3):.10g} s"


def format_count(number: int, noun: str) -> str:
    """Format a count with its noun: ``1 request``, ``3 requests``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def check_window(name: str, series: ProbeSeries) -> Iterator[VerdictFinding]:
    """Yield findings if a series exceeded its window or came within the measurement error of it."""
    if series.beyond is None or series.window is None:
        return
    allowed = format_seconds(series.window)
    ended = [outage for outage in series.outages if outage.first_success is not None]
    ongoing = next((outage for outage in series.outages if outage.first_success is None), None)
    if ongoing is not None:
        yield exceeded(
            f"{name} was still down when the probes stopped, after {format_seconds(ongoing.seconds)}"
            f" ± {format_seconds(ongoing.error)}; its window is {allowed}"
        )
    too_long = [outage for outage in ended if outage.observed_seconds > series.window]
    if too_long:
        worst = max(too_long, key=lambda outage: outage.observed_seconds)
        qualifier = "at least " if worst.unobserved else ""
        others = f"; {len(too_long) - 1} more of its outages were too long" if len(too_long) > 1 else ""
        yield exceeded(
            f"{name} was down for {format_seconds(worst.seconds)} ± {format_seconds(worst.error)},"
            f" {qualifier}{format_seconds(worst.observed_seconds - series.window)} "
            f"more than its window of {allowed}{others}"
        )
    borderline = [outage for outage in ended if series.window and abs(outage.seconds - series.window) < outage.error]
    if borderline:
        yield note(
            f"{name}: {format_seconds(borderline[0].seconds)} is closer to the window of {allowed} than"
            f" ± {format_seconds(borderline[0].error)}: the result is inconclusive, use a shorter probe interval"
        )
    total = sum(outage.seconds for outage in series.outages)
    if not too_long and ongoing is None and total > series.window:
        yield note(
            f"{name} kept its window each time, but was down {len(series.outages)} times for {format_seconds(total)}"
        )


def read_patch_status(events: Iterable[ClusterEvent]) -> PatchSurvival | None:
    """Return the last recorded state of the declared patches, if any."""
    reports = [event for event in events if event.type == PATCHES_CHECKED]
    if not reports:
        return None
    details = reports[-1].details
    return PatchSurvival(
        _parse_count(details.get("declared")),
        _parse_count(details.get("before")),
        str(details.get("lost", "")),
        str(details.get("message", "")),
    )


def _parse_count(text: object) -> int:
    return int(text) if isinstance(text, str) and text.isdecimal() else 0


def check_patches(drill: Drill, status: PatchSurvival | None) -> Iterator[VerdictFinding]:
    """Yield findings about lost patches, if the scenario requires the patches to survive."""
    if PATCHES_KEPT not in drill.hold:
        return
    if status is None or status.error:
        reason = f": {status.error}" if status else ""
        yield invalid(f"cannot determine whether the patches were kept{reason}")
    elif status.lost:
        yield exceeded(f"patches were lost: {status.lost}; run drkit harden to apply them again")
    elif not status.declared:
        yield note("no patches are declared, so none were checked")
    if status is not None and status.before < status.declared:
        missing = status.declared - status.before
        yield note(
            f"{missing} of {status.declared} declared patches were missing before the drill: drkit harden --plan"
        )
