"""Rendering plans and restore reports as text, JSON and a self-contained HTML page."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from pathlib import Path

from drkit.common import state
from drkit.common.errors import DrkitError
from drkit.common.html import TimeAxis, html_document, html_figures, html_list, html_table
from drkit.common.redaction import mask
from drkit.common.text_format import (
    escape_html,
    format_age,
    format_duration,
    format_size,
    format_table,
    printable,
    printable_json,
)
from drkit.restore.plan.cluster_plan import ACTION_CATEGORIES
from drkit.restore.restore_report import RestoreEstimate, RestoreReport, StepReport
from drkit.steps.step_graph import RestorePlan
from drkit.vault.points import archive_names

_STYLE = Path(__file__).with_name("restore_report.css")

_OTHER_CATEGORY = "other"
_WIDTH = 1080.0
_CHAR_WIDTH = 7.3
"""In pixels, for the 12 px monospace font of the labels."""
_MAX_LABEL_CHARS = 38
_BARS_LEFT = 16 + _CHAR_WIDTH * (_MAX_LABEL_CHARS + 2)
_BARS_RIGHT = _WIDTH - 104.0
_TOP = 52.0
_ROW_HEIGHT = 24.0
_BAR_HEIGHT = 14.0
_MIN_BAR_WIDTH = 2.0
_TENTHS_BELOW_SECONDS = 10.0

_CRITICAL_MARK = "*"


def render_html(report: RestoreReport) -> str:
    """Render a report as an HTML page."""
    title, footer = f"Restore to {report.plan.target}", f"drkit, restore {report.restore}"
    return html_document(title, _STYLE, _Page(report).body(), footer)


class _Page:
    def __init__(self, report: RestoreReport) -> None:
        self._report = report

    def body(self) -> Iterator[str]:
        yield from self._summary()
        if self._report.unrestored:
            rows = [(item.what, item.reason, item.retry) for item in self._report.unrestored]
            yield from html_table("Not restored", (("item", 0), ("reason", 0), ("to retry", 0)), rows)
        yield from self._chart()
        yield from self._remarks()
        yield from self._tables()

    def _summary(self) -> Iterator[str]:
        report = self._report
        if report.verified:
            yield f'<p class="state good">Restored; {_format_comparison(report)}.</p>'
        elif report.finished and not report.unrestored:
            yield f'<p class="state bad">Restored; {_format_comparison(report)}.</p>'
        elif report.finished:
            yield '<p class="state bad">Partially restored.</p>'
        else:
            yield f'<p class="state bad">Not restored: {report.attempts[-1].status}.</p>'
        yield html_figures(
            (
                ("measured RTO" if report.finished else "elapsed", format_duration(report.seconds), ""),
                ("critical path", format_duration(report.critical.seconds), ""),
                ("attempts", str(len(report.attempts)), ""),
                ("mode", report.plan.mode, ""),
                ("started", report.started, "small"),
                ("newest recovery point", report.point, "small"),
            )
        )

    def _chart(self) -> Iterator[str]:
        report = self._report
        yield '<h2>Timeline</h2>\n<figure>\n<div class="scroll" tabindex="0">'
        yield render_waterfall(report)
        yield '</div>\n<figcaption><ul class="legend">'
        runs = (*report.steps, *report.aborted)
        present = {ACTION_CATEGORIES.get(run.action, _OTHER_CATEGORY) for run in runs}
        for category in (
            name for name in (*dict.fromkeys(ACTION_CATEGORIES.values()), _OTHER_CATEGORY) if name in present
        ):
            yield f'<li><i class="{category}"></i>{category}</li>'
        yield '<li><i class="critical"></i>◆ on the critical path</li>'
        if report.aborted:
            yield '<li><i class="hatched"></i>interrupted</li>'
        yield "</ul></figcaption>\n</figure>"

    def _remarks(self) -> Iterator[str]:
        report = self._report
        records = [str(record) for record in report.old_records]
        for heading, css_class, lines in (
            ("Warnings", "warning", report.warnings),
            ("To reissue or update outside the cluster", "", report.reissue),
            ("Previous DNS records, for rollback", "", records),
            ("Notes", "", report.notes),
            ("Roles created", "", report.roles_created),
        ):
            yield from html_list(heading, lines, css_class)

    def _tables(self) -> Iterator[str]:
        report = self._report
        sources = [
            (source.source, source.point, format_age(source.age), format_size(source.size))
            for source in report.plan.sources
        ]
        yield from html_table("Sources", (("source", 0), ("recovery point", 0), ("age", 1), ("size", 1)), sources)
        runs = sorted((*report.steps, *report.aborted), key=lambda run: run.start)
        steps = [
            (
                f"{'◆ ' if run.id in report.critical.steps else ''}{run.id}",
                run.title,
                run.status + (f": {run.error}" if run.error else ""),
                f"{run.start:.1f} s",
                format_duration(run.seconds),
            )
            for run in runs
        ]
        yield from html_table(
            "Steps", (("step", 0), ("description", 0), ("status", 0), ("start", 1), ("duration", 1)), steps
        )
        if len(report.attempts) > 1:
            attempts = [
                (
                    str(attempt.number),
                    attempt.started,
                    attempt.status,
                    f"{attempt.start:.1f} s",
                    format_duration(attempt.seconds),
                )
                for attempt in report.attempts
            ]
            headings = (("attempt", 0), ("started", 0), ("status", 0), ("offset", 1), ("duration", 1))
            yield from html_table("Attempts", headings, attempts)


def render_waterfall(report: RestoreReport) -> str:
    """Render an SVG waterfall chart with one bar for each run of a step and the critical path marked.

    The page's stylesheet supplies the colors, for both light and dark mode.
    """
    return "\n".join(_Waterfall(report).lines())


class _Waterfall:
    def __init__(self, report: RestoreReport) -> None:
        self._report = report
        self._axis = TimeAxis(report.attempts, _BARS_LEFT, _BARS_RIGHT)
        runs = sorted((*report.steps, *report.aborted), key=lambda run: run.start)
        self._rows = {step: row for row, step in enumerate(dict.fromkeys(run.id for run in runs))}
        self._runs = runs
        self._bottom = _TOP + _ROW_HEIGHT * len(self._rows)

    def lines(self) -> Iterator[str]:
        height = self._bottom + 12
        yield (
            f'<svg viewBox="0 0 {_WIDTH:g} {height:g}" width="{_WIDTH:g}" height="{height:g}" role="img" '
            'aria-labelledby="waterfall-title waterfall-text">'
        )
        yield f'<title id="waterfall-title">Steps of the restore to {escape_html(self._report.plan.target)}</title>'
        yield (
            f'<desc id="waterfall-text">{len(self._rows)} steps in {format_duration(self._report.seconds)}; '
            "the same figures are in the table of steps.</desc>"
        )
        yield f"<defs>{_hatching('pause', 'hatch')}{_hatching('aborted', 'hatch bad')}</defs>"
        yield from self._bands()
        yield from self._scale()
        yield from self._labels()
        yield from self._critical_path_lines()
        for run in self._runs:
            yield from self._bar(run)
        yield "</svg>"

    def _bands(self) -> Iterator[str]:
        for row in range(1, len(self._rows), 2):
            yield (
                f'<rect class="band" x="0" y="{_TOP + row * _ROW_HEIGHT:g}" '
                f'width="{_WIDTH:g}" height="{_ROW_HEIGHT:g}"/>'
            )

    def _scale(self) -> Iterator[str]:
        for x, seconds in self._axis.ticks():
            yield f'<line class="grid" x1="{x:.1f}" y1="{_TOP - 6:g}" x2="{x:.1f}" y2="{self._bottom:g}"/>'
            yield (
                f'<text class="tick" x="{x:.1f}" y="{_TOP - 12:g}" '
                f'text-anchor="middle">{_format_offset(seconds)}</text>'
            )
        for gap in self._axis.gaps:
            width = gap.right - gap.left
            yield (
                f'<rect class="gap" x="{gap.left:.1f}" y="{_TOP - 6:g}" width="{width:.1f}" '
                f'height="{self._bottom - _TOP + 6:g}"><title>nothing ran '
                f"for {format_duration(gap.seconds)}</title></rect>"
            )
            middle = (gap.left + gap.right) / 2
            yield (
                f'<text class="tick" x="{middle:.1f}" y="14" text-anchor="middle">{format_duration(gap.seconds)}</text>'
            )

    def _labels(self) -> Iterator[str]:
        durations = {run.id: run.seconds for run in self._report.steps}
        for step, row in self._rows.items():
            y = _TOP + row * _ROW_HEIGHT + _ROW_HEIGHT / 2
            critical = step in self._report.critical.steps
            mark = "◆ " if critical else "  "
            name = step if len(step) <= _MAX_LABEL_CHARS else f"{step[: _MAX_LABEL_CHARS - 1]}…"
            yield (
                f'<text class="label{" critical" if critical else ""}" x="8" y="{y + 4:g}" xml:space="preserve">'
                f"{mark}{escape_html(name)}<title>{escape_html(step)}</title></text>"
            )
            text = format_duration(durations[step]) if step in durations else "not done"
            yield f'<text class="duration" x="{_WIDTH - 8:g}" y="{y + 4:g}" text-anchor="end">{text}</text>'

    def _bar(self, run: StepReport) -> Iterator[str]:
        y = _TOP + self._rows[run.id] * _ROW_HEIGHT + (_ROW_HEIGHT - _BAR_HEIGHT) / 2
        left, width = self._span(run)
        done = run.completed
        classes = ["bar", ACTION_CATEGORIES.get(run.action, _OTHER_CATEGORY)]
        classes += ["critical"] if done and run.id in self._report.critical.steps else []
        shape = f'x="{left:.1f}" y="{y:g}" width="{width:.1f}" height="{_BAR_HEIGHT:g}" rx="2"'
        yield f'<g class="run"><rect class="{" ".join(classes)}" {shape}/>'
        if not done:
            yield f'<rect class="unfinished" {shape}/>'
        outcome = "" if done else f"; {run.status}{': ' if run.error else ''}{run.error}"
        yield (
            f"<title>{escape_html(run.id)}: {escape_html(run.title)}\n"
            f"from {_format_offset(run.start)}, {format_duration(run.seconds)}{escape_html(outcome)}</title></g>"
        )

    def _span(self, run: StepReport) -> tuple[float, float]:
        """Return a bar's left edge and width, keeping it visible and inside the chart."""
        left = self._axis.x(run.start)
        width = max(self._axis.x(run.start + run.seconds) - left, _MIN_BAR_WIDTH)
        return min(left, _BARS_RIGHT - width), width

    def _critical_path_lines(self) -> Iterator[str]:
        done = {run.id: run for run in self._report.steps}
        for before, after in pairwise(step for step in self._report.critical.steps if step in done):
            left, width = self._span(done[before])
            start = (left + width, _TOP + self._rows[before] * _ROW_HEIGHT + _ROW_HEIGHT / 2)
            end = (self._span(done[after])[0], _TOP + self._rows[after] * _ROW_HEIGHT + _ROW_HEIGHT / 2)
            yield f'<path class="chain" d="M{start[0]:.1f} {start[1]:g}V{end[1]:g}H{end[0]:.1f}"/>'


