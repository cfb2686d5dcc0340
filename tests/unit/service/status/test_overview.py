"""What each application would lose, and whether the cluster could be restored."""

from __future__ import annotations

import html
import re
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest

from drkit.common.errors import NoRepository
from drkit.common.findings import Finding
from drkit.restore.engine.rehearsal_record import Aspect, Check, group_checks
from drkit.service.console.mailbox import Mailbox
from drkit.service.console.pages.application import ApplicationHistory, list_points
from drkit.service.console.pages.banners import ListRunningRestores, ProbeCluster, ProbedCluster, RunningRestores
from drkit.service.console.server.page_view import PageView
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import Answer, ClusterHealth, SchedulerFacts, VaultFacts
from drkit.service.status.leftovers import check_leftover_databases
from drkit.service.status.model import ClusterStatus
from drkit.service.status.overview import describe_last_test, describe_loss, summarize_applications
from drkit.service.status.report import render_status_text
from drkit.sources.interfaces.continuous_archive import ContinuousStatus
from drkit.sources.kinds import find_kind
from drkit.sources.postgres.leftover_record import LeftoverDatabase, leftover_record
from drkit.vault.points.applications import Application, DataItem, Protection, UsedDatabase
from tests.support.builders import NOON, point, source
from tests.support.monitor.facts import make_facts
from tests.support.rehearsal_records import rehearsed

PAGES = DataItem(type="claim", name="pages", protection=Protection.FILES, source="volumes/wiki/pages")
DATABASE = DataItem(type="PostgreSQL", name="db", protection=Protection.DUMP, source="database/wiki/db")
CACHE = DataItem(type="claim", name="cache", protection=Protection.SKIPPED)
SHARED = UsedDatabase(type="PostgreSQL", name="wiki/db/app", protection=Protection.DUMP, source="database/wiki/db/app")
SOURCES = ("volumes/wiki/pages", "database/wiki/db/app", "globals/wiki/db", "database/billing", "datastore", "topology")
GONE_REPOSITORY = {"volumes/wiki/pages": {"cluster": NoRepository("it is missing")}}


def status_with(*data: DataItem, blog_uses: tuple[UsedDatabase, ...] = (), **overrides: Any) -> ClusterStatus:
    facts = make_facts(point(NOON, [source(name) for name in SOURCES]), **overrides)
    applications = (Application(name="blog", uses=blog_uses), Application(name="wiki", data=(PAGES, DATABASE, *data)))
    return assess_status(replace(facts, status=facts.status.replace(applications=applications)))


def losses(status: ClusterStatus) -> dict[str, list[str]]:
    return {row.name: describe_loss(row) for row in status.overview}


def test_each_source_is_in_exactly_one_row() -> None:
    status = status_with(CACHE)

    assert sorted(name for row in status.overview for name in row.sources) == sorted(SOURCES)
    assert losses(status) == {
        "wiki": ["the last 1 h of rows and files", "not backed up: volume cache"],
        "database/billing": ["the last 1 h of rows"],
        "blog": ["no data found"],
        "the cluster itself": ["the last 1 h of changes"],
    }


@pytest.mark.parametrize(("problem", "period"), [("", "40 s"), ("a segment is missing", "1 h")])
def test_only_an_intact_wal_archive_shortens_the_loss(problem: str, period: str) -> None:
    stream = ContinuousStatus(source="database/wiki/db", lag_seconds=40, problem=problem)
    assert f"the last {period} of rows" in losses(status_with(continuous=(stream,)))["wiki"][0]


@pytest.mark.parametrize(
    ("used", "loss"),
    [
        (SHARED, "the last 1 h of rows"),
        (SHARED.replace(source="database/wiki/db", is_guess=True), "the last 1 h of rows"),
        (SHARED.replace(source="database/billing"), "the last 1 h of rows"),
        (SHARED.replace(source="database/wiki/db/new"), "new data: NO BACKUP"),
        (SHARED.replace(source="", protection=Protection.SKIPPED), "not backed up: PostgreSQL wiki/db/app"),
    ],
)
def test_database_elsewhere_also_counts_for_its_client(used: UsedDatabase, loss: str) -> None:
    assert losses(status_with(blog_uses=(used,))) == losses(status_with()) | {"blog": [loss]}


