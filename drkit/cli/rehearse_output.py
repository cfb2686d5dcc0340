"""The output of ``drkit rehearse --k3s`` and ``--apply``."""

from __future__ import annotations

from collections.abc import Iterator

from drkit.common.findings import Severity
from drkit.common.text_format import first_lines, printable_message
from drkit.drill.resolved_scenario import CONTROL
from drkit.drill.upgrade.rehearsal_cluster import DATA
from drkit.drill.upgrade.run import UpgradeReport

_MAX_CHANGES = 8


def format_upgrade(report: UpgradeReport, *, verbose: bool) -> Iterator[str]:
    """Yield the outages, the changes, and last the problems."""
    verdict = report.verdict
    findings = sorted(report.findings, key=lambda finding: finding.severity.rank)
    for probe in dict.fromkeys(series.probe for series in verdict.series if series.kind != CONTROL):
        longest = max(series.longest for series in verdict.series if series.probe == probe)
        yield f"{probe}: {f'down for {longest:.1f} s' if longest else 'no outage'}"
    for ledger in verdict.ledgers:
        yield f"{ledger.probe}: {len(ledger.lost)} of {ledger.acknowledged} acknowledged writes lost"
    data = [finding.severity for finding in findings if finding.code == DATA]
    yield f"data: {data.count(Severity.OK)} of {len(data)} databases and volumes are equal"
    changes = [f"changed: {item.subject}: {item.message}" for item in findings if item.severity is Severity.NOTE]
    yield from map(printable_message, changes if verbose else first_lines(changes, _MAX_CHANGES))
    for item in (item for item in findings if item.severity.rank >= Severity.WARNING.rank):
        yield printable_message(": ".join(filter(None, (item.severity, item.code, item.subject, item.message))))
        yield from [f"    {item.hint}"] if item.hint else ()
    yield from (printable_message(f"error: {reason}") for reason in verdict.reasons)
    if verdict.files:
        yield f"time line: {verdict.files.page}"
    yield f"{report.title} {'did not pass' if report.exit_code else 'passed'} in a rehearsal of {report.point}"
