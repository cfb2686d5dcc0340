"""Building blocks of HTML reports: page, lists, tables and the time axis of charts.

Reports are self-contained, without scripts, fonts or other external resources.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from drkit.observe.text import markup

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_STYLE = Path(__file__).with_name("page.css")
_POLICY = "default-src 'none'; style-src 'unsafe-inline'"


def document(title: str, style: Path, body: Iterable[str], foot: str) -> str:
    """Return a complete HTML page.

    Args:
        title: plain text, also used as the first heading.
        style: a stylesheet to embed after the common one.
        body: lines of HTML.
        footer: plain text.
    """
    styles = "".join(path.read_text(encoding="utf-8") for path in (_STYLE, style))
    return "\n".join(
        (
            f'<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>{markup(title)}</title>',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">',
            f"<style>\n{styles}</style>\n</head>\n<body>\n<main>\n<h1>{markup(title)}</h1>",
            *body,
            f"</main>\n<footer>{markup(foot)}</footer>\n</body>\n</html>\n",
        )
    )


def facts(shown: Iterable[tuple[str, str, str]]) -> str:
    """Return key figures as HTML. Each is a label, a value and a CSS class (``small`` for long values)."""
    cells = (f'<div class="{css_class}"><dt>{label}</dt><dd>{markup(value)}</dd></div>' for label, value, css_class in shown)
    return f'<dl class="facts">{"".join(cells)}</dl>'


def remarks(heading: str, said: Sequence[str], look: str = "") -> Iterator[str]:
    """Yield a heading and a list as HTML, or nothing if there are no items."""
    if said:
        yield f'<h2>{heading}</h2>\n<ul class="remarks {look}">'
        yield from (f"<li>{markup(item)}</li>" for item in said)
        yield "</ul>"


def table(heading: str, columns: Sequence[tuple[str, int]], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield a heading and a table as HTML. Each column is a name and a flag that marks it as numeric."""
    attributes = [' class="number"' if numeric else "" for _, numeric in columns]
    yield f'<h2>{heading}</h2>\n<div class="wide">\n<table>\n<thead><tr>'
    yield "".join(f'<th scope="col"{attribute}>{name}</th>' for (name, _), attribute in zip(columns, attributes, strict=True))
    yield "</tr></thead>\n<tbody>"
    for row in rows:
        cells = (f"<td{attribute}>{markup(cell)}</td>" for cell, attribute in zip(row, attributes, strict=True))
        yield f"<tr>{''.join(cells)}</tr>"
    yield "</tbody>\n</table>\n</div>"
