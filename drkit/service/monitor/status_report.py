"""The status report, as text for a terminal and as a self-contained HTML page."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from drkit.backup.recoverability import SourceStatus
from drkit.common.clock import format_timestamp, format_timestamp_ms, parse_timestamp
from drkit.common.html import html_document, html_figures, html_table
from drkit.common.text_format import (
    count_shown,
    escape_html,
    first_lines,
    format_age,
    format_duration,
    format_size,
    format_table,
    printable,
)
from drkit.drill.verdict import Verdict
from drkit.service.monitor.status_assessment import (
    AT_RISK,
    NOTE,
    SAFE,
    WOULD_BE_LOST,
    LastVerification,
    StatusAssessment,
)
from drkit.sources.kinds import find_kind

NEVER = "never"
MAX_ROWS = 200

_MAX_FINDINGS = 20
_BRIEF_LINES = 10

_STYLE = Path(__file__).with_name("status_report.css")
_CSS_CLASSES = {SAFE: "good", AT_RISK: "warning", WOULD_BE_LOST: "bad"}
_VERDICT_MESSAGES = {
    SAFE: "Safe: every source has a recent backup and has passed verify --deep.",
    AT_RISK: "At risk: this cluster is not fully protected.",
    WOULD_BE_LOST: "Would be lost: some or all of this cluster could not be restored.",
}
_HEADINGS = {WOULD_BE_LOST: "What would be lost", AT_RISK: "Risks", NOTE: "Notes"}


class StatusTable(NamedTuple):
    """A table of the report. Each column has a name and a flag that marks it as numeric."""

    heading: str
    columns: tuple[tuple[str, int], ...]
    rows: Sequence[Sequence[str]]


def build_tables(assessment: StatusAssessment) -> Iterator[StatusTable]:
    """Yield all non-empty tables, each limited to ``MAX_ROWS`` rows."""
    for build in (
        _sources_table,
        _vaults_table,
        _coverage_table,
        _storage_boxes_table,
        _drills_table,
        _restores_table,
        _jobs_table,
    ):
        table = build(assessment)
        rows = list(table.rows[: count_shown(len(table.rows), MAX_ROWS)])
        if omitted := len(table.rows) - len(rows):
            rows.append((f"and {omitted} more: drkit status --json", *[""] * (len(table.columns) - 1)))
        if rows:
            yield table._replace(rows=rows)


def summarize_activity(assessment: StatusAssessment) -> list[tuple[str, str]]:
    """Return a label and a value for the last verifications, the last restore and the escrow bundle."""
    facts = assessment.facts
    rto = "unknown: it was not complete" if facts.restores else NEVER
    if latest := next((restore for restore in facts.restores if restore.finished), None):
        rto = f"{format_duration(latest.seconds)} ({latest.target}, {format_ago(assessment, latest.started)})"
    entries = [
        ("last verification", _format_verification(assessment, assessment.verified)),
        ("last deep verification", _format_verification(assessment, assessment.deep)),
        ("RTO of the last restore", rto),
    ]
    for status in facts.continuous:
        lag = "unknown" if status.lag_seconds is None else f"{status.lag_seconds} s"
        entries.append((f"WAL lag of {status.source}", lag))
    if facts.escrow is not None:
        exported = "none" if facts.escrow.exported_at is None else format_ago(assessment, facts.escrow.exported_at)
        entries.append(("escrow bundle", exported + (", older than the keys" if facts.escrow.outdated_keys else "")))
    return entries


def _format_verification(assessment: StatusAssessment, verified: LastVerification | None) -> str:
    return NEVER if verified is None else f"{format_ago(assessment, verified.at)}, of {verified.point}"


def format_ago(assessment: StatusAssessment, moment: str | None) -> str:
    """Format a timestamp relative to now. An invalid timestamp is returned unchanged."""
    if moment is None:
        return NEVER
    try:
        return f"{format_age((assessment.facts.now - parse_timestamp(moment)).total_seconds())} ago"
    except ValueError:
        return moment


def _sources_table(assessment: StatusAssessment) -> StatusTable:
    headings = (
        ("source", 0),
        ("newest complete backup", 0),
        ("age", 1),
        ("limit", 1),
        ("size", 1),
        ("verified", 0),
    )
    rows = [
        (
            source.source,
            _format_newest_point(assessment, source),
            ""
            if source.age is None
            else f"{'TOO OLD: ' if _is_overdue(assessment, source) else ''}{format_age(source.age)}",
            "removed" if source.removed else format_age(assessment.limits[source.source]),
            format_size(source.size) if source.point else "",
            _format_source_verification(assessment, source),
        )
        for source in assessment.facts.status.sources
    ]
    return StatusTable("Sources", headings, rows)


def _format_source_verification(assessment: StatusAssessment, source: SourceStatus) -> str:
    """Name the method, because ``verify --deep`` loads only PostgreSQL's dumps into a server."""
    ago = format_ago(assessment, format_timestamp(source.verified_at) if source.verified_at else None)
    if source.verified_at is None:
        return ago
    return f"{ago}, {'restored' if find_kind(source.kind).restores_to_verify else 'read'}"


