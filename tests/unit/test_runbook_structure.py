"""Runbooks have the standard structure, are indexed, and use valid commands and settings."""

from __future__ import annotations

import pytest
import typer.main
from ruamel.yaml import YAML

from drkit.cli.main import app
from drkit.config.sections import Target
from tests.support.command_lines import parse
from tests.support.runbooks import DIRECTORY, SECTIONS, Page, index, pages

pytestmark = pytest.mark.slow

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


def test_drkit_commands_are_valid(page: Page) -> None:
    for words in page.commands:
        parse(typer.main.get_command(app), words)


def test_configuration_examples_are_valid(page: Page) -> None:
    for text in page.settings:
        document = YAML(typ="safe").load(text)
        assert set(document) == {"targets"}
        for target in document["targets"].values():
            Target.model_validate(target)
