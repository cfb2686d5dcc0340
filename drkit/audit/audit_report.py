"""Audit reports: a self-contained HTML page and text for a terminal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from drkit.audit.evaluate import AuditResult
from drkit.audit.outage_model import OutagePrediction
from drkit.audit.predict import OutageRow
from drkit.audit.rules.rule import SEVERITIES, AuditRule, Finding, Fix, shell_command
from drkit.audit.runbook_pages import RunbookPage
from drkit.common.html import html_start, render_markdown
from drkit.common.text_format import escape_html, format_table, printable, printable_json

_STYLE = Path(__file__).with_name("audit_report.css")


_SUMMARY_FINDINGS = 3
_FULL_SHARE = 0.995
_CONFIG_FILES = {"k3s": "/etc/rancher/k3s/config.yaml", "drkit": "drkit.yaml"}
"""The file to edit, by ``Fix.patch_kind``."""
_APPLY_COMMAND = "kubectl apply --server-side --force-conflicts --filename -"
"""Fixes change fields that other field managers own, so conflicts must be forced."""


def render_html(audit: AuditResult, runbooks: Mapping[str, RunbookPage]) -> str:
    """Render an audit as an HTML page without scripts or external resources.

    Args:
        runbooks: runbook pages by repository path. Pages that findings refer to are embedded.
    """
    return "\n".join(
        (
            *html_start(f"Audit of {audit.cluster}", _STYLE),
            *_html_summary(audit),
            *_html_level(audit),
            *_html_findings(audit, runbooks),
            *_html_outages(audit),
            *_html_unchecked(audit),
            *_html_runbooks(audit, runbooks),
            f"</main>\n<footer>drkit, {escape_html(audit.origin)}, {audit.taken}</footer>\n</body>\n</html>\n",
        )
    )


def _html_summary(audit: AuditResult) -> Iterator[str]:
    severities = [rule.severity for rule, _ in audit.findings()]
    counts = [(severity, severities.count(severity)) for severity in SEVERITIES]
    if severities:
        yield f'<p class="state bad">{len(severities)} findings</p>'
    else:
        yield '<p class="state good">No findings.</p>'
    facts = "".join(f'<div class="{name}"><dt>{name}</dt><dd>{number}</dd></div>' for name, number in counts)
    yield f'<dl class="facts">{facts}</dl>'


def _html_level(audit: AuditResult) -> Iterator[str]:
    level = audit.level
    rungs = "".join(f"<li{' class=reached' if n <= level.number else ''}>{n}</li>" for n in range(5))
    yield (
        f'<h2>Level {level.number}: {escape_html(level.title)}</h2>\n<ol class="ladder" aria-hidden="true">{rungs}</ol>'
    )
    yield f"<p>Tolerates {escape_html(level.tolerates)}. <small>{escape_html(level.reason)}</small></p>"
    if level.next:
        steps = "".join(f"<li>{escape_html(step)}</li>" for step in level.next)
        yield f"<p>To reach level {level.number + 1}:</p>\n<ul>{steps}</ul>"


def _html_findings(audit: AuditResult, runbooks: Mapping[str, RunbookPage]) -> Iterator[str]:
    findings = list(audit.findings())
    if findings:
        yield "<h2>Findings</h2>"
        yield from (_html_finding(rule, finding, runbooks) for rule, finding in findings)


def _html_finding(rule: AuditRule, finding: Finding, runbooks: Mapping[str, RunbookPage]) -> str:
    impact = format_impact(finding)
    impact_row = f"<dt>Impact</dt><dd>{escape_html(impact)}</dd>" if impact else ""
    patch = ""
    if finding.fix.patch:
        text = printable_json(dict(finding.fix.patch))
        patch = (
            f"<details><summary>as a patch ({escape_html(finding.fix.patch_kind)})</summary>"
            f"<pre>{escape_html(text)}</pre></details>"
        )
    if finding.fix.commands:
        patch += f"<pre>{escape_html(chr(10).join(finding.fix.commands))}</pre>"
    return (
        f'<section class="finding {rule.severity}">\n<h3><b>{rule.severity}</b> {escape_html(finding.subject)}</h3>\n'
        f"<p>{escape_html(finding.message)}</p>\n<dl>{impact_row}<dt>Fix</dt><dd>{escape_html(finding.fix.advice)}{patch}</dd>"
        f"<dt>Rule</dt><dd>{rule.id}, {_runbook_link(rule, runbooks)}</dd></dl>\n</section>"
    )


def _runbook_link(rule: AuditRule, runbooks: Mapping[str, RunbookPage]) -> str:
    if rule.runbook not in runbooks:
        return escape_html(rule.runbook)
    return f'<a href="#{_runbook_anchor(runbooks[rule.runbook])}">{escape_html(rule.runbook)}</a>'


def _runbook_anchor(runbook: RunbookPage) -> str:
    return runbook.situation.replace("/", "-")


def _html_runbooks(audit: AuditResult, runbooks: Mapping[str, RunbookPage]) -> Iterator[str]:
    for path in dict.fromkeys(rule.runbook for rule, _ in audit.findings()):
        if path in runbooks:
            yield (
                f'<section class="guide" id="{_runbook_anchor(runbooks[path])}">'
                f"\n<h2>{escape_html(runbooks[path].title)}</h2>"
            )
            yield f"<p><small>{escape_html(path)}</small></p>\n{render_markdown(runbooks[path].text)}</section>"


def _html_outages(audit: AuditResult) -> Iterator[str]:
    if not audit.outages:
        return
    yield (
        "<h2>Predicted outages "
        f"{'with ' + escape_html(audit.what_if) if audit.what_if else 'with current settings'}</h2>"
    )
    longest = max(
        (row.prediction.seconds + row.prediction.error for row in audit.outages if not row.prediction.lasting),
        default=1.0,
    )
    baseline_heading = '<th scope="col">before</th>' if audit.what_if else ""
    yield (
        '<div class="scroll" tabindex="0"><table>\n<thead><tr><th scope="col">probe</th><th scope="col">failure</th>'
        f'<th scope="col">outage</th>{baseline_heading}<th scope="col">breakdown</th></tr></thead>\n<tbody>'
    )
    for row, baseline in pair_with_baseline(audit.outages, audit.baseline):
        baseline_cell = f"<td>{escape_html(baseline)}</td>" if audit.what_if else ""
        yield (
            f"<tr><td>{escape_html(row.probe)}</td><td>{escape_html(row.failure)}</td><td>{escape_html(format_outage(row.prediction))}</td>"
            f"{baseline_cell}<td>{_html_bar(row, longest)}</td></tr>"
        )
    yield "</tbody>\n</table></div>"


def _html_bar(row: OutageRow, longest: float) -> str:
    """Render the breakdown as a bar. All rows share one scale."""
    if row.prediction.lasting or not row.prediction.seconds:
        return ""
    pieces = "".join(
        f'<i class="{name.replace(" ", "-")}" style="width:{100 * seconds / max(longest, 0.001):.2f}%"></i>'
        for name, seconds in row.prediction.parts
    )
    return (
        f'<span class="bar" aria-hidden="true">{pieces}</span><small>'
        f"{escape_html(format_breakdown(row.prediction))}</small>"
    )


def _html_unchecked(audit: AuditResult) -> Iterator[str]:
    skipped = [result for result in audit.rule_results if result.skip_reason]
    if skipped:
        items = "".join(f"<li>{result.rule.id}: {escape_html(result.skip_reason)}</li>" for result in skipped)
        yield f"<h2>Not checked</h2>\n<ul>{items}</ul>"
    if audit.limitations:
        yield f"<h2>Limitations</h2>\n<ul>{''.join(f'<li>{escape_html(note)}</li>' for note in audit.limitations)}</ul>"


def render_summary(audit: AuditResult) -> Iterator[str]:
    """Yield a report for one screen: the worst findings with their fix, and the rules behind all others."""
    yield printable(f"cluster {audit.cluster}, {audit.origin}: high availability level {audit.level.number} of 4")
    yield f"  tolerates {audit.level.tolerates}"
    findings = list(audit.findings())
    for rule, finding in findings[:_SUMMARY_FINDINGS]:
        yield printable(f"{rule.severity.upper():9}{rule.id}: {finding.subject}")
        yield printable(f"  fix: {finding.fix.advice}")
    for severity in SEVERITIES:
        if ids := [rule.id for rule, _ in findings[_SUMMARY_FINDINGS:] if rule.severity == severity]:
            yield f"{severity.upper():9}{len(ids)} more: {', '.join(dict.fromkeys(ids))}"
    if audit.what_if:
        yield from _text_outages(audit)
    elif audit.outages:
        worst = max(audit.outages, key=lambda row: (row.prediction.lasting, row.prediction.seconds))
        yield printable(f"longest predicted outage: {_describe_outage(worst)}")
    yield from _summarize_unchecked(audit)
    yield f"{len(findings) or 'no'} findings; details and commands to fix them: --verbose, or --html FILE"
    if findings:
        yield f"next: drkit runbook {findings[0][0].id}"


def _describe_outage(row: OutageRow) -> str:
    if not row.prediction.lasting:
        return f"{format_outage(row.prediction)} for {row.probe} if {row.failure}"
    share = f" for {row.prediction.share:.0%} of requests" if row.prediction.share < _FULL_SHARE else ""
    return f"if {row.failure}, {row.probe} fails{share} until you repair it"


def _summarize_unchecked(audit: AuditResult) -> Iterator[str]:
    reasons = Counter(result.skip_reason for result in audit.rule_results if result.skip_reason)
    if reasons:
        ((reason, count),) = reasons.most_common(1)
        subset = "" if len(reasons) == 1 else f"{count} of them "
        yield printable(f"NOT CHECKED: {reasons.total()} rules (--verbose lists them), {subset}because: {reason}")
    if audit.limitations:
        yield f"limitations of this audit: {len(audit.limitations)} (--verbose lists them)"


def render_text(audit: AuditResult) -> Iterator[str]:
    """Yield the lines of the terminal report, with control characters escaped. The caller masks secrets."""
    yield f"cluster {printable(audit.cluster)}, {audit.origin}, {audit.taken}"
    yield f"level {audit.level.number} of 4: {audit.level.title}; tolerates {audit.level.tolerates}"
    yield printable(f"  {audit.level.reason}")
    for step in audit.level.next:
        yield f"  to level {audit.level.number + 1}: {step}"
    yield ""
    yield from _text_findings(audit)
    yield from _text_outages(audit)
    unchecked = [result for result in audit.rule_results if result.skip_reason]
    if unchecked:
        yield ""
        yield f"NOT CHECKED: {len(unchecked)} rules"
        reasons: dict[str, list[str]] = {}
        for result in unchecked:
            reasons.setdefault(result.skip_reason, []).append(result.rule.id)
        for reason, ids in reasons.items():
            yield printable(f"  {', '.join(ids)}: {reason}")
    if audit.limitations:
        yield ""
        yield "LIMITATIONS"
        yield from (printable(f"  {note}") for note in audit.limitations)


def _text_findings(audit: AuditResult) -> Iterator[str]:
    findings = list(audit.findings())
    if not findings:
        yield "no findings"
        return
    for rule, finding in findings:
        yield f"{rule.severity.upper():9}{rule.id}: {printable(finding.subject)}"
        yield printable(f"         {finding.message}")
        if impact := format_impact(finding):
            yield printable(f"         impact: {impact}")
        yield printable(f"         fix: {finding.fix.advice} ({rule.runbook})")
        yield from (printable(f"           {line}") for line in format_fix(finding.fix))
    counts = [(sum(rule.severity == severity for rule, _ in findings), severity) for severity in SEVERITIES]
    yield ""
    yield f"{len(findings)} findings: " + ", ".join(f"{number} {name}" for number, name in counts if number)
    yield f"show the runbook for a finding: drkit runbook {findings[0][0].id}"


def _text_outages(audit: AuditResult) -> Iterator[str]:
    rows = pair_with_baseline(audit.outages, audit.baseline)
    if not rows:
        return
    yield ""
    yield f"PREDICTED OUTAGES with {audit.what_if}" if audit.what_if else "PREDICTED OUTAGES with current settings"
    headings = ["PROBE", "FAILURE", "OUTAGE", *(["BEFORE"] if audit.what_if else []), "BREAKDOWN"]
    cells = [
        [
            printable(row.probe),
            row.failure,
            format_outage(row.prediction),
            *([baseline] if audit.what_if else []),
            format_breakdown(row.prediction),
        ]
        for row, baseline in rows
    ]
    yield from format_table(headings, cells)


def format_outage(prediction: OutagePrediction) -> str:
    """Format a prediction as ``47.5 ± 7.5 s``, ``none`` or ``until repaired``."""
    share = f", {prediction.share:.0%} of requests" if prediction.share < _FULL_SHARE else ""
    if prediction.lasting:
        return f"until repaired{share}"
    if not prediction.seconds + prediction.error:
        return "none"
    return f"{prediction.seconds:.1f} ± {prediction.error:.1f} s{share}"


def format_breakdown(prediction: OutagePrediction) -> str:
    """Format the causes as ``detection 47.5, endpoint removal 1.0``; empty for an unbounded outage."""
    return "" if prediction.lasting else ", ".join(f"{name} {seconds:.1f}" for name, seconds in prediction.parts)


def format_impact(finding: Finding) -> str:
    """Describe the downtime and the data at risk; empty if a finding has neither."""
    downtime = "outage until fixed manually" if finding.lasting else ""
    if finding.seconds is not None:
        downtime = f"up to {finding.seconds:.0f} s"
    return "; ".join(filter(None, (downtime, f"data at risk: {finding.data}" if finding.data else "")))


def format_fix(fix: Fix) -> tuple[str, ...]:
    """Return a fix as lines to copy. Commands start with ``$``; configuration is JSON, which is valid YAML."""
    commands = tuple(f"$ {line}" for line in fix.commands)
    if not fix.patch:
        return commands
    patch = printable_json(dict(fix.patch), indent=None)
    if fix.patch_kind == "apply":
        return (f"$ {shell_command('printf', '%s', patch)} | {_APPLY_COMMAND}", *commands)
    return (f"{_CONFIG_FILES[fix.patch_kind]}: {patch}", *commands)


def pair_with_baseline(rows: tuple[OutageRow, ...], baseline: tuple[OutageRow, ...]) -> list[tuple[OutageRow, str]]:
    """Pair each row with its formatted baseline outage, which is empty if unchanged or absent."""
    predictions = {(row.probe, row.failure): row.prediction for row in baseline}
    pairs = []
    for row in rows:
        previous = predictions.get((row.probe, row.failure))
        pairs.append((row, "" if previous is None or previous == row.prediction else format_outage(previous)))
    return pairs
