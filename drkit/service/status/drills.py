"""The drills in the status. Only lost writes are a risk: a long outage does not endanger data."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from drkit.availability.drill import history
from drkit.availability.drill.verdict import EXCEEDED, INVALID, LOST
from drkit.common.findings import Finding
from drkit.service.status.facts import DrillFacts
from drkit.service.status.findings import note, risk


def read_drill_facts(cluster: str) -> tuple[DrillFacts, ...]:
    """Return the newest drill of each scenario that this machine has recorded."""
    return tuple(DrillFacts.of(verdict) for verdict in history.newest_verdicts(cluster).values())


def check_drills(drills: Sequence[DrillFacts]) -> Iterator[Finding]:
    """Yield a finding for each drill that did not pass, and one if a baseline is missing."""
    for drill in drills:
        subject = f"drill/{drill.scenario}"
        hint = f"drkit drill run {drill.scenario}"

        if drill.outcome == LOST:
            yield risk(subject, f"the last drill {drill.scenario} lost acknowledged writes", hint)
        elif drill.outcome == EXCEEDED:
            yield note(subject, f"the last drill {drill.scenario} exceeded its window", hint)
        elif drill.outcome == INVALID:
            yield note(subject, f"the last drill {drill.scenario} was invalid", hint)

    if any(drill.needs_baseline for drill in drills):
        yield note("drills", "the last drills had no baseline to be compared with", "drkit drill baseline")
