"""The status report, as text for a terminal and as an HTML page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.common.pages import PageFrame, render_page
from drkit.common.text_format import (
    count_shown,
    format_age,
    format_duration,
    format_size,
    format_table,
    join_truncated,
    printable,
    printable_message,
)
from drkit.service.status.applications import APPLICATION_COLUMNS, application_rows
from drkit.service.status.facts import DrillFacts, JobFacts, VaultFacts
from drkit.service.status.findings import topic_of
from drkit.service.status.model import (
    ACCEPTABLE,
    ACCEPTED,
    NOT_REHEARSED,
    AssessedSource,
    ClusterStatus,
    LastVerification,
)
from drkit.service.status.overview import describe_last_test, describe_loss
from drkit.vault.points.applications import Application

NEVER = "never"
MAX_ROWS = 200

_MAX_BRIEF_ROWS = 50
_MAX_PER_KIND = 5
"""Findings are shortened by topic, so that many of one kind hide no other."""


class StatusTable(NamedTuple):
    """A table of the report. The ``numeric`` columns are aligned to the right."""

    heading: str
    columns: tuple[str, ...]
    rows: Sequence[Sequence[str]]
    numeric: tuple[str, ...] = ()


def render_status_text(status: ClusterStatus, *, brief: bool = False) -> Iterator[str]:
    """Yield the lines of the terminal report, starting with the verdict. ``brief`` has a line for each application."""
    headline = f"{status.cluster}: {status.verdict.upper()}"
    if status.health and status.health.outage:
        headline = f"{status.cluster}: {status.health.outage.upper()}; its backups: {status.verdict.upper()}"
    if status.accepted_risks:
        headline += f" (accepted: {join_truncated(status.accepted_risks, _MAX_PER_KIND)})"

    yield printable(headline)
    yield from _format_answers(status)
    yield from _format_overview(status, _MAX_BRIEF_ROWS if brief else MAX_ROWS)

    yield ""
    if brief:
        # The headline names the accepted risks.
        open_findings = [finding for finding in status.findings if finding.code != ACCEPTED]
        yield from _format_findings(list(_merge_alike(open_findings)), _MAX_PER_KIND)
        yield from _describe_choices(status)
        yield "all details: drkit status --verbose"
        return

    yield from _format_findings(status.findings, MAX_ROWS)
    yield from _describe_choices(status)
    if status.findings:
        yield ""

    activity = summarize_activity(status)
    width = max(len(label) for label, _ in activity)
    for label, value in activity:
        yield printable(f"{label.ljust(width)}  {value}")

    yield from render_applications(status.applications)
    for table in build_tables(status):
        yield from _format_table(table)


def _format_answers(status: ClusterStatus) -> Iterator[str]:
    if health := status.health:
        yield printable_message(f"is the cluster up?     {health.answer}, {health.detail}")
        if health.hint:
            yield f"                       {health.hint}"

    for restore in status.running_restores:
        yield printable(f"running now            {restore.title}, {restore.done_steps} of {restore.steps} steps done")

    restorable = status.restorable
    reason = f", {restorable.detail}" if restorable.detail else ""
    yield printable_message(f"could it be restored?  {restorable.answer}{reason}")


def _format_overview(status: ClusterStatus, max_rows: int) -> Iterator[str]:
    rows = [
        (application.name, ", ".join(describe_loss(application)), describe_last_test(status, application))
        for application in status.overview
    ]

    table = StatusTable("Applications", ("application", "would lose right now", "came back in a test"), rows)
    for shortened in _shorten_tables([table], max_rows):
        yield from _format_table(shortened)


def render_applications(applications: Sequence[Application]) -> Iterator[str]:
    """Yield an empty line and the table of the applications' data, or nothing if there are none."""
    for table in _shorten_tables([_applications_table(applications)]):
        yield from _format_table(table)


def _applications_table(applications: Sequence[Application]) -> StatusTable:
    return StatusTable("Data", APPLICATION_COLUMNS, application_rows(applications))


def _format_table(table: StatusTable) -> Iterator[str]:
    headings = [name.upper() for name in table.columns]
    rows = [[printable(cell) for cell in row] for row in table.rows]
    yield ""
    yield from format_table(headings, rows)


def render_status_html(status: ClusterStatus, frame: PageFrame | None = None) -> str:
    """Render the status as the console's overview, or without a frame as a self-contained page."""
    return render_page(
        "status.html",
        frame,
        status=status,
        describe_loss=describe_loss,
        describe_last_test=describe_last_test,
        tables=[*_shorten_tables([_applications_table(status.applications)]), *build_tables(status)],
    )


