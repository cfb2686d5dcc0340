"""Format tables, lists, sizes and durations, and make untrusted text safe to display."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence

from drkit.common.redaction import mask

_MIN_WRAPPED_COLUMN = 24
_COMMAND_START = r"""
    (?: drkit[ ](?:audit|backup|check|drill|harden|init|keys|metrics|notify|points|prune|restore|runbook
                  |schedule|status|support-bundle|vault|verify|accept|extract|rehearse|teardown|web)\b
      | (?:kubectl|hcloud|etcdctl|etcdutl|ssh-keygen|ssh-add|systemctl|journalctl|sudo|chmod|usermod|rm|mv|pipx)[ ]
      | (?:age|df|docker|ssh)[ ]- | export[ ]\w+=
      | drkit[ ](?:\w+[ ]){1,2}-- | (?<=run:[ ])\S | (?<=or:[ ])alter[ ] )
"""
_UNBREAKABLE = re.compile(
    rf"""
      [(]?{_COMMAND_START} (?: '[^']*' | "[^"]*" | (?![;,][ ]). )* [;,]?   # a command, up to the end of its clause
    | \S+:[ ][\[{{].*[\]}}]\S*                                             # a setting in YAML's flow style
    | [(]?`[^`]+`\S*
    | --[\w-]+[ ][^\s-]\S*                                               # an option with its value
    | \S+
    """,
    re.VERBOSE,
)


def format_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a plain table. Columns are never truncated, so piped output is complete."""
    widths = [max(len(row[column]) for row in [headings, *rows]) for column in range(len(headings))]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in [headings, *rows]
    ]


def fit_table(headings: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> list[str]:
    """Return a table that fits ``width``: wrap its last column, or else give each cell its own line."""
    lines = format_table(headings, rows)
    if not rows or max(map(len, lines)) <= width:
        return lines
    indent = sum(max(len(row[column]) for row in [headings, *rows]) + 2 for column in range(len(headings) - 1))
    if width - indent >= _MIN_WRAPPED_COLUMN:
        return [part for line in lines for part in wrap_line(line, width, indent)]
    lines = []
    for first, *cells in rows:
        labeled = zip(headings[1:], cells, strict=True)
        lines += [first, *(f"  {label.lower()}: {cell}" if label else f"  {cell}" for label, cell in labeled if cell)]
    return [part for line in lines for part in wrap_line(line, width, 4)]


def wrap_line(line: str, width: int, indent: int) -> list[str]:
    """Wrap a line at spaces, and indent the continuation lines.

    Names, paths, settings and commands stay on one line so that they can be copied, even if that line is too long.
    In a line that does not fit, paths in the home directory start with ``~``.
    """
    home = os.environ.get("HOME", "").rstrip("/")
    if len(line) > width and home not in {"", "/root"}:  # a path in /root may be on a node
        line = re.sub(rf"(?<![^\s(]){re.escape(home)}/", "~/", line)
    if len(line) <= width:
        return [line.rstrip()]
    lines = [""]
    end = 0
    for match in _UNBREAKABLE.finditer(line):
        gap = line[end : match.start()]
        piece = match[0].rstrip()
        end = match.end()
        if not lines[-1] or len(lines[-1] + gap + piece) <= width:
            lines[-1] += gap + piece
        else:
            lines.append(" " * min(indent, max(width - len(piece), 2)) + piece)
    return lines


def wrap_text(text: str, width: int) -> str:
    """Wrap each line of ``text``, and indent its continuation by two more spaces than the line itself."""
    wrapped = (wrap_line(line, width, len(line) - len(line.lstrip()) + 2) for line in text.split("\n"))
    return "\n".join(part for parts in wrapped for part in parts)


def printable_lines(text: str) -> str:
    """Apply ``printable`` to each line of ``text``."""
    return "\n".join(printable(line) for line in text.expandtabs(4).split("\n"))


def printable_message(text: str) -> str:
    """Return a message with its further lines indented, so that none can pass for a line of drkit's own."""
    return printable_lines(text.rstrip().replace("\r\n", "\n")).replace("\n", "\n    ")


def printable(text: str) -> str:
    """Replace control characters, so that names from a cluster or vault cannot manipulate the terminal."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text)


def shorten(text: str, limit: int = 2000) -> str:
    """Return untrusted text as valid Unicode of limited length. Both ends stay, because errors often come last."""
    text = mask(text).encode(errors="backslashreplace").decode()  # a truncated secret would no longer match
    return text if len(text) <= limit else f"{text[: limit // 2]}…{text[1 - limit // 2 :]}"


def printable_json(document: object, *, indent: int | None = 2) -> str:
    """Serialize a document with escapes for all characters that could manipulate a terminal."""
    text = json.dumps(document, indent=indent, ensure_ascii=False)
    return re.sub(r"[^\n -~]", lambda match: match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1], text)


def join_truncated(names: Sequence[str], limit: int) -> str:
    """Join up to ``limit`` names and count the rest: ``a, b and 3 more``."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return f"{', '.join(names[:limit])}{more}"


def first_lines(lines: Sequence[str], limit: int) -> list[str]:
    """Return the first ``limit`` lines, followed by a line that counts the rest if that is shorter."""
    shown = count_shown(len(lines), limit)
    return [*lines[:shown], *([f"and {len(lines) - shown} more"] if len(lines) > shown else [])]


def count_shown(total: int, limit: int) -> int:
    """Return how many of ``total`` rows to show. A single extra row takes no more room than "and 1 more"."""
    return total if total <= limit + 1 else limit


def format_duration(seconds: float) -> str:
    """Format seconds as ``4.2 s``, ``3 min 20 s`` or ``2 h 5 min``."""
    if seconds < 60:  # noqa: PLR2004 - a minute
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:  # noqa: PLR2004 - an hour
        return f"{minutes} min {rest} s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min"


def format_age(seconds: float) -> str:
    """Format seconds coarsely, as ``3 d 4 h``, ``2 h 5 min``, ``7 h`` or ``5 min``."""
    days, rest = divmod(max(round(seconds), 0), 86400)
    hours, rest = divmod(rest, 3600)
    if days:
        return f"{days} d {hours} h" if hours else f"{days} d"
    minutes = rest // 60
    if hours:
        return f"{hours} h {minutes} min" if minutes else f"{hours} h"
    return f"{minutes} min"


def format_size(count: float) -> str:
    """Format a byte count with decimal units, such as ``1.2 GB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:  # noqa: PLR2004 - decimal units
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def join_host_port(address: str, port: int) -> str:
    """Return ``address:port``, with brackets around an IPv6 address."""
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def printable_name(name: str) -> str:
    """Escape a file name for JSON and terminals."""
    text = name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
