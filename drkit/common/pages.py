"""HTML pages, from the Jinja2 templates in ``drkit/templates/``.

A page with a ``PageFrame`` is part of the web console. Without one, the same template gives a self-contained file,
which has no scripts, links, fonts or other external resources.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from importlib.resources import files
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlencode

from markupsafe import Markup

from drkit.common import text_format
from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding

if TYPE_CHECKING:
    from jinja2 import Environment

STALE_AFTER = timedelta(minutes=10)

_DAY_NAMES = {-1: "yesterday", 0: "today", 1: "tomorrow"}


class Banner(NamedTuple):
    """What a user has to see before anything else: an outage with its command, or work with its progress."""

    text: str
    link_text: str
    address: str
    command: str = ""
    done_steps: int = 0
    steps: int = 0


class PageFrame(NamedTuple):
    """What the console adds to a page.

    Attributes:
        section: the entry of the menu that is marked as current, such as ``Overview``.
        zone: the viewer's time zone, from the ``zone_name`` that the browser has reported.
        read_at: when the oldest of the page's facts were read, or None if it has none. After STALE_AFTER, the page
            warns that it is stale.
        activity: what the page is waiting for, if anything.
        problems: errors to show above the content, such as a failure to read the facts.
        is_updating: whether the browser should request the page again.
        recorded_at: when the demo ran, if the console shows its recording.
    """

    cluster: str
    section: str
    zone: tzinfo
    zone_name: str
    now: datetime
    read_at: datetime | None
    activity: str
    problems: tuple[Finding, ...]
    is_updating: bool
    banners: tuple[Banner, ...] = ()
    recorded_at: datetime | None = None

    @property
    def fresh_seconds(self) -> int | None:
        """How long it will be until the page is stale; not positive if it is, and None if it has no facts."""
        if self.read_at is None:
            return None

        stale_at = self.read_at + STALE_AFTER
        return round((stale_at - self.now).total_seconds())


def render_page(template: str, frame: PageFrame | None = None, /, **values: object) -> str:
    """Return the HTML of a page. Every value is escaped, and its control characters are replaced.

    Args:
        template: a path within ``drkit/templates/``.
        frame: the template's variable ``console``. Without it, the page is a self-contained file.
    """
    return _environment().get_template(template).render(values, console=frame)


def compile_templates(*templates: str) -> None:
    """Do the slow part of ``render_page`` in advance, by default for all templates."""
    for template in templates or _environment().list_templates(["html", "svg"]):
        _environment().get_template(template)


def read_asset(name: str) -> bytes:
    """Return a file that the console serves as it is, such as the style sheet."""
    return (files("drkit") / "templates" / name).read_bytes()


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
        auto_reload=False,
    )

    environment.filters |= {
        "markdown": _markdown,
        "timestamp": format_timestamp,
        "in_zone": _in_zone,
        "day_and_time": _day_and_time,
        "age": text_format.format_age,
        "duration": text_format.format_duration,
        "size": text_format.format_size,
    }
    environment.globals["link"] = link
    return environment


def _printable(value: object) -> str:
    """Replace the control characters in a value that a template prints, unless it is finished HTML."""
    if isinstance(value, Markup):
        return value
    return text_format.printable_lines(str(value))


def link(path: str, /, **arguments: object) -> str:
    """Return an address of the console, without the arguments that are empty."""
    non_empty = {name: value for name, value in arguments.items() if value}
    query = urlencode(non_empty, safe="/:", errors="replace")
    return f"{path}?{query}" if query else path


def _in_zone(moment: datetime, frame: PageFrame | None) -> tuple[str, str]:
    """Return a time in the viewer's zone and in UTC, such as ``("2026-03-01 05:00 CET", "04:00 UTC")``.

    The second text is empty if both are the same time, and has a date only if the dates differ.
    """
    local = moment.astimezone(frame.zone if frame else UTC)
    utc = moment.astimezone(UTC)
    if not local.utcoffset():
        return f"{utc:%Y-%m-%d %H:%M} UTC", ""

    local_text = f"{local:%Y-%m-%d %H:%M %Z}"
    if utc.date() == local.date():
        return local_text, f"{utc:%H:%M} UTC"
    return local_text, f"{utc:%m-%d %H:%M} UTC"


def _day_and_time(moment: datetime, frame: PageFrame | None) -> str:
    """Return a time such as ``yesterday 14:29`` in the viewer's zone. A file is read later, so it gets the date."""
    if frame is None:
        return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M} UTC"

    local = moment.astimezone(frame.zone)
    days_ahead = (local.date() - frame.now.astimezone(frame.zone).date()).days
    return f"{_DAY_NAMES.get(days_ahead, local.date())} {local:%H:%M}"


def _markdown(text: str) -> Markup:
    from markdown_it import MarkdownIt  # noqa: PLC0415 - slow to import

    parser = MarkdownIt("commonmark", {"html": False}).enable("table")
    return Markup(parser.render(text_format.printable_lines(text)))  # noqa: S704 - the parser escapes raw HTML
