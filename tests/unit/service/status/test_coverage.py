"""Each item on the list of data is backed up, left out by the user, or a risk."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from drkit.service.status.assess import assess_status
from drkit.service.status.facts import RehearsalFacts
from drkit.service.status.model import AT_RISK, NOT_REHEARSED, SAFE, ClusterStatus
from drkit.vault.points.applications import Application, DataItem, Protection, UsedDatabase
from tests.support.builders import NOON
from tests.support.monitor.facts import GOOD_POINT, finding_keys, make_facts
from tests.support.rehearsal_records import rehearsed

BUCKET = DataItem(type="bucket", name="photos", protection=Protection.NOT_COVERED)
NEXT_DOOR = UsedDatabase(type="MongoDB", name="data/mongo", protection=Protection.NOT_COVERED)


def status_with(*applications: Application, inventory_error: str = "", **overrides: Any) -> ClusterStatus:
    facts = make_facts(GOOD_POINT, **overrides)
    backups = facts.status.replace(applications=applications, inventory_error=inventory_error)
    return assess_status(replace(facts, status=backups))


def test_each_item_without_a_backup_is_a_risk_until_it_is_accepted() -> None:
    shop = Application(name="shop", data=(BUCKET,), uses=(NEXT_DOOR,))
    gaps = {"volumes/shop/data": {"disk": "disk is on another file system"}}
    names = ["outside/shop/photos", "outside/shop/data/mongo", "source/volumes/shop/data/disk"]

    undecided = status_with(shop, gaps=gaps)
    assert finding_keys(undecided, AT_RISK) == names
    assert (undecided.overview[0].name, undecided.overview[0].has_problem) == ("shop", True)

    decided = status_with(shop, gaps=gaps, accepted_risks=dict.fromkeys(names, NOON))
    assert decided.verdict == SAFE
    assert [item.protection for item in decided.applications[0].all_data] == [Protection.SKIPPED] * 3


def test_incomplete_list_cannot_be_accepted() -> None:
    status = status_with(inventory_error="cannot list the pods")

    (finding,) = status.findings
    assert (status.verdict, finding.code) == (AT_RISK, "")


def test_application_that_is_younger_than_the_rehearsal_rules_out_safe() -> None:
    rehearsals = RehearsalFacts(required=True, possible=True, results=(rehearsed(NOON),))

    assert status_with(Application(name="new"), rehearsals=rehearsals).verdict == NOT_REHEARSED
