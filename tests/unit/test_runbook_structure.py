"""Runbooks have the standard structure, are indexed, and use valid commands and settings."""

from __future__ import annotations

from typing import Any

import pytest
import typer.main
from ruamel.yaml import YAML

from drkit.cli.main import app
from drkit.config.sections import Target
from tests.support.runbooks import DIRECTORY, SECTIONS, Page, index, pages

PAGES = pages()


@pytest.fixture(params=PAGES)
def page(request: pytest.FixtureRequest) -> Page:
    return PAGES[request.param]


def test_page_has_the_standard_sections(page: Page) -> None:
    assert page.headings == SECTIONS
    assert page.text.startswith("# ")
    assert page.blocks


def test_page_is_indexed_and_has_no_broken_links(page: Page) -> None:
    assert f"{page.name}.md" in index().links
    for link in (*page.links, *index().links):
        assert (DIRECTORY / link).is_file(), link


def parse(command: Any, words: list[str]) -> None:
    """Parse a command line, descending into subcommands. Usage errors propagate."""
    subcommands = getattr(command, "commands", {})
    if len(words) > 1 and words[1] in subcommands:
        parse(subcommands[words[1]], words[1:])
    elif len(words) > 1 or not subcommands:  # a group may be mentioned without a subcommand
        command.make_context(words[0], words[1:])


def test_drkit_commands_are_valid(page: Page) -> None:
    for words in page.commands:
        parse(typer.main.get_command(app), words)


def test_configuration_examples_are_valid(page: Page) -> None:
    for text in page.settings:
        document = YAML(typ="safe").load(text)
        assert set(document) == {"targets"}
        for target in document["targets"].values():
            Target.model_validate(target)


def test_every_page_is_exercised_by_a_lab_or_security_test(page: Page) -> None:
    names = ("runbooks", "runbooks_audit", "runbooks_vault", "schedule", "append_only", "lab_shell", "whole_life")
    tests = [DIRECTORY.parent / f"tests/e2e/test_{name}.py" for name in names]
    tests += (DIRECTORY.parent / "tests/security").glob("test_*.py")
    sources = "".join(path.read_text(encoding="utf-8") for path in tests)

    assert any(f'"{reference}"' in sources for reference in (page.name, f"runbooks/{page.name}.md"))