def _format_newest_point(assessment: StatusAssessment, source: SourceStatus) -> str:
    if source.source in assessment.unknown:
        message = "not known: the vault is unavailable"
        return f"{source.point}; newer ones are {message}" if source.point else message
    return source.point or "NEVER BACKED UP"


def _is_overdue(assessment: StatusAssessment, source: SourceStatus) -> bool:
    comparable = not source.removed and source.source not in assessment.unknown
    return comparable and source.age is not None and source.age > assessment.limits[source.source]


def _vaults_table(assessment: StatusAssessment) -> StatusTable:
    headings = (("vault", 0), ("reachable", 0), ("recovery points", 1), ("schedule", 0))
    rows = [
        (
            vault.name,
            (vault.error or "yes") if vault.reachable else f"{'in use' if vault.busy else 'NO'}: {vault.error}",
            str(vault.points),
            vault.schedule or "none",
        )
        for vault in assessment.facts.vaults
    ]
    return StatusTable("Vaults", headings, rows)


def _coverage_table(assessment: StatusAssessment) -> StatusTable:
    headings = (("vault", 0), ("read and intact", 0), ("size", 1), ("within", 1), ("last read", 0), ("oldest read", 0))
    rows = [
        (
            vault.name,
            f"{coverage.read} of {coverage.archives} archives",
            f"{format_size(coverage.read_size)} of {format_size(coverage.size)}",
            format_age(coverage.period),
            format_ago(assessment, format_timestamp(coverage.last_read) if coverage.last_read else None),
            format_ago(assessment, format_timestamp(coverage.oldest_read) if coverage.oldest_read else None),
        )
        for vault in assessment.facts.vaults
        if (coverage := vault.coverage) and coverage.archives
    ]
    return StatusTable("Archives read", headings, rows)


def _storage_boxes_table(assessment: StatusAssessment) -> StatusTable:
    headings = (("vault", 0), ("Storage Box", 0), ("fill level", 0), ("snapshot plan", 0))
    rows = [
        (vault.name, box.name, box.fill_level, "yes" if box.has_snapshot_plan else "NONE")
        for vault in assessment.facts.vaults
        if (box := vault.storage_box)
    ]
    return StatusTable("Storage Boxes", headings, rows)


def _drills_table(assessment: StatusAssessment) -> StatusTable:
    headings = (("drill", 0), ("last verdict", 0), ("when", 0), ("longest outage", 1), ("window", 1))
    rows = [
        (
            drill.scenario,
            drill.outcome,
            format_ago(assessment, format_timestamp_ms(drill.started)),
            *_longest_outage(drill),
        )
        for drill in assessment.facts.drills
    ]
    return StatusTable("Drills", headings, rows)


def _longest_outage(drill: Verdict) -> tuple[str, str]:
    """Return the longest outage among the series that have a window, and that window."""
    with_window = [series for series in drill.series if series.window is not None]
    if not with_window:
        return "", ""
    longest = max(with_window, key=lambda series: series.longest)
    return format_duration(longest.longest), format_duration(longest.window or 0.0)


