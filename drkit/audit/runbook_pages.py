"""Load the runbooks that ship with drkit, and replace their example names with the user's own."""

from __future__ import annotations

import posixpath
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import drkit
from drkit.audit.rules import RULES
from drkit.common.errors import UsageError

DIRECTORY: Final = "runbooks"
_INDEX: Final = "README.md"
_LINK: Final = re.compile(r"\[([^\]]+)\]\(([^)#\s]*)(?:#[^)]*)?\)")
_EXIT_ANNOTATION: Final = re.compile(r"^(```\w+) exit=\d+$", re.MULTILINE)


@dataclass(frozen=True)
class RunbookPage:
    """A runbook page.

    Attributes:
        situation: the page's name, such as ``every-server-lost`` or ``audit/timing``.
        text: the Markdown below the title. Links to other pages are replaced by the command that prints them.
    """

    situation: str
    title: str
    text: str


def runbook_directory() -> Path:
    """Return the runbook directory: inside the installed package, or next to it in a checkout."""
    package = Path(drkit.__file__).parent
    installed = package / DIRECTORY
    return installed if installed.is_dir() else package.parent / DIRECTORY


def load_pages(directory: Path) -> tuple[RunbookPage, ...]:
    """Load all pages, sorted by directory and name, top-level pages first."""
    files = (path for path in directory.rglob("*.md") if path.name != _INDEX)
    return tuple(_load_page(directory, file) for file in sorted(files, key=lambda file: (file.parent, file.name)))


def load_pages_by_path(directory: Path) -> dict[str, RunbookPage]:
    """Load all pages, keyed by the repository path that audit rules refer to."""
    return {f"{DIRECTORY}/{page.situation}.md": page for page in load_pages(directory)}


def find_page(available: tuple[RunbookPage, ...], situation: str) -> RunbookPage:
    """Return the page for a situation name or an audit rule id.

    Raises:
        UsageError: no page matches.
    """
    rule_path = next((rule.runbook for rule in RULES if rule.id == situation), "")
    names = {situation, f"audit/{situation}", rule_path.removeprefix(f"{DIRECTORY}/").removesuffix(".md")}
    for page in available:
        if page.situation in names:
            return page
    raise UsageError(
        f"no runbook found for {situation!r}", "list the runbooks with drkit runbook, or pass the id of an audit rule"
    )


def _load_page(directory: Path, file: Path) -> RunbookPage:
    heading, _, rest = file.read_text(encoding="utf-8").partition("\n")
    parent = file.parent.relative_to(directory)

    def rewrite_link(link: re.Match[str]) -> str:
        label, target = link.groups()
        if not target.endswith(".md"):
            return label
        if target.endswith(_INDEX):
            return f"{label} (drkit runbook)"
        return f"{label} (`drkit runbook {_situation_name(parent / target)}`)"

    situation = _situation_name(parent / file.name)
    # Exit code annotations on code blocks are only for the tests that run them.
    return RunbookPage(
        situation,
        heading.removeprefix("# ").strip(),
        _LINK.sub(rewrite_link, _EXIT_ANNOTATION.sub(r"\1", rest.strip("\n"))),
    )


def _situation_name(path: Path) -> str:
    return posixpath.normpath(f"/{path}").removeprefix("/").removesuffix(".md")
