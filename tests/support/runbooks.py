"""A parser for the sections, commands and links of runbooks."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from tests.support import ROOT

DIRECTORY = ROOT / "runbooks"
AUDIT = DIRECTORY / "audit"
"""Runbooks for audit findings, one per rule family."""
ALERTS = DIRECTORY / "alerts"
"""Runbooks for the alerts in ``monitoring/rules.yml``, one per alert family."""
INDEX = "README.md"
SECTIONS = ["Symptoms", "How to decide", "What to do", "How to check", "How to roll back"]
"""Every runbook has these sections in this order, so that an operator finds them quickly."""
_FENCE = re.compile(r"^```(\w+)(?: exit=(\d+))?\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_INLINE = re.compile(r"`(drkit [^`]+)`")


@dataclass(frozen=True)
class Block:
    """A fenced block of shell commands, with the expected exit status of the last command."""

    text: str
    status: int


@dataclass(frozen=True)
class Page:
    """The Markdown source of one runbook."""

    name: str
    text: str

    @property
    def headings(self) -> list[str]:
        """The section headings, in order."""
        return re.findall(r"^## (.*)$", self.text, re.MULTILINE)

    @property
    def blocks(self) -> list[Block]:
        """The shell blocks, in order."""
        return [
            Block(text, int(status or 0)) for language, status, text in _FENCE.findall(self.text) if language == "sh"
        ]

    @property
    def commands(self) -> list[list[str]]:
        """The arguments of each drkit command in shell blocks and inline code."""
        lines = [line for block in self.blocks for line in block.text.splitlines() if line.startswith("drkit ")]
        commands = [shlex.split(line, comments=True) for line in lines + _INLINE.findall(_FENCE.sub("", self.text))]
        return [words[: words.index(">")] if ">" in words else words for words in commands]

    @property
    def settings(self) -> list[str]:
        """The YAML blocks, which are snippets for ``drkit.yaml``."""
        return [text for language, _, text in _FENCE.findall(self.text) if language == "yaml"]

    @property
    def links(self) -> list[str]:
        """The link targets, without fragments."""
        return [link.partition("#")[0] for link in re.findall(r"\]\(([^)]+)\)", self.text)]


def pages(directory: Path = DIRECTORY) -> dict[str, Page]:
    """Return all runbooks except the index, by file name without ``.md``."""
    return {
        file.stem: Page(file.stem, file.read_text(encoding="utf-8"))
        for file in sorted(directory.glob("*.md"))
        if file.name != INDEX
    }


def index(directory: Path = DIRECTORY) -> Page:
    """Return the index page of a runbook directory."""
    return Page("README", (directory / INDEX).read_text(encoding="utf-8"))


def document(path: str) -> Page:
    """Return any Markdown file, by its path in the repository."""
    return Page(path, (DIRECTORY.parent / path).read_text(encoding="utf-8"))


def guide(name: str) -> Page:
    """Return a page of ``docs/guides`` for a test that executes its first example. Every page needs such a test."""
    return document(f"docs/guides/{name}.md")
