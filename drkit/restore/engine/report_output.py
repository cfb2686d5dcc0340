"""A restore's report as text and as a page, and the files in which it is saved."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import groupby

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.common.pages import PageFrame, compile_templates, render_page
from drkit.common.redaction import mask, mask_document
from drkit.common.text_format import (
    format_duration,
    format_table,
    join_truncated,
    printable,
    printable_json,
    printable_message,
)
from drkit.common.time_axis import TimeAxis
from drkit.common.values import to_document
from drkit.config.sections import LIVE_TARGET
from drkit.restore.engine.listing import describe_selection
from drkit.restore.engine.report import RestoreReport, open_tasks
from drkit.sources.kinds import content_of, plain_name
from drkit.steps.policies import Operation
from drkit.steps.recovered_points import RECOVERED
from drkit.vault.points.archive_names import point_time

_TEMPLATE = "restore_report.html"
_TENTHS_BELOW_SECONDS = 10.0
_MAX_NAMED = 5
_CRITICAL_MARK = "*"


def save_report(report: RestoreReport) -> None:
    """Write or replace the report in all three formats, readable only by the owner."""
    path = report.report
    state.write_durably(path.with_suffix(".json"), printable_json(mask_document(to_document(report))) + "\n")
    state.write_durably(path.with_suffix(".txt"), mask("\n".join(format_report(report))) + "\n")
    state.write_durably(path, mask(render_html(report)))


def prepare_report_page() -> None:
    """Compile the page's template while the steps run, so that this does not delay the end of a short restore."""
    templates = (_TEMPLATE, "restore_waterfall.html", "page.html", "page.css", "macros.html")
    threading.Thread(target=compile_templates, args=templates).start()


def render_html(report: RestoreReport, frame: PageFrame | None = None) -> str:
    """Return a report as an HTML page. Only the web console passes a ``frame``."""
    request = report.request
    title = f"Restore to {report.target}"
    if request.operation is Operation.UNDO:
        title = f"Undo of {describe_selection(request.only, request.paths)}"

    return render_page(
        _TEMPLATE,
        frame,
        title=title,
        report=report,
        runs=sorted((*report.steps, *report.aborted), key=lambda run: run.start),
        comparison=_format_comparison(report),
        plain_name=plain_name,
        time_axis=TimeAxis,
        offset=_format_offset,
    )