@pytest.mark.parametrize(("verified", "answer"), [((SHARED.source,), "1 h ago"), ((), "not judged")])
def test_client_has_come_back_only_with_its_database(verified: tuple[str, ...], answer: str) -> None:
    ready = Check(application="blog", aspect=Aspect.WORKLOADS, subject="Deployment/web")
    record = rehearsed(NOON, applications=group_checks([ready]), verified=verified)
    status = status_with(blog_uses=(SHARED,)).replace(rehearsal=record)

    (blog,) = (row for row in summarize_applications(status) if row.name == "blog")
    assert describe_last_test(status, blog) == answer


@pytest.mark.parametrize(
    ("used", "undone"),
    [(SHARED, [SHARED.source, "namespace/blog", SHARED.source]), (SHARED.replace(is_guess=True), ["namespace/blog"])],
)
def test_page_offers_to_undo_a_known_database_by_name(tmp_path: Path, used: UsedDatabase, undone: list[str]) -> None:
    status = status_with(blog_uses=(used,))
    (blog,) = (row for row in status.overview if row.name == "blog")
    points = list_points([point(NOON, [source(name) for name in SOURCES])], blog.parts, [used.source])

    mailbox = Mailbox(ConsoleDirectory(tmp_path))
    mailbox.create()
    mailbox.deliver(ProbeCluster(), ProbedCluster(health=None))
    mailbox.deliver(ListRunningRestores(), RunningRestores(restores=()))

    page = PageView(mailbox, "k3s", "UTC").render(
        "Overview",
        "application",
        status=status,
        application=blog,
        history=ApplicationHistory(points=tuple(points), restores=()),
        describe_loss=describe_loss,
        describe_last_test=describe_last_test,
        find_kind=find_kind,
    )

    queries = re.findall(r'<a [^>]*href="/restore/plan\?([^"]*)"', page)
    assert [name for query in queries for name in parse_qs(html.unescape(query))["name"]] == undone
    assert f"It does not restore {used.source}." in page


def test_data_that_cannot_be_restored_has_no_age() -> None:
    status = status_with(DATABASE.replace(source="database/wiki/new"), unreadable_volumes=GONE_REPOSITORY)

    assert losses(status)["wiki"][1:] == ["files: not known", "new data: NO BACKUP"]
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


def test_healthy_status_of_five_applications_fits_15_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ("blog", "chat", "mail", "shop", "wiki")
    sources = [source(name) for app in names for name in (f"volumes/{app}/pages", f"database/{app}/db/app")]
    facts = make_facts(point(NOON, [*sources, source("datastore")]), names=())

    applications = []
    for name in names:
        data = (PAGES.replace(source=f"volumes/{name}/pages"), DATABASE.replace(source=f"database/{name}/db"))
        applications.append(Application(name=name, data=data))

    status = assess_status(replace(facts, status=facts.status.replace(applications=tuple(applications))))
    healthy = status.replace(findings=(), health=ClusterHealth(answer=Answer.YES, detail="3 of 3 nodes are ready"))
    lines = list(render_status_text(healthy, brief=True))

    assert {line.split()[0] for line in lines if "of rows and files" in line} == set(names)
    assert len(lines) <= 15
    assert max(map(len, lines)) <= 80

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    leftover_record("k3s").write([LeftoverDatabase(name=name, size=10**9, unused_since=NOON) for name in names])
    after_undos = healthy.replace(findings=tuple(check_leftover_databases("k3s")))
    lines = list(render_status_text(after_undos, brief=True))

    assert any("(5.0 GB)" in line for line in lines)
    assert len(lines) <= 15


def test_overdue_backups_are_one_problem() -> None:
    status = assess_status(make_facts(point(NOON - timedelta(days=3), [source(name) for name in SOURCES])))
    lines = list(render_status_text(status, brief=True))

    (problem,) = (line for line in lines if "the newest complete backup" in line)
    assert problem.endswith(f"and {len(SOURCES) - 1} more like it")
