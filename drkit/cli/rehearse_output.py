"""The output of ``drkit rehearse --k3s`` and ``--apply``.

The command restores a rehearsal cluster, and upgrades it while *probes* send requests to it. The report's ``verdict``
has the outages and the lost writes that they measured. Its ``findings`` compare the cluster before and after the
upgrade: each database and volume has one with the code ``DATA``, and a note is a change that is no problem.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from drkit.common.findings import Finding, Severity
from drkit.common.text_format import first_lines, printable_message
from drkit.drill.resolved_scenario import CONTROL
from drkit.drill.verdict import Verdict
from drkit.rehearsal.upgrade.rehearsal_cluster import DATA
from drkit.rehearsal.upgrade.run import UpgradeReport

_MAX_CHANGES = 8


def format_upgrade(report: UpgradeReport, *, verbose: bool) -> Iterator[str]:
    """Yield the outages, the changes, and last the problems."""
    verdict = report.verdict
    findings = sorted(report.findings, key=lambda finding: finding.severity.rank)

    yield from _format_probes(verdict)

    comparisons = [finding.severity for finding in findings if finding.code == DATA]
    yield f"data: {comparisons.count(Severity.OK)} of {len(comparisons)} databases and volumes are equal"

    yield from _format_changes(findings, verbose=verbose)
    yield from _format_problems(findings)
    for reason in verdict.reasons:
        yield printable_message(f"error: {reason}")

    if verdict.files:
        yield f"time line: {verdict.files.page}"

    outcome = "did not pass" if report.exit_code else "passed"
    yield f"{report.title} {outcome} in a rehearsal of {report.point}"


def _format_probes(verdict: Verdict) -> Iterator[str]:
    """Yield the longest outage of each probe, and the lost writes."""
    # A probe can have several series. The control probe measures this machine, not the cluster.
    probes = dict.fromkeys(series.probe for series in verdict.series if series.kind != CONTROL)
    for probe in probes:
        longest = max(series.longest for series in verdict.series if series.probe == probe)
        if longest:
            yield f"{probe}: down for {longest:.1f} s"
        else:
            yield f"{probe}: no outage"

    for ledger in verdict.ledgers:
        yield f"{ledger.probe}: {len(ledger.lost)} of {ledger.acknowledged} acknowledged writes lost"


def _format_changes(findings: Sequence[Finding], *, verbose: bool) -> list[str]:
    changes = [finding for finding in findings if finding.severity is Severity.NOTE]
    lines = [f"changed: {change.subject}: {change.message}" for change in changes]
    if not verbose:
        lines = first_lines(lines, _MAX_CHANGES)

    return [printable_message(line) for line in lines]


def _format_problems(findings: Sequence[Finding]) -> Iterator[str]:
    for finding in findings:
        if finding.severity.rank < Severity.WARNING.rank:
            continue

        parts = (finding.severity, finding.code, finding.subject, finding.message)
        yield printable_message(": ".join(part for part in parts if part))
        if finding.hint:
            yield f"    {finding.hint}"
