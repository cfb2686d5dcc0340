"""Audit runbooks have the standard structure, are indexed, and cover every rule."""

from __future__ import annotations

import pytest
import typer.main

from drkit.cli.main import app
from drkit.posture.rules import RULES
from tests.runbooks import AUDIT, SECTIONS, Page, index, pages
from tests.unit.test_runbooks import parse

PAGES = pages(AUDIT)


@pytest.fixture(params=PAGES)
def page(request: pytest.FixtureRequest) -> Page:
    return PAGES[request.param]


def test_a_page_says_how_to_recognise_decide_do_check_and_go_back(page: Page) -> None:
    assert page.headings == SECTIONS
    assert page.text.startswith("# ")
    assert page.blocks


def test_every_page_is_in_the_index_and_links_lead_somewhere(page: Page) -> None:
    assert f"{page.name}.md" in index(AUDIT).links
    for link in (*page.links, *index(AUDIT).links):
        assert (AUDIT / link).is_file(), link


def test_every_command_of_drkit_is_one(page: Page) -> None:
    for words in page.commands:
        parse(typer.main.get_command(app), words)


def test_a_page_tells_of_every_rule_that_leads_to_it(page: Page) -> None:
    symptoms = page.text.partition("## How to decide")[0]
    rule_ids = {rule.id for rule in RULES if rule.runbook == f"runbooks/audit/{page.name}.md"}
    assert rule_ids
    assert {rule_id for rule_id in rule_ids if f"`{rule_id}`" not in symptoms} == set()


def test_the_index_of_all_runbooks_leads_to_them() -> None:
    assert "audit/README.md" in index().links


def test_a_full_etcd_is_compacted_before_its_alarm_is_ended() -> None:
    """The API server cannot compact a full etcd: it first records each compaction with a write."""
    text = PAGES["etcd"].text
    assert -1 < text.find("compact REVISION") < text.find("alarm disarm")
