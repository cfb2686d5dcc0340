"""Where a cluster stands, as one HTML page that needs nothing else. Pure."""

from __future__ import annotations

from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.clock import to_text
from drkit.observe.page import document, facts, table
from drkit.observe.standing import rows
from drkit.observe.standing.judge import AT_RISK, NOTE, SAFE, WOULD_BE_LOST
from drkit.observe.text import age, markup

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.observe.standing.judge import Standing

_STYLE = Path(__file__).with_name("status_report.css")
_LOOKS = {SAFE: "good", AT_RISK: "warning", WOULD_BE_LOST: "bad"}
_SAID = {
    SAFE: "Safe: every source has a recent backup and has been verified by a restore.",
    AT_RISK: "At risk: this cluster is not fully protected.",
    WOULD_BE_LOST: "Would be lost: some or all of this cluster could not be restored.",
}
_HEADINGS = {WOULD_BE_LOST: "What would be lost", AT_RISK: "Risks", NOTE: "Notes"}


def html(standing: Standing) -> str:
    """Render the status as an HTML page."""
    cluster = standing.known.status.cluster
    footer = f"drkit status as of {to_text(standing.known.now)}"
    return document(f"Could {cluster} be restored right now?", _STYLE, _body(standing), footer)


def _body(standing: Standing) -> Iterator[str]:
    yield f'<p class="state verdict {_LOOKS[standing.verdict]}">{markup(_SAID[standing.verdict])}</p>'
    yield facts(_facts(standing))
    for weight, findings in groupby(standing.findings, key=lambda finding: finding.weight):
        yield f'<h2>{_HEADINGS[weight]}</h2>\n<ul class="findings {_LOOKS.get(weight, "note")}">'
        for finding in findings:
            yield f"<li>{markup(finding.text)}<span>{markup(finding.hint)}</span></li>"
        yield "</ul>"
    for section in rows.parts(standing):
        yield from table(section.heading, section.columns, section.rows)


def _facts(standing: Standing) -> Iterator[tuple[str, str, str]]:
    ages = [source.age for source in standing.known.status.sources if source.age is not None and not source.gone]
    yield "oldest source (current RPO)", age(max(ages)) if ages else rows.NEVER, ""
    yield "sources", str(sum(not source.gone for source in standing.known.status.sources)), ""
    yield "recovery points", str(standing.known.status.points), ""
    for label, value in rows.proofs(standing):
        yield label, value, "small"