def _merge_alike(findings: Sequence[Finding]) -> Iterator[Finding]:
    """Yield one finding for each problem. Ten overdue backups have one cause, and one remedy.

    A finding without a code may have a cause of its own, and is not merged.
    """
    problems = defaultdict(list)
    for finding in findings:
        cause = finding.code or finding.message
        problems[finding.severity, topic_of(finding), cause, finding.hint].append(finding)

    for first, *others in problems.values():
        yield first.replace(message=f"{first.message}; and {len(others)} more like it") if others else first


def _format_findings(findings: Sequence[Finding], max_per_kind: int) -> Iterator[str]:
    groups = defaultdict(list)
    for finding in findings:
        groups[finding.severity, topic_of(finding)].append(finding)

    for similar in groups.values():
        shown = count_shown(len(similar), max_per_kind)
        for finding in similar[:shown]:
            bullet = "!" if finding.is_failure else "-"
            yield printable_message(f"  {bullet} {finding.message}")
            yield from (f"      {printable(line)}" for line in finding.hint.splitlines())

        if len(similar) > shown:
            yield f"    and {len(similar) - shown} more: drkit status --json"


def _describe_choices(status: ClusterStatus) -> Iterator[str]:
    if any(finding.code in {ACCEPTABLE, NOT_REHEARSED} for finding in status.findings):
        yield "risks you may accept: drkit status accept risk"


def summarize_activity(status: ClusterStatus) -> list[tuple[str, str]]:
    """Return a label and a value for the last verifications, the RTO, the storage, the WAL and the recovery key."""
    rto = "not measured"
    if status.full_restores:
        latest = status.full_restores[0]
        rto = f"{format_duration(latest.seconds)} ({latest.target}, {_ago(status, latest.started)})"

    last = _format_verification(status, status.verified)
    last_deep = _format_verification(status, status.verified_by_a_restore)

    entries = []
    if last != last_deep:
        entries.append(("last verification", last))
    entries += [("last deep verification", last_deep), ("RTO of a full restore", rto)]

    for storage in status.storages:
        level = f"{storage.latest.space} ({_ago(status, storage.latest.at)})" if storage.latest else "not measured"
        if len(status.storages) > 1:
            level = f"{', '.join(storage.vaults)}: {level}"
        entries.append(("storage", level))

    if record := status.rehearsal:
        result = "a real rebuild" if record.is_real else record.outcome
        entries.append(("last rehearsal", f"{_ago(status, record.started)}, {result}"))

    for stream in status.continuous:
        lag = "unknown" if stream.lag_seconds is None else f"{stream.lag_seconds} s"
        entries.append((f"WAL lag of {stream.source}", lag))

    if status.recovery is not None:
        entries.append(("recovery key", status.recovery.name or "none"))

    return entries


def build_tables(status: ClusterStatus) -> Iterator[StatusTable]:
    """Yield all non-empty tables, each limited to ``MAX_ROWS`` rows."""
    tables = [
        _sources_table(status),
        _vaults_table(status),
        _copies_table(status),
        _coverage_table(status),
        _storage_boxes_table(status),
        _drills_table(status),
        _restores_table(status),
        _jobs_table(status),
    ]
    yield from _shorten_tables(tables)


def _shorten_tables(tables: Sequence[StatusTable], max_rows: int = MAX_ROWS) -> Iterator[StatusTable]:
    for table in tables:
        shown = count_shown(len(table.rows), max_rows)
        rows = list(table.rows[:shown])

        omitted = len(table.rows) - len(rows)
        if omitted:
            empty_cells = [""] * (len(table.columns) - 1)
            rows.append((f"and {omitted} more: drkit status --json", *empty_cells))

        if rows:
            yield table._replace(rows=rows)


def _format_verification(status: ClusterStatus, verified: LastVerification | None) -> str:
    return NEVER if verified is None else f"{_ago(status, verified.at)}, of {verified.point}"


def _ago(status: ClusterStatus, moment: datetime | None) -> str:
    return NEVER if moment is None else f"{format_age((status.at - moment).total_seconds())} ago"


def _sources_table(status: ClusterStatus) -> StatusTable:
    rows = [
        (
            source.source,
            _format_newest_point(source),
            _format_backup_age(source),
            "removed" if source.removed else format_age(source.age_limit),
            format_size(source.size) if source.point else "",
            _format_source_verification(status, source),
        )
        for source in status.sources
    ]

    headings = ("source", "newest complete backup", "age", "limit", "size", "verified")
    return StatusTable("Sources", headings, rows, numeric=("age", "limit", "size"))


def _format_backup_age(source: AssessedSource) -> str:
    if source.age is None:
        return ""

    age = format_age(source.age)
    return f"TOO OLD: {age}" if source.is_overdue else age


