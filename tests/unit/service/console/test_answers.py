"""How answers reach a page, and the decisions behind the pages."""

from __future__ import annotations

import os
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from drkit.common.errors import VaultUnreachable
from drkit.common.progress import LogLevel
from drkit.common.redaction import register_secret
from drkit.common.user_time import parse_user_time
from drkit.service.console.mailbox import Mailbox
from drkit.service.console.pages.banners import ListRunningRestores, ProbeCluster, ProbedCluster, RunningRestores
from drkit.service.console.pages.browse import list_folder
from drkit.service.console.pages.plan import new_table_name
from drkit.service.console.pages.reports import ListRunbooks, RunbookTitles
from drkit.service.console.pages.time_line import DRILLS, EventMark, TimeLineEvent, build_time_line
from drkit.service.console.server.page_view import PageView
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit.service.schedule.job_logs import RETAINED_LOGS, JobLogs, LogLine
from drkit.service.schedule.job_records import StartedRun, crashed_run
from tests.support.builders import NOON

REQUEST = ListRunbooks()


@pytest.fixture
def mailbox(tmp_path: Path) -> Mailbox:
    created = Mailbox(ConsoleDirectory(tmp_path))
    created.create()
    return created


def render(mailbox: Mailbox) -> str:
    mailbox.deliver(ProbeCluster(), ProbedCluster(health=None))
    mailbox.deliver(ListRunningRestores(), RunningRestores(restores=()))

    view = PageView(mailbox, "shop", "../etc/passwd")
    return view.render("Runbooks", "runbooks", runbooks=view.ask(REQUEST))


def let_time_pass(mailbox: Mailbox, seconds: float) -> None:
    for path in mailbox.directory.path.glob("*/*"):
        os.utime(path, (time.time() - seconds,) * 2)


def test_old_answer_stays_visible_with_its_age_and_the_error(mailbox: Mailbox) -> None:
    assert "Reading the records" in render(mailbox)
    mailbox.deliver(REQUEST, RunbookTitles(titles={"a": f"first, with {register_secret('hunter22')}"}))
    page = render(mailbox)
    assert ("first, with ***" in page, "data-updating" in page, 'id="stale" hidden' in page) == (True, False, True)

    let_time_pass(mailbox, 3600)
    page = render(mailbox)
    assert ("first" in page, "data-updating" in page, 'id="stale">' in page) == (True, True, True)
    mailbox.deliver_error(REQUEST, VaultUnreachable("the Storage Box does not answer"))
    page = render(mailbox)
    assert ("first" in page, "data-updating" in page, "Storage Box does not answer" in page) == (True, False, True)

    mailbox.deliver(REQUEST, RunbookTitles(titles={}))
    assert "Storage Box" not in render(mailbox)


def test_page_says_if_no_worker_answers(mailbox: Mailbox) -> None:
    assert "no drkit process answers" not in render(mailbox)
    let_time_pass(mailbox, 60)
    assert "no drkit process answers" in render(mailbox)
    mailbox.record_heartbeat()
    assert "no drkit process answers" not in render(mailbox)


def test_folder_lists_its_subfolders_and_then_its_files() -> None:
    files = {f"volumes/a/b:{path}": "1 B" for path in ("top", "up/a", "up/z/1", "up/z/2", "upper/x")}
    listed = list_folder("volumes/a/b", files, "up/", is_tree=True)
    assert [(item.label, item.name, item.summary) for item in listed] == [
        ("z/", "volumes/a/b:up/z", "2 items"),
        ("a", "volumes/a/b:up/a", "1 B"),
    ]
    assert [item.label for item in list_folder("database/a", {'database/a:"x/y"': ""}, "", is_tree=False)] == ['"x/y"']


@pytest.mark.parametrize(
    ("table", "stem"), [("public.orders", "orders"), ('a."Büro; x"', "b_ro_x"), ('a."1"', "restored")]
)
def test_new_table_needs_no_quotes(table: str, stem: str) -> None:
    assert new_table_name(f"database/shop:{table}", NOON) == f"{stem}_20260301_1200"


@pytest.mark.parametrize("text", ["14:29 yesterday", "2026-03-01 14:29"])
def test_time_is_in_the_zone_of_the_viewer(text: str) -> None:
    moment = parse_user_time(text, NOON, ZoneInfo("Pacific/Auckland"))  # where it is the next day
    assert moment == datetime(2026, 3, 1, 1, 29, tzinfo=UTC)


def test_crowded_time_line_keeps_the_one_failure() -> None:
    events = [
        TimeLineEvent(lane=DRILLS, at=NOON - timedelta(hours=hour), mark=EventMark.GOOD, text="", link={})
        for hour in range(365 * 24)
    ]
    events[4000] = events[4000].replace(mark=EventMark.BAD)
    line = build_time_line(events, (), NOON - timedelta(days=365), NOON)
    assert (len(line.drawn) < 150, line.drawn[-1], line.total) == (True, events[4000], len(events))
    assert 3 <= len(line.ticks(ZoneInfo("Europe/Berlin"))) <= 6


def test_logs_are_bounded_and_keep_errors_and_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    logs = JobLogs("shop", "backup")
    for days in reversed(range(RETAINED_LOGS + 5)):
        logs.add(NOON - timedelta(days=days), LogLine(at=NOON, level=LogLevel.INFO, message="starting"))
    for level in (*[LogLevel.INFO] * 500, LogLevel.ERROR):
        logs.add(NOON, LogLine(at=NOON, level=level, message="x" * 1000))
    logs.add(NOON, result := crashed_run(StartedRun(due=NOON, started=NOON), NOON))
    newest, *older = map(logs.with_lines, logs.list_runs())
    assert (len(older) + 1, newest.lines[-1].level, newest.result) == (RETAINED_LOGS, LogLevel.ERROR, result)
    assert len(newest.lines) < 200
