"""A page with the user's own names in the place of its examples. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.runbook.names import EXAMPLES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.runbook.pages import Page

_PATTERN: Final = re.compile("|".join(f"({placeholder.pattern})" for placeholder in EXAMPLES), re.MULTILINE)
_SAFE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]*\Z")
"""Names end up in commands that users paste into a shell."""
_DATABASE: Final = re.compile(r"[a-z_][a-z0-9_]*\Z")
"""Database names also appear unquoted in SQL statements."""


@dataclass(frozen=True)
class Filled:
    """A runbook page with the user's names filled in.

    Attributes:
        text: Markdown.
        names: the substituted names, by placeholder key.
        examples: the example names that remain, by placeholder key.
        notes: warnings to read before using the page.
    """

    situation: str
    title: str
    text: str
    names: Mapping[str, str]
    examples: Mapping[str, str]
    notes: Sequence[str] = ()

    def as_json(self) -> dict[str, Any]:
        return {
            "situation": self.situation,
            "title": self.title,
            "names": dict(self.names),
            "examples": dict(self.examples),
            "notes": list(self.notes),
            "text": self.text,
        }

    @property
    def head(self) -> tuple[str, ...]:
        """The notes, followed by the example names that the user must replace."""
        listed = ", ".join(f"{name} ({key})" for key, name in self.examples.items())
        return (*self.notes, *([f"Replace these example names with your own: {listed}."] if listed else []))


def fill(page: Page, own: Mapping[str, str], notes: Sequence[str] = ()) -> Filled:
    """Replace the example names on a page.

    Args:
        user_names: names by placeholder key. Names that would need quoting are not substituted.
    """
    names: dict[str, str] = {}
    examples: dict[str, str] = {}

    def substitute(match: re.Match[str]) -> str:
        example = EXAMPLES[(match.lastindex or 1) - 1]
        name = own.get(example.key, "")
        if (_DATABASE if example.key == "database" else _SAFE).match(name):
            names[example.key] = name
            return name
        examples[example.key] = match[0].strip('"')
        return match[0]

    return Filled(page.situation, page.title, _PATTERN.sub(substitute, page.text), names, examples, notes)
