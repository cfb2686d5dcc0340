"""Building blocks of HTML reports: page, lists, tables and the time axis of charts.

Reports are self-contained, without scripts, fonts or other external resources.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Protocol

from drkit.common.text_format import escape_html, printable

_STYLE = Path(__file__).parents[1] / "templates/page.css"
_POLICY = "default-src 'none'; style-src 'unsafe-inline'"

GAP_WIDTH = 64.0
_TICK_STEPS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 28800, 86400)
_TICK_WIDTH = 72.0
"""The minimum distance between ticks in pixels, so that their labels do not overlap."""


def html_document(title: str, style: Path, body: Iterable[str], footer: str) -> str:
    """Return a complete HTML page.

    Args:
        title: plain text, also used as the first heading.
        style: a stylesheet to embed after the common one.
        body: lines of HTML.
        footer: plain text.
    """
    end = f"</main>\n<footer>{escape_html(footer)}</footer>\n</body>\n</html>\n"
    return "\n".join((*html_start(title, _STYLE, style), *body, end))


def html_start(title: str, *stylesheets: Path) -> Iterator[str]:
    """Yield a page up to its first heading, inside ``<main>``. ``title`` is plain text."""
    styles = "".join(path.read_text(encoding="utf-8") for path in stylesheets)
    yield f'<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>{escape_html(title)}</title>'
    yield '<meta name="viewport" content="width=device-width, initial-scale=1">'
    yield f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">'
    yield f"<style>\n{styles}</style>\n</head>\n<body>\n<main>\n<h1>{escape_html(title)}</h1>"


def html_figures(figures: Iterable[tuple[str, str, str]]) -> str:
    """Return key figures as HTML. Each is a label, a value and a CSS class (``small`` for long values)."""
    cells = (
        f'<div class="{css_class}"><dt>{label}</dt><dd>{escape_html(value)}</dd></div>'
        for label, value, css_class in figures
    )
    return f'<dl class="facts">{"".join(cells)}</dl>'


def html_list(heading: str, items: Sequence[str], css_class: str = "") -> Iterator[str]:
    """Yield a heading and a list as HTML, or nothing if there are no items."""
    if items:
        yield f'<h2>{heading}</h2>\n<ul class="remarks {css_class}">'
        yield from (f"<li>{escape_html(item)}</li>" for item in items)
        yield "</ul>"


def html_table(heading: str, columns: Sequence[tuple[str, int]], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield a heading and a table as HTML. Each column is a name and a flag that marks it as numeric."""
    attributes = [' class="number"' if numeric else "" for _, numeric in columns]
    yield f'<h2>{heading}</h2>\n<div class="wide">\n<table>\n<thead><tr>'
    yield "".join(
        f'<th scope="col"{attribute}>{name}</th>' for (name, _), attribute in zip(columns, attributes, strict=True)
    )
    yield "</tr></thead>\n<tbody>"
    for row in rows:
        cells = (f"<td{attribute}>{escape_html(cell)}</td>" for cell, attribute in zip(row, attributes, strict=True))
        yield f"<tr>{''.join(cells)}</tr>"
    yield "</tbody>\n</table>\n</div>"


class AxisSegment(Protocol):
    """A period that is drawn to scale, in seconds on the chart's own clock."""

    @property
    def start(self) -> float:
        """The start of the period."""
        ...

    @property
    def seconds(self) -> float:
        """The length of the period."""
        ...


@dataclass(frozen=True)
class AxisGap:
    """The time between two segments: its edges in pixels and its real length in seconds."""

    left: float
    right: float
    seconds: float


class TimeAxis:
    """Maps seconds to pixels between ``left`` and ``right``.

    The segments, given in order, are drawn to scale. The gaps between them have a fixed width.
    """

    def __init__(self, segments: Sequence[AxisSegment], left: float, right: float) -> None:
        self._segments: list[tuple[float, float, float]] = []
        gaps = max(len(segments) - 1, 0)
        total = sum(segment.seconds for segment in segments) or 1.0
        self._scale = (right - left - gaps * GAP_WIDTH) / total
        self._right = right
        offset = left
        for segment in segments:
            self._segments.append((segment.start, segment.seconds, offset))
            offset += segment.seconds * self._scale + GAP_WIDTH

    def x(self, seconds: float) -> float:
        """Return the position of a time. A time within a gap maps to the start of the gap."""
        start, length, offset = next(
            (part for part in reversed(self._segments) if part[0] <= seconds), self._segments[0]
        )
        return min(offset + min(max(seconds - start, 0.0), length) * self._scale, self._right)

    @property
    def gaps(self) -> list[AxisGap]:
        result = []
        for (start, length, offset), (next_start, _, next_offset) in pairwise(self._segments):
            result.append(AxisGap(offset + length * self._scale, next_offset, max(next_start - start - length, 0.0)))
        return result

    def ticks(self) -> list[tuple[float, float]]:
        """Return the position and time of each tick."""
        step = next((size for size in _TICK_STEPS if size * self._scale >= _TICK_WIDTH), _TICK_STEPS[-1])
        result: list[tuple[float, float]] = []
        for start, length, offset in self._segments:
            first, last = math.ceil(start / step), math.floor((start + length) / step)
            for moment in (number * step for number in range(first, last + 1)):
                position = offset + (moment - start) * self._scale
                if not result or position - result[-1][0] >= _TICK_WIDTH:
                    result.append((position, moment))
        return result


def render_markdown(text: str) -> str:
    """Convert Markdown to HTML. Raw HTML in the input is escaped."""
    from markdown_it import MarkdownIt  # noqa: PLC0415 - slow import

    parser = MarkdownIt("commonmark", {"html": False}).enable("table")
    markup_text: str = parser.render("\n".join(printable(line) for line in text.splitlines()))
    return markup_text
