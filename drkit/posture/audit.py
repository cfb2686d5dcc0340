"""Evaluation of a cluster snapshot: rule findings, availability level and predicted outages."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from drkit.clock import to_text
from drkit.posture.levels import Level, level
from drkit.posture.outlook import Row, outlook
from drkit.posture.reading import settings as read
from drkit.posture.rules import Checked, check
from drkit.posture.rules.rule import SEVERITIES
from drkit.posture.snapshot import BALANCER
from drkit.posture.whatif import what_if

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.posture.rules.rule import Finding, Rule
    from drkit.posture.settings import Check, Settings
    from drkit.posture.snapshot import Snapshot


@dataclass(frozen=True)
class Audit:
    """The result of an audit.

    Attributes:
        origin: ``live``, or the id of the recovery point.
        taken: time of the snapshot (RFC 3339, UTC).
        what_if: the ``--what-if`` overrides; empty if there are none.
        rule_results: one result per rule, most severe first.
        baseline: the outages without the overrides; empty if there are no overrides.
        limitations: messages about what could not be inspected, apart from skipped rules.
    """

    cluster: str
    of: str
    taken: str
    what_if: str
    settings: Settings
    level: Level
    checked: tuple[Checked, ...]
    outlook: tuple[Row, ...]
    before: tuple[Row, ...] = ()
    untold: tuple[str, ...] = ()

    def findings(self) -> Iterator[tuple[Rule, Finding]]:
        """Yield all findings, most severe first."""
        for result in self.checked:
            for finding in result.findings:
                yield result.rule, finding

    def at_least(self, severity: str) -> int:
        """Count the findings of this severity or worse."""
        severities = SEVERITIES[: SEVERITIES.index(severity) + 1]
        return sum(rule.severity in severities for rule, _ in self.findings())

    def as_json(self) -> dict[str, Any]:
        return {
            "cluster": self.cluster,
            "of": self.of,
            "taken": self.taken,
            "what_if": self.what_if,
            "level": self.level.as_json(),
            "findings": [{**rule.as_json(), **finding.as_json()} for rule, finding in self.findings()],
            "unchecked": [{"id": result.rule.id, "why": result.unchecked} for result in self.checked if result.unchecked],
            "untold": list(self.untold),
            "predictions": [row.as_json() for row in self.outlook],
            "before": [row.as_json() for row in self.before],
            "settings": self.settings.as_json(),
        }


def audit(snapshot: Snapshot, cluster: str, of: str = "live", wished: str = "", checks: Sequence[Check] = ()) -> Audit:
    """Audit a cluster snapshot.

    Args:
        origin: ``live``, or the id of the recovery point.
        overrides: settings that replace the cluster's own, in ``--what-if`` syntax.
        checks: health checks of load balancers that are not in the snapshot's topology.

    Raises:
        UsageError: ``overrides`` is invalid.
    """
    if checks:
        unknown = {name: reason for name, reason in snapshot.unknown.items() if name != BALANCER}
        snapshot = replace(snapshot, unknown=unknown)
    actual = read(snapshot, checks)
    effective = what_if(actual, wished)
    return Audit(
        cluster=cluster,
        of=of,
        taken=to_text(snapshot.taken),
        what_if=wished,
        settings=effective,
        level=level(snapshot),
        checked=check(snapshot, effective),
        outlook=outlook(effective),
        before=outlook(actual) if wished else (),
        untold=snapshot.untold,
    )