def _format_source_verification(status: ClusterStatus, source: AssessedSource) -> str:
    """Name the method, because ``verify --deep`` loads only dumps into a server."""
    if source.verified_at:
        return f"{_ago(status, source.verified_at)}, restored"
    if source.read_at:
        return f"{_ago(status, source.read_at)}, read"
    return NEVER


def _format_newest_point(source: AssessedSource) -> str:
    if source.unknown:
        message = "not known: the vault is unavailable"
        return f"{source.point}; newer ones are {message}" if source.point else message
    return source.point or "NEVER BACKED UP"


def _vaults_table(status: ClusterStatus) -> StatusTable:
    rows = [(vault.name, _format_reachability(vault), str(vault.points)) for vault in status.vaults]

    headings = ("vault", "reachable", "backups")
    return StatusTable("Vaults", headings, rows, numeric=("backups",))


def _format_reachability(vault: VaultFacts) -> str:
    if vault.reachable:
        return vault.error or "yes"  # it may have no repository yet
    if vault.busy:
        return f"in use: {vault.error}"
    return f"NO: {vault.error}"


def _copies_table(status: ClusterStatus) -> StatusTable:
    rows = [
        (
            copy.name,
            str(copy.points),
            copy.newest or ("UNREADABLE" if copy.error else "none"),
            _ago(status, copy.copied) if copy.copied else "",
            format_timestamp(copy.locked_until) if copy.locked_until else "",
        )
        for copy in status.copies
    ]

    headings = ("locked copy", "backups", "newest", "copied", "locked until")
    return StatusTable("Locked copies", headings, rows, numeric=("backups",))


def _coverage_table(status: ClusterStatus) -> StatusTable:
    coverages = {vault.name: vault.coverage for vault in status.vaults if vault.coverage}
    rows = [
        (
            name,
            f"{coverage.read} of {coverage.archives} archives",
            f"{format_size(coverage.read_size)} of {format_size(coverage.size)}",
            format_age(coverage.period),
            _ago(status, coverage.last_read),
            _ago(status, coverage.oldest_read),
        )
        for name, coverage in coverages.items()
        if coverage.archives
    ]

    headings = ("vault", "read and intact", "size", "within", "last read", "oldest read")
    return StatusTable("Archives read", headings, rows, numeric=("size", "within"))


def _storage_boxes_table(status: ClusterStatus) -> StatusTable:
    boxes = {vault.name: vault.storage_box for vault in status.vaults if vault.storage_box}
    rows = [
        (vault, box.name, box.fill_level, "yes" if box.has_snapshot_plan else "NONE") for vault, box in boxes.items()
    ]

    headings = ("vault", "Storage Box", "fill level", "snapshot plan")
    return StatusTable("Storage Boxes", headings, rows)


def _drills_table(status: ClusterStatus) -> StatusTable:
    rows = [
        (
            drill.scenario,
            drill.outcome,
            _ago(status, drill.started),
            *_worst_downtime(drill),
        )
        for drill in status.drills
    ]

    headings = ("drill", "last verdict", "when", "downtime", "window")
    return StatusTable("Drills", headings, rows, numeric=("downtime", "window"))


def _worst_downtime(drill: DrillFacts) -> tuple[str, str]:
    """Return the downtime and the window of the probe that exceeded it most, or else was down longest."""
    if not drill.outages:
        return "", ""

    excess = {name: max(0.0, seconds - drill.windows[name]) for name, seconds in drill.outages.items()}
    probe = max(drill.outages, key=lambda name: (excess[name], drill.outages[name]))
    return format_duration(drill.outages[probe]), format_duration(drill.windows[probe])


def _restores_table(status: ClusterStatus) -> StatusTable:
    rows = [
        (
            restore.target,
            _ago(status, restore.started),
            restore.outcome,
            format_duration(restore.seconds),
            "" if restore.rpo_seconds is None else format_age(restore.rpo_seconds),
            restore.mode,
        )
        for restore in status.restores
    ]

    headings = ("restored to", "when", "result", "duration", "measured RPO", "mode")
    return StatusTable("Restores", headings, rows, numeric=("duration", "measured RPO"))


def _jobs_table(status: ClusterStatus) -> StatusTable:
    rows = [
        (
            job.name,
            _format_job_state(job),
            _ago(status, job.succeeded),
            format_timestamp(job.due) if job.due else "",
        )
        for job in status.jobs
    ]

    headings = ("job", "status", "last success", "next run")
    return StatusTable("Jobs", headings, rows)


def _format_job_state(job: JobFacts) -> str:
    if job.failing:
        return "FAILING"
    return "ok" if job.succeeded else "has not run yet"
