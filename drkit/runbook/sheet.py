"""A runbook's page as one HTML page for printing: no script, no font, nothing from elsewhere. Pure."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from drkit.observe import page as pages
from drkit.observe.text import printable

if TYPE_CHECKING:
    from drkit.runbook.fill import Filled

_STYLE: Final = Path(__file__).with_name("runbook_page.css")


def html(filled: Filled, foot: str) -> str:
    """Render a runbook as a self-contained HTML page."""
    body = (*pages.remarks("Before you begin", filled.head), rendered(filled.text))
    return pages.document(filled.title, _STYLE, body, foot)


def rendered(text: str) -> str:
    """Convert Markdown to HTML. Raw HTML in the input is escaped."""
    from markdown_it import MarkdownIt  # noqa: PLC0415 - slow import

    parser = MarkdownIt("commonmark", {"html": False}).enable("table")
    markup_text: str = parser.render("\n".join(printable(line) for line in text.splitlines()))
    return markup_text
