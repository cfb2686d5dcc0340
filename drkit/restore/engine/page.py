"""Rendering plans and restore reports as text, JSON and a self-contained HTML page."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from drkit.observe.page import document, facts, remarks, table
from drkit.observe.progress import size
from drkit.observe.text import age, duration
from drkit.restore.engine.waterfall import OTHER, svg

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.restore.engine.report import Report

_STYLE = Path(__file__).with_name("restore_report.css")


def html(report: Report, kinds: Mapping[str, str]) -> str:
    """Render a report as an HTML page. ``kinds`` maps each action to the category that colors its bars."""
    title, footer = f"Restore to {report.plan.target}", f"drkit, restore {report.restore}"
    return document(title, _STYLE, _Page(report, kinds).body(), footer)


class _Page:
    def __init__(self, report: Report, kinds: Mapping[str, str]) -> None:
        self._report, self._kinds = report, kinds

    def body(self) -> Iterator[str]:
        yield from self._head()
        yield from self._picture()
        yield from self._remarks()
        yield from self._tables()

    def _head(self) -> Iterator[str]:
        report = self._report
        if report.finished:
            yield '<p class="state good">Restored; all fingerprints match.</p>'
        else:
            yield f'<p class="state bad">Not restored: {report.attempts[-1].status}.</p>'
        yield facts(
            (
                ("measured RTO" if report.finished else "elapsed", duration(report.seconds), ""),
                ("critical path", duration(report.critical.seconds), ""),
                ("attempts", str(len(report.attempts)), ""),
                ("mode", report.plan.mode, ""),
                ("started", report.started, "small"),
                ("newest recovery point", report.point, "small"),
            )
        )

    def _picture(self) -> Iterator[str]:
        report = self._report
        yield '<h2>Timeline</h2>\n<figure>\n<div class="scroll" tabindex="0">'
        yield svg(report, self._kinds)
        yield '</div>\n<figcaption><ul class="legend">'
        runs = (*report.steps, *report.cut_short)
        present = {self._kinds.get(run.action, OTHER) for run in runs}
        for kind in (name for name in (*dict.fromkeys(self._kinds.values()), OTHER) if name in present):
            yield f'<li><i class="{kind}"></i>{kind}</li>'
        yield '<li><i class="critical"></i>◆ on the critical path</li>'
        if report.cut_short:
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
            ("Roles created", "", report.roles_made),
        ):
            yield from remarks(heading, lines, css_class)

    def _tables(self) -> Iterator[str]:
        report = self._report
        sources = [(source.source, source.point, age(source.age), size(source.size)) for source in report.plan.draws_on]
        yield from table("Sources", (("source", 0), ("recovery point", 0), ("age", 1), ("size", 1)), sources)
        runs = sorted((*report.steps, *report.cut_short), key=lambda run: run.began)
        steps = [
            (
                f"{'◆ ' if run.id in report.critical.steps else ''}{run.id}",
                run.title,
                run.status + (f": {run.error}" if run.error else ""),
                f"{run.began:.1f} s",
                duration(run.seconds),
            )
            for run in runs
        ]
        yield from table("Steps", (("step", 0), ("description", 0), ("status", 0), ("start", 1), ("duration", 1)), steps)
        if len(report.attempts) > 1:
            attempts = [
                (str(attempt.number), attempt.started, attempt.status, f"{attempt.began:.1f} s", duration(attempt.seconds))
                for attempt in report.attempts
            ]
            headings = (("attempt", 0), ("started", 0), ("status", 0), ("offset", 1), ("duration", 1))
            yield from table("Attempts", headings, attempts)
