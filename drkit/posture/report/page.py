"""Audit reports: a self-contained HTML page, SARIF, and text for a terminal."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.observe.text import markup
from drkit.posture.report.words import compared, cost, parts, window
from drkit.posture.rules.rule import SEVERITIES
from drkit.runbook.sheet import rendered

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.posture.audit import Audit
    from drkit.posture.outlook import Row
    from drkit.posture.rules.rule import Finding, Rule
    from drkit.runbook.pages import Page

_STYLE = Path(__file__).with_name("audit_report.css")
_POLICY = "default-src 'none'; style-src 'unsafe-inline'"


def html(audit: Audit, guides: Mapping[str, Page]) -> str:
    """Render an audit as an HTML page without scripts or external resources.

    Args:
        runbooks: runbook pages by repository path. Pages that findings refer to are embedded.
    """
    title = f"Audit of {markup(audit.cluster)}"
    return "\n".join(
        (
            f'<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>{title}</title>',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">',
            f"<style>\n{_STYLE.read_text(encoding='utf-8')}</style>\n</head>\n<body>\n<main>\n<h1>{title}</h1>",
            *_head(audit),
            *_level(audit),
            *_findings(audit, guides),
            *_windows(audit),
            *_unchecked(audit),
            *_guides(audit, guides),
            f"</main>\n<footer>drkit, {markup(audit.of)}, {audit.taken}</footer>\n</body>\n</html>\n",
        )
    )


def _head(audit: Audit) -> Iterator[str]:
    severities = [rule.severity for rule, _ in audit.findings()]
    counts = [(severity, severities.count(severity)) for severity in SEVERITIES]
    state = f'<p class="state bad">{len(severities)} findings</p>' if severities else '<p class="state good">No findings.</p>'
    yield state
    facts = "".join(f'<div class="{name}"><dt>{name}</dt><dd>{number}</dd></div>' for name, number in counts)
    yield f'<dl class="facts">{facts}</dl>'


def _level(audit: Audit) -> Iterator[str]:
    level = audit.level
    rungs = "".join(f"<li{' class=reached' if n <= level.number else ''}>{n}</li>" for n in range(5))
    yield f'<h2>Level {level.number}: {markup(level.title)}</h2>\n<ol class="ladder" aria-hidden="true">{rungs}</ol>'
    yield f"<p>Tolerates {markup(level.bears)}. <small>{markup(level.why)}</small></p>"
    if level.next:
        steps = "".join(f"<li>{markup(step)}</li>" for step in level.next)
        yield f"<p>To reach level {level.number + 1}:</p>\n<ul>{steps}</ul>"


def _findings(audit: Audit, guides: Mapping[str, Page]) -> Iterator[str]:
    findings = list(audit.findings())
    if findings:
        yield "<h2>Findings</h2>"
        yield from (_finding(rule, finding, guides) for rule, finding in findings)


def _finding(rule: Rule, finding: Finding, guides: Mapping[str, Page]) -> str:
    impact = cost(finding)
    impact_row = f"<dt>Impact</dt><dd>{markup(impact)}</dd>" if impact else ""
    patch = ""
    if finding.fix.patch:
        text = json.dumps(dict(finding.fix.patch), indent=2, ensure_ascii=False)
        patch = f"<details><summary>as a patch ({markup(finding.fix.by)})</summary><pre>{markup(text)}</pre></details>"
    if finding.fix.commands:
        patch += f"<pre>{markup(chr(10).join(finding.fix.commands))}</pre>"
    return (
        f'<section class="finding {rule.severity}">\n<h3><b>{rule.severity}</b> {markup(finding.what)}</h3>\n'
        f"<p>{markup(finding.said)}</p>\n<dl>{impact_row}<dt>Fix</dt><dd>{markup(finding.fix.how)}{patch}</dd>"
        f"<dt>Rule</dt><dd>{rule.id}, {_link(rule, guides)}</dd></dl>\n</section>"
    )


def _link(rule: Rule, guides: Mapping[str, Page]) -> str:
    if rule.runbook not in guides:
        return markup(rule.runbook)
    return f'<a href="#{_anchor(guides[rule.runbook])}">{markup(rule.runbook)}</a>'


def _anchor(guide: Page) -> str:
    return guide.situation.replace("/", "-")


def _guides(audit: Audit, guides: Mapping[str, Page]) -> Iterator[str]:
    for path in dict.fromkeys(rule.runbook for rule, _ in audit.findings()):
        if path in guides:
            yield f'<section class="guide" id="{_anchor(guides[path])}">\n<h2>{markup(guides[path].title)}</h2>'
            yield f"<p><small>{markup(path)}</small></p>\n{rendered(guides[path].text)}</section>"


def _windows(audit: Audit) -> Iterator[str]:
    if not audit.outlook:
        return
    yield f"<h2>Predicted outages {'with ' + markup(audit.what_if) if audit.what_if else 'with current settings'}</h2>"
    longest = max((row.prediction.seconds + row.prediction.error for row in audit.outlook if _ends(row)), default=1.0)
    baseline_heading = '<th scope="col">before</th>' if audit.what_if else ""
    yield (
        '<div class="scroll" tabindex="0"><table>\n<thead><tr><th scope="col">probe</th><th scope="col">failure</th>'
        f'<th scope="col">outage</th>{baseline_heading}<th scope="col">breakdown</th></tr></thead>\n<tbody>'
    )
    for row, baseline in compared(audit.outlook, audit.before):
        baseline_cell = f"<td>{markup(baseline)}</td>" if audit.what_if else ""
        yield (
            f"<tr><td>{markup(row.probe)}</td><td>{markup(row.failure)}</td><td>{markup(window(row.prediction))}</td>"
            f"{baseline_cell}<td>{_bar(row, longest)}</td></tr>"
        )
    yield "</tbody>\n</table></div>"


def _ends(row: Row) -> bool:
    return not row.prediction.lasting


def _bar(row: Row, longest: float) -> str:
    """Render the breakdown as a bar. All rows share one scale."""
    if row.prediction.lasting or not row.prediction.seconds:
        return ""
    pieces = "".join(
        f'<i class="{name.replace(" ", "-")}" style="width:{100 * seconds / max(longest, 0.001):.2f}%"></i>'
        for name, seconds in row.prediction.parts
    )
    return f'<span class="bar" aria-hidden="true">{pieces}</span><small>{markup(parts(row.prediction))}</small>'


def _unchecked(audit: Audit) -> Iterator[str]:
    skipped = [result for result in audit.checked if result.unchecked]
    if skipped:
        items = "".join(f"<li>{result.rule.id}: {markup(result.unchecked)}</li>" for result in skipped)
        yield f"<h2>Not checked</h2>\n<ul>{items}</ul>"
    if audit.untold:
        yield f"<h2>Limitations</h2>\n<ul>{''.join(f'<li>{markup(note)}</li>' for note in audit.untold)}</ul>"