def _restores_table(assessment: StatusAssessment) -> StatusTable:
    headings = (("restored to", 0), ("when", 0), ("result", 0), ("measured RTO", 1), ("measured RPO", 1), ("mode", 0))
    rows = [
        (
            restore.target,
            format_ago(assessment, restore.started),
            restore.outcome,
            format_duration(restore.seconds),
            "" if restore.rpo_seconds is None else format_age(restore.rpo_seconds),
            restore.mode,
        )
        for restore in assessment.facts.restores
    ]
    return StatusTable("Restores", headings, rows)


def _jobs_table(assessment: StatusAssessment) -> StatusTable:
    headings = (("job", 0), ("status", 0), ("last success", 0), ("next run", 0))
    rows = [
        (job.name, "FAILING" if job.failing else "ok", format_ago(assessment, job.succeeded), job.due or "")
        for job in assessment.facts.jobs
    ]
    return StatusTable("Jobs", headings, rows)


def render_status_text(assessment: StatusAssessment, *, brief: bool = False) -> Iterator[str]:
    """Yield the lines of the terminal report, starting with the verdict. ``brief`` leaves out most tables."""
    yield printable(f"{assessment.facts.status.cluster}: {assessment.verdict.upper()}")
    shown = count_shown(len(assessment.findings), _MAX_FINDINGS)
    for finding in assessment.findings[:shown]:
        mark = "-" if finding.severity == NOTE else "!"
        yield printable(f"  {mark} {finding.text}")
        yield printable(f"      {finding.hint}")
    if len(assessment.findings) > shown:
        yield f"    and {len(assessment.findings) - shown} more: drkit status --json"
    yield ""
    width = max(len(label) for label, _ in summarize_activity(assessment))
    for label, value in summarize_activity(assessment):
        yield printable(f"{label.ljust(width)}  {value}")
    if brief:
        yield from _brief_sources(assessment)
        return
    for section in build_tables(assessment):
        yield ""
        headings = [name.upper() for name, _ in section.columns]
        yield from format_table(headings, [[printable(cell) for cell in row] for row in section.rows])


def _brief_sources(assessment: StatusAssessment) -> Iterator[str]:
    rows = [
        [printable(name), "not known" if name in assessment.unknown else age or point, verified]
        for name, point, age, _, _, verified in _sources_table(assessment).rows
    ]
    if rows:
        yield ""
        yield from first_lines(format_table(["SOURCE", "BACKUP AGE", "VERIFIED"], rows), _BRIEF_LINES)
    yield "all details: drkit status --verbose"


def render_status_html(assessment: StatusAssessment) -> str:
    """Render the status as an HTML page."""
    cluster = assessment.facts.status.cluster
    footer = f"drkit status as of {format_timestamp(assessment.facts.now)}"
    return html_document(f"Could {cluster} be restored right now?", _STYLE, _html_body(assessment), footer)


def _html_body(assessment: StatusAssessment) -> Iterator[str]:
    yield (
        f'<p class="state verdict {_CSS_CLASSES[assessment.verdict]}">'
        f"{escape_html(_VERDICT_MESSAGES[assessment.verdict])}</p>"
    )
    yield html_figures(_key_figures(assessment))
    for severity, findings in groupby(assessment.findings, key=lambda finding: finding.severity):
        yield f'<h2>{_HEADINGS[severity]}</h2>\n<ul class="findings {_CSS_CLASSES.get(severity, "note")}">'
        for finding in findings:
            yield f"<li>{escape_html(finding.text)}<span>{escape_html(finding.hint)}</span></li>"
        yield "</ul>"
    for section in build_tables(assessment):
        yield from html_table(section.heading, section.columns, section.rows)


def _key_figures(assessment: StatusAssessment) -> Iterator[tuple[str, str, str]]:
    ages = [source.age for source in assessment.facts.status.sources if source.age is not None and not source.removed]
    yield "oldest source (current RPO)", format_age(max(ages)) if ages else NEVER, ""
    yield "sources", str(sum(not source.removed for source in assessment.facts.status.sources)), ""
    yield "recovery points", str(assessment.facts.status.points), ""
    for label, value in summarize_activity(assessment):
        yield label, value, "small"