def _format_offset(seconds: float) -> str:
    """Format seconds as ``[h:]m:ss``, with tenths during the first ten seconds."""
    if seconds < _TENTHS_BELOW_SECONDS:
        return f"0:{seconds:04.1f}"

    hours, rest = divmod(round(seconds), 3600)
    minutes, rest = divmod(rest, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def format_report(report: RestoreReport, *, brief: bool = False) -> list[str]:
    """Return the lines that are printed at the end of a restore. ``brief`` leaves out the steps."""
    todo = format_adoption((*report.adoption, *report.manual_tasks))
    if brief:
        if report.adoption:  # only a rebuild has this, and its many notes would push the to-do list off the screen
            report = report.replace(notes=(f"the details are in {report.report}",), old_records=(), roles_created=())
        return [*todo, *_format_remarks(report), *_format_returned(report), format_result(report)]

    rows = [
        [
            printable(step.id),
            _CRITICAL_MARK if step.critical else "",
            f"{step.start:.1f} s",
            f"{step.seconds:.1f} s",
            printable(step.title),
        ]
        for step in report.steps
    ]
    return [
        *todo,
        *format_table(["STEP", "", "START", "DURATION", "DESCRIPTION"], rows),
        f"{_CRITICAL_MARK} the critical path took {format_duration(report.critical_path.seconds)}",
        *_format_remarks(report),
        *_format_returned(report),
        format_result(report),
    ]


def format_adoption(findings: Sequence[Finding]) -> list[str]:
    """Return a numbered list of what remains for the user, and then what is done."""
    tasks = open_tasks(findings)

    lines = ["to do:"] if tasks else []
    for number, task in enumerate(tasks, 1):
        lines.append(f"{number:>3}. {printable_message(task.message)}")
        lines += [f"     {printable(line)}" for line in task.hint.splitlines()]

    lines += [f"done: {printable_message(finding.message)}" for finding in findings if finding not in tasks]
    return lines


def _format_remarks(report: RestoreReport) -> Iterator[str]:
    if len(report.attempts) > 1:
        spans = (f"{format_duration(attempt.seconds)} ({attempt.status})" for attempt in report.attempts)
        yield f"in {len(report.attempts)} attempts: {', '.join(spans)}"
    if report.roles_created:
        yield f"roles created: {', '.join(map(printable, report.roles_created))}"

    # The plan's warnings were already printed at the start.
    for warning in report.warnings[report.plan_warnings :]:
        yield f"warning: {printable_message(warning)}"
    for note in report.notes:
        yield f"note: {printable_message(note)}"
    for record in report.old_records:
        yield f"previous DNS record, for rollback: {printable(str(record))}"

    for retry, items in groupby(report.partial, key=lambda item: item.retry):
        for item in items:
            yield f"NOT RESTORED: {printable(item.what)}: {printable_message(item.reason)}"
        yield f"  to retry: {printable_message(retry)}"


def _format_returned(report: RestoreReport) -> Iterator[str]:
    """Yield the sites that a rebuild has brought back, and from when the applications' data is."""
    if not (report.finished and report.mode.is_rebuild):
        return

    names_by_addresses: dict[tuple[str, ...], list[str]] = {}
    for name, addresses in report.sites.items():
        names_by_addresses.setdefault(addresses, []).append(name)

    for addresses, names in names_by_addresses.items():
        place = f" at {', '.join(addresses)}" if addresses else ""
        yield printable(f"back: {join_truncated(names, _MAX_NAMED)}{place}")

    if not report.verified:  # the remarks name what is missing
        return

    sources_by_time: dict[datetime, list[str]] = {}
    for planned in report.sources:
        time = point_time(planned.point)
        if time and content_of(planned.source) and planned.source in report.loaded:
            sources_by_time.setdefault(time, []).append(planned.source)

    for time, sources in sorted(sources_by_time.items()):
        yield printable(f"back: {join_truncated(sources, _MAX_NAMED)} as of {format_timestamp(time)}")


def format_result(report: RestoreReport) -> str:
    """Return the last line of a report."""
    if not report.finished:
        return f"not restored: {report.attempts[-1].status} after {format_duration(report.rto_seconds)}"

    action = "restored" if report.target == LIVE_TARGET else f"restored to {report.target}"
    summary = "; ".join((f"{action} in {report.rto_seconds:.1f} s", *_format_origins(report)))
    result = f"{summary}; {_format_comparison(report)}"
    if report.partial:
        result = f"partially {summary}; items not restored: {len(report.partial)}"

    reason, _, _ = report.unprotected.partition("\n")
    return f"{result}; but {printable(reason)}" if reason else result


def _format_origins(report: RestoreReport) -> Iterator[str]:
    """Yield phrases such as "state of TIME from vault cluster and the WAL", one for each time or period."""
    times_by_origin: dict[str, set[str]] = {}
    for planned in report.sources:
        time = point_time(planned.point)
        if time and planned.source in report.source_vaults:
            times_by_origin.setdefault(_origin_of(report, planned.source), set()).add(format_timestamp(time))

    origins_by_period: dict[str, list[str]] = {}
    for origin, times in times_by_origin.items():
        period = f"{min(times)} to {max(times)}" if len(times) > 1 else min(times)
        origins_by_period.setdefault(period, []).append(origin)

    for period, origins in origins_by_period.items():
        yield f"state of {period} from {' and '.join(origins)}"


def _origin_of(report: RestoreReport, source: str) -> str:
    if source in report.locked_copies:
        return f"copy {report.locked_copies[source]}"

    vault = report.source_vaults[source]
    return "the WAL" if vault == RECOVERED else f"vault {vault}"


def _format_comparison(report: RestoreReport) -> str:
    problems = []
    if report.unverified:
        problems.append(f"parts not verified: {len(report.unverified)}")
    if report.differing_objects:
        problems.append(f"Kubernetes objects that differ from the backup: {report.differing_objects}")

    if problems:
        return f"{', '.join(problems)}, see the warnings"
    return describe_match(report.compared)


def describe_match(compared: Sequence[str]) -> str:
    """Return the sentence that names what a restore found equal to the backup."""
    *others, last = compared or ["archive checksums"]
    if others:
        return f"{', '.join(others)} and {last} match the backup"
    return f"{last} match the backup"
