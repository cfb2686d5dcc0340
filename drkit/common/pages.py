"""HTML pages, from the Jinja2 templates in ``drkit/templates/``.

Pages are self-contained: they have no scripts, fonts or other external resources.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from markupsafe import Markup

from drkit.common import text_format
from drkit.common.clock import format_timestamp

if TYPE_CHECKING:
    from jinja2 import Environment


def render_page(template: str, /, **values: object) -> str:
    """Return a page. Every value is escaped, and its control characters are replaced."""
    return _environment().get_template(template).render(values)


def compile_templates(*templates: str) -> None:
    """Do the slow part of ``render_page`` in advance."""
    for template in templates:
        _environment().get_template(template)


@cache
def _environment() -> Environment:
    import jinja2  # noqa: PLC0415 - slow to import

    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("drkit"),
        autoescape=True,
        finalize=_printable,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["markdown"] = _markdown
    environment.filters["timestamp"] = format_timestamp
    return environment


def _printable(value: object) -> str:
    return value if isinstance(value, Markup) else text_format.printable_lines(str(value))


def _markdown(text: str) -> Markup:
    from markdown_it import MarkdownIt  # noqa: PLC0415 - slow to import

    parser = MarkdownIt("commonmark", {"html": False}).enable("table")
    return Markup(parser.render(text_format.printable_lines(text)))  # noqa: S704 - the parser escapes raw HTML
