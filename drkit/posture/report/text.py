"""An audit for a terminal. Pure; masking and printing is the command's."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.observe.text import columns, printable
from drkit.posture.report.words import compared, cost, parts, ways, window
from drkit.posture.rules.rule import SEVERITIES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.posture.audit import Audit


def lines(audit: Audit) -> Iterator[str]:
    """Yield the lines of the terminal report, with control characters escaped. The caller masks secrets."""
    yield f"cluster {printable(audit.cluster)}, {audit.of}, {audit.taken}"
    yield f"level {audit.level.number} of 4: {audit.level.title}; tolerates {audit.level.bears}"
    yield printable(f"  {audit.level.why}")
    for step in audit.level.next:
        yield f"  to level {audit.level.number + 1}: {step}"
    yield ""
    yield from _findings(audit)
    yield from _outlook(audit)
    unchecked = [result for result in audit.checked if result.unchecked]
    if unchecked:
        yield ""
        yield f"NOT CHECKED: {len(unchecked)} rules"
        reasons: dict[str, list[str]] = {}
        for result in unchecked:
            reasons.setdefault(result.unchecked, []).append(result.rule.id)
        for reason, ids in reasons.items():
            yield printable(f"  {', '.join(ids)}: {reason}")
    if audit.untold:
        yield ""
        yield "LIMITATIONS"
        yield from (printable(f"  {note}") for note in audit.untold)


def _findings(audit: Audit) -> Iterator[str]:
    findings = list(audit.findings())
    if not findings:
        yield "no findings"
    for severity in SEVERITIES:
        for rule, finding in findings:
            if rule.severity != severity:
                continue
            yield f"{severity.upper():9}{rule.id}: {printable(finding.what)}"
            yield printable(f"         {finding.said}")
            if impact := cost(finding):
                yield printable(f"         impact: {impact}")
            yield printable(f"         fix: {finding.fix.how} ({rule.runbook})")
            yield from (printable(f"           {line}") for line in ways(finding.fix))
    if findings:
        counts = [(sum(rule.severity == severity for rule, _ in findings), severity) for severity in SEVERITIES]
        yield ""
        yield f"{len(findings)} findings: " + ", ".join(f"{number} {name}" for number, name in counts if number)
        yield f"show the runbook for a finding: drkit runbook {findings[0][0].id}"


def _outlook(audit: Audit) -> Iterator[str]:
    rows = compared(audit.outlook, audit.before)
    if not rows:
        return
    yield ""
    yield f"PREDICTED OUTAGES with {audit.what_if}" if audit.what_if else "PREDICTED OUTAGES with current settings"
    headings = ["PROBE", "FAILURE", "OUTAGE", *(["BEFORE"] if audit.what_if else []), "BREAKDOWN"]
    cells = [
        [
            printable(row.probe),
            row.failure,
            window(row.prediction),
            *([baseline] if audit.what_if else []),
            parts(row.prediction),
        ]
        for row, baseline in rows
    ]
    yield from columns(headings, cells)
