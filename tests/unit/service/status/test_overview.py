"""What each application would lose, and whether the cluster could be restored."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from drkit.common.errors import NoRepository
from drkit.common.findings import Finding
from drkit.interfaces.continuous_archive import ContinuousStatus
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import SchedulerFacts, VaultFacts
from drkit.service.status.model import ClusterStatus
from drkit.service.status.overview import describe_loss
from drkit.vault.points.applications import Application, DataItem, Protection
from tests.support.builders import NOON, point, source
from tests.support.monitor.facts import make_facts

PAGES = DataItem(type="claim", name="pages", protection=Protection.FILES, source="volumes/wiki/pages")
DATABASE = DataItem(type="PostgreSQL", name="db", protection=Protection.DUMP, source="database/wiki/db")
CACHE = DataItem(type="claim", name="cache", protection=Protection.SKIPPED)
SOURCES = ("volumes/wiki/pages", "database/wiki/db/app", "globals/wiki/db", "database/billing", "datastore", "topology")
GONE_REPOSITORY = {"volumes/wiki/pages": {"cluster": NoRepository("it is missing")}}


def status_with(*data: DataItem, **overrides: Any) -> ClusterStatus:
    facts = make_facts(point(NOON, [source(name) for name in SOURCES]), **overrides)
    applications = (Application(name="blog"), Application(name="wiki", data=(PAGES, DATABASE, *data)))
    return assess_status(replace(facts, status=facts.status.replace(applications=applications)))


def losses(status: ClusterStatus) -> dict[str, list[str]]:
    return {row.name: describe_loss(row) for row in status.overview}


def test_each_source_is_in_exactly_one_row() -> None:
    status = status_with(CACHE)

    assert sorted(name for row in status.overview for name in row.sources) == sorted(SOURCES)
    assert losses(status) == {
        "wiki": ["the last 1 h of rows", "the last 1 h of files", "not backed up: volume cache"],
        "database/billing": ["the last 1 h of rows"],
        "blog": ["no data of its own"],
        "the cluster itself": ["the last 1 h of changes"],
    }


@pytest.mark.parametrize(("problem", "period"), [("", "40 s"), ("a segment is missing", "1 h")])
def test_only_an_intact_wal_archive_shortens_the_loss(problem: str, period: str) -> None:
    stream = ContinuousStatus(source="database/wiki/db", lag_seconds=40, problem=problem)
    assert f"the last {period} of rows" in losses(status_with(continuous=(stream,)))["wiki"]


def test_data_that_cannot_be_restored_has_no_age() -> None:
    status = status_with(DATABASE.replace(source="database/wiki/new"), unreadable_volumes=GONE_REPOSITORY)

    assert losses(status)["wiki"][1:] == ["files: not known", "new data: a backup is MISSING"]
    assert (status.overview[0].name, status.overview[0].has_problem) == ("wiki", True)


@pytest.mark.parametrize(
    ("facts", "answer"),
    [
        ({"scheduler": SchedulerFacts(running=False, external=False)}, "yes"),
        ({"names": ("billing", "never-backed-up")}, "no"),
        ({"unreadable_volumes": GONE_REPOSITORY}, "no"),
        ({"targets": (Finding(subject="restore to new-cluster", message="it would be refused"),)}, "no"),
        ({"vaults": (VaultFacts("databases", reachable=True), VaultFacts("cluster", reachable=False))}, "not known"),
    ],
)
def test_only_what_stops_a_restore_today_changes_the_answer(facts: dict[str, Any], answer: str) -> None:
    status = status_with(**facts)
    assert (status.is_alarm, status.restorable.answer) == (True, answer)
