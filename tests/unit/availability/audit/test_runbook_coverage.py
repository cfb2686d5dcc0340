"""Audit runbooks have the standard structure, are indexed, and cover every rule."""

from __future__ import annotations

import pytest
import typer.main

from drkit.availability.audit.rules import RULES
from drkit.cli.main import app
from tests.support.command_lines import parse
from tests.support.runbooks import AUDIT, SECTIONS, Page, index, pages

PAGES = pages(AUDIT)


@pytest.fixture(params=PAGES)
def page(request: pytest.FixtureRequest) -> Page:
    return PAGES[request.param]


def test_page_has_the_standard_sections(page: Page) -> None:
    assert page.headings == SECTIONS
    assert page.text.startswith("# ")
    assert page.blocks


def test_page_is_indexed_and_has_no_broken_links(page: Page) -> None:
    assert f"{page.name}.md" in index(AUDIT).links
    for link in (*page.links, *index(AUDIT).links):
        assert (AUDIT / link).is_file(), link


def test_drkit_commands_are_valid(page: Page) -> None:
    for words in page.commands:
        parse(typer.main.get_command(app), words)


def test_page_mentions_every_rule_that_links_to_it(page: Page) -> None:
    symptoms = page.text.partition("## How to decide")[0]
    rule_ids = {rule.id for rule in RULES if rule.runbook == f"runbooks/audit/{page.name}.md"}
    assert rule_ids
    assert {rule_id for rule_id in rule_ids if f"`{rule_id}`" not in symptoms} == set()


def test_main_index_links_to_the_audit_runbooks() -> None:
    assert "audit/README.md" in index().links


def test_full_etcd_is_compacted_before_its_alarm_is_disarmed() -> None:
    """The API server cannot compact a full etcd: it first records each compaction with a write."""
    text = PAGES["etcd"].text
    assert -1 < text.find("compact REVISION") < text.find("alarm disarm")
