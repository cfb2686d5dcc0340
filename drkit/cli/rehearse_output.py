"""The output of ``drkit rehearse``.

With ``--k3s`` or ``--apply``, it upgrades the cluster while *probes* send requests to it. The report's ``verdict``
has the outages and the lost writes that they measured. Its ``findings`` compare the cluster before and after the
upgrade: each database and volume has one with the code ``DATA``, and a note is a change that is no problem.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from drkit.availability.drill.resolved_scenario import CONTROL
from drkit.availability.drill.verdict import Verdict
from drkit.common.findings import Finding, Severity
from drkit.common.text_format import first_lines, format_table, join_truncated, printable, printable_message
from drkit.restore.engine.rehearsal_record import Aspect, RehearsalRecord
from drkit.restore.rehearsal.report import tallies
from drkit.restore.rehearsal.upgrade.data_changes import DATA
from drkit.restore.rehearsal.upgrade.run import UpgradeReport

_MAX_CHANGES = 8
_MAX_DESTINATIONS = 8


def format_rehearsal(record: RehearsalRecord) -> Iterator[str]:
    """Yield a table of the applications, what they tried to reach, the problems, and last the result."""
    if record.applications:
        headings = ["APPLICATION", "RESULT", *(aspect.upper() for aspect in Aspect)]
        rows = [[printable(entry.name), entry.outcome, *tallies(entry)] for entry in record.applications]
        yield from format_table(headings, rows)
        yield ""

    yield from map(printable_message, _format_remarks(record))
    yield from _format_problems([finding for finding in (record.error, record.leftover) if finding])

    yield f"report: {record.page}"
    yield printable(record.summary)


def _format_remarks(record: RehearsalRecord) -> Iterator[str]:
    for application, destinations in record.dependencies.items():
        yield f"blocked: {application} tried to reach {join_truncated(destinations, _MAX_DESTINATIONS)}"
    for description in record.not_tested:
        yield f"not tested: {description}"

    for drill in record.drills:
        yield f"drill {drill.name}: {drill.outcome}: {drill.result}"
        if drill.page:
            yield f"time line: {drill.page}"

    problems = [check for entry in record.applications for check in entry.checks if check.problem]
    for check in problems:
        needs = f"; it needs {join_truncated(check.needs, _MAX_DESTINATIONS)}" if check.needs else ""
        yield f"{check.outcome}: {check.application}: {check.subject}: {check.problem}{needs}"

    if problems:
        yield "hint: drkit restore runbook rehearse"
    if not record.is_proof:
        yield "note: with these options, the rehearsal does not count for drkit status"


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
    """Yield the downtime of each probe, and the lost writes."""
    # A probe can have several series. The control probe measures this machine, not the cluster.
    probes = dict.fromkeys(series.probe for series in verdict.series if series.kind != CONTROL)
    for probe in probes:
        downtime = max(series.total for series in verdict.series if series.probe == probe)
        if downtime:
            yield f"{probe}: down for {downtime:.1f} s"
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