def _hatching(name: str, css_class: str) -> str:
    return (
        f'<pattern id="{name}" width="6" height="6" patternUnits="userSpaceOnUse" patternTransform="rotate(45)">'
        f'<line class="{css_class}" x1="0" y1="0" x2="0" y2="6"/></pattern>'
    )


def _format_offset(seconds: float) -> str:
    """Format seconds as ``[h:]m:ss``, with tenths during the first ten seconds."""
    if seconds < _TENTHS_BELOW_SECONDS:
        return f"0:{seconds:04.1f}"
    hours, rest = divmod(round(seconds), 3600)
    minutes, rest = divmod(rest, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def format_plan(
    restore_plan: RestorePlan, estimate: RestoreEstimate, refusals: Sequence[DrkitError] = (), *, brief: bool = False
) -> list[str]:
    """Return the lines that ``--plan`` prints. ``brief`` leaves out the estimate and dependencies of each step."""
    mode = "" if restore_plan.mode == "databases" else f", mode {restore_plan.mode},"
    lines = [f"restore to {restore_plan.target}{mode} uses:"]
    rows = [[printable(source.source), source.point, format_age(source.age)] for source in restore_plan.sources]
    lines += format_table(["SOURCE", "POINT", "AGE"], rows)
    lines += [f"warning: {printable(warning)}" for warning in restore_plan.warnings]
    lines += [f"note: {printable(note)}" for note in restore_plan.notes]
    rows = [
        [
            str(number),
            printable(step.id),
            printable(step.title),
            format_duration(estimate.steps[step.id]) if step.id in estimate.steps else "?",
            printable(", ".join(step.needs)),
        ]
        for number, step in enumerate(restore_plan.steps, 1)
    ]
    if brief:
        steps = [printable(f"{number:>3} {step.id}: {step.title}") for number, step in enumerate(restore_plan.steps, 1)]
    else:
        steps = format_table(["", "STEP", "DESCRIPTION", "ESTIMATE", "AFTER"], rows)
    lines += ["", "steps:", *steps, ""]
    lines.append(_format_estimate(estimate))
    if not refusals:
        return lines
    # The verdict is at both ends: a pager shows the start of a long plan, and a terminal its end.
    verdict = "NOT READY: the restore would be refused"
    reasons = [
        text for error in refusals for text in (f"  ! {error.message}", error.hint and f"    hint: {error.hint}")
    ]
    return [f"{verdict}; the reasons follow the steps", "", *lines, "", verdict, *filter(None, reasons)]


def _format_estimate(estimate: RestoreEstimate) -> str:
    if not estimate.steps:
        return "estimate: none; no similar restore has run on this machine"
    prefix = "at least " if estimate.unknown else ""
    suffix = f"; no timings for: {', '.join(estimate.unknown)}" if estimate.unknown else ""
    return f"estimate: {prefix}{format_duration(estimate.seconds)}, based on earlier restores on this machine{suffix}"


def format_report(report: RestoreReport, *, brief: bool = False) -> list[str]:
    """Return the lines that are printed at the end of a restore. ``brief`` leaves out the steps."""
    if brief:
        return [*_format_remarks(report), _format_result(report)]
    rows = [
        [
            printable(step.id),
            _CRITICAL_MARK if step.id in report.critical.steps else "",
            f"{step.start:.1f} s",
            f"{step.seconds:.1f} s",
            printable(step.title),
        ]
        for step in report.steps
    ]
    return [
        *format_table(["STEP", "", "START", "DURATION", "DESCRIPTION"], rows),
        f"{_CRITICAL_MARK} the critical path took {format_duration(report.critical.seconds)}",
        *_format_remarks(report),
        _format_result(report),
    ]


def _format_remarks(report: RestoreReport) -> Iterator[str]:
    if len(report.attempts) > 1:
        spans = (f"{format_duration(attempt.seconds)} ({attempt.status})" for attempt in report.attempts)
        yield f"in {len(report.attempts)} attempts: {', '.join(spans)}"
    if report.roles_created:
        yield f"roles created: {', '.join(map(printable, report.roles_created))}"
    # The plan's warnings were already printed at the start.
    for warning in report.warnings[len(report.plan.warnings) :]:
        yield f"warning: {printable(warning)}"
    for note in report.notes:
        yield f"note: {printable(note)}"
    for text in report.reissue:
        yield f"reissue or update: {printable(text)}"
    for record in report.old_records:
        yield f"previous DNS record, for rollback: {printable(str(record))}"
    for retry, items in groupby(report.unrestored, key=lambda item: item.retry):
        for item in items:
            yield f"NOT RESTORED: {printable(item.what)}: {printable(item.reason)}"
        yield f"  to retry: {printable(retry)}"


def _format_result(report: RestoreReport) -> str:
    if not report.finished:
        return f"not restored: {report.attempts[-1].status} after {format_duration(report.seconds)}"
    if report.unrestored:
        count = len(report.unrestored)
        return f"partially restored to {report.plan.target} in {report.seconds:.1f} s; items not restored: {count}"
    return f"restored to {report.plan.target} in {report.seconds:.1f} s; {_format_comparison(report)}"


def _format_comparison(report: RestoreReport) -> str:
    counts = {
        "sources not verified": len(report.unverified),
        "Kubernetes objects that differ from the backup": report.differing_objects,
    }
    problems = ", ".join(f"{label}: {count}" for label, count in counts.items() if count)
    return f"{problems}, see the warnings" if problems else describe_match(report.compared)


def describe_match(compared: Sequence[str]) -> str:
    """Return the sentence that names what a restore found equal to the backup."""
    *others, last = compared or ["archive checksums"]
    return f"{', '.join(others)}{' and ' if others else ''}{last} match the backup"


def report_path(report: RestoreReport) -> Path:
    """Return the path of the HTML report. The ``.json`` and ``.txt`` versions are next to it."""
    return state.state_dir() / "reports" / archive_names.slug(report.plan.target) / f"{report.restore}.html"


def save_report(report: RestoreReport) -> Path:
    """Write or replace the report in all three formats, readable only by the owner. Return the HTML path."""
    path = report_path(report)
    serialized = printable_json(report.as_json())
    state.write_durably(path.with_suffix(".json"), mask(serialized) + "\n")
    state.write_durably(path.with_suffix(".txt"), mask("\n".join(format_report(report))) + "\n")
    state.write_durably(path, mask(render_html(report)))
    return path
