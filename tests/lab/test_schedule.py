"""``drkit schedule`` end to end, with real backups, downtime and crashes."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from drkit.clock import to_text
from tests.http_sink import sink
from tests.lab.processes import alive, descendants, named
from tests.lab.schedulers import BACKUP, ended, off_for_days, record, scheduler, standing
from tests.lab.site import PASSPHRASE, Site
from tests.lab.test_vault_trouble import BULKY, ssh_of
from tests.lab.waiting import until
from tests.runbooks import pages

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.lab.box import LabBox


NIGHTLY = ', schedule: "0 3 * * *"'
ALONE = "schedule: {prune: null, verify: null, verify_deep: null}"


def test_a_backup_that_was_missed_is_made_and_shown(site: Site, small: str) -> None:
    site.write({"a": small}, vault=NIGHTLY, more=ALONE)
    off_for_days(site)
    with scheduler(site) as child:
        until(lambda: json.loads(record(site).read_text())["last"] is not None)
        logs = ended(child)
    (point,) = site.points()
    assert point["complete"]
    events = [line["event"] for line in logs if "event" in line]
    assert [event["change"] for event in events] == ["missed", "success"]
    assert events[0]["missed"] == 2
    assert point["id"] in events[1]["summary"]
    assert all({"time", "level", "message"} <= set(line) for line in logs)
    assert any(line.get("job") == BACKUP and "database/a: done" in line["message"] for line in logs)
    assert PASSPHRASE not in json.dumps(logs) + record(site).read_text()
    status = standing(site)
    assert (status["health"], status["last"]["exit_code"], status["running_since"]) == ("ok", 0, None)
    assert status["next"] > to_text(datetime.now(UTC))
    text = site.run("schedule", "show").out
    assert "SCHEDULER NOT RUNNING" in text
    assert f"done: recovery point {point['id']}" in text
    with scheduler(site) as child:
        ended(child)
    assert len(site.points()) == 1


def test_a_box_that_is_down_for_a_day(site: Site, small: str, box: LabBox) -> None:

    def run_once() -> dict[str, Any]:
        """Run the scheduler for one attempt, make the retry due immediately, and return the job record."""
        before = json.loads(record(site).read_text())["last"]
        with scheduler(site) as child:
            until(lambda: json.loads(record(site).read_text())["last"] != before)
            ended(child)
        state: dict[str, Any] = json.loads(record(site).read_text())
        if state["retry_at"]:
            record(site).write_text(json.dumps({**state, "retry_at": to_text(datetime.now(UTC))}))
        return state

    with sink() as receiver:
        (site.path / "people").write_text(f"json://{receiver.place}/")
        settings = f"{ALONE}\nnotify: {{urls: [{{file: people}}], on: [failure, recovery]}}"
        site.write({"a": small}, url=box.url("db"), vault=ssh_of(box) + NIGHTLY, more=settings)
        site.run("backup")
        off_for_days(site)
        box.stop()
        assert [run_once()["last"]["exit_code"] for _ in range(3)] == [10, 10, 10]
        box.restart()
        assert run_once()["last"]["exit_code"] == 0
        assert [json.loads(request.body)["type"] for request in receiver.sent] == ["failure", "success"]
    assert len(site.points()) == 2


def test_told_to_end_in_mid_backup(site: Site, database: Callable[..., str], small: str) -> None:
    site.write({"first": small, "bulky": database(BULKY)}, vault=NIGHTLY, more=ALONE)
    site.run("backup")
    before = site.archives()
    off_for_days(site)
    with scheduler(site) as child:
        until(lambda: named(child.pid, "pg_dump") is not None)
        started = descendants(child.pid)
        logs = ended(child)
        assert not any(alive(pid) for pid in started)
    assert [line["event"]["change"] for line in logs if "event" in line] == ["missed", "interrupted"]
    assert site.archives() == before
    status = standing(site)
    assert (status["last"]["outcome"], status["consecutive_failures"]) == ("interrupted", 0)
    with scheduler(site) as child:
        until(lambda: len(site.points()) == 2, every=0.5)
        until(lambda: json.loads(record(site).read_text())["running"] is None)
        logs = ended(child)
    assert [line["event"]["change"] for line in logs if "event" in line] == ["success"]


def test_killed_in_mid_backup(site: Site, database: Callable[..., str]) -> None:
    site.write({"bulky": database(BULKY)}, vault=NIGHTLY, more=ALONE)
    off_for_days(site)
    with scheduler(site) as child:
        until(lambda: named(child.pid, "pg_dump") is not None)
        started = descendants(child.pid)
        child.kill()
        until(lambda: not any(alive(pid) for pid in started))
    assert standing(site)["running_since"] is None
    with scheduler(site) as child:
        until(lambda: json.loads(record(site).read_text())["health"] == "ok")
        logs = ended(child)
    assert [line["event"]["change"] for line in logs if "event" in line] == ["failure", "recovery"]
    (point,) = site.points()
    assert {name.split(".")[1] for name in site.archives()} == {point["id"]}


def test_a_changed_configuration_is_taken_up(site: Site, small: str) -> None:
    site.write({"a": small}, vault=NIGHTLY, more=ALONE)
    with scheduler(site) as child:
        assert child.stderr is not None
        until(record(site).exists)
        valid = site.config.read_text()
        site.config.write_text(valid.replace("0 3 * * *", "0 3 * *"))
        lines = iter(child.stderr.readline, "")
        message = next(line for line in lines if "cannot be used" in line)
        assert "schedule" in message
        assert json.loads(record(site).read_text())["cron"] == "0 3 * * *"
        site.config.write_text(valid.replace("0 3 * * *", "30 4 1 1 *").replace("prune: null", 'prune: "0 1 1 1 *"'))
        assert "reloading" in next(line for line in lines if "cannot be used" not in line)
        assert "scheduled 2 jobs: backup/databases, prune" in next(lines)
        until(lambda: json.loads(record(site).read_text())["cron"] == "30 4 1 1 *")
        ended(child)


def test_a_second_scheduler_is_refused(site: Site, small: str) -> None:
    site.write({"a": small}, vault=NIGHTLY)
    with scheduler(site) as child:
        refused = site.run("schedule", "run", expect=11)
        assert f"process {child.pid} (drkit schedule run" in refused.err
        assert f"scheduler: process {child.pid}" in site.run("schedule", "show").out
        assert site.run("schedule", "show", "--json").json()["scheduler"]["running"] is True
        assert child.poll() is None


def test_a_job_that_failed(site: Site, small: str) -> None:
    site.write({"a": small}, vault=NIGHTLY, more=ALONE)
    address = site.path / "from-0.dsn"
    valid = address.read_text()
    address.write_text("postgresql://nobody@127.0.0.1:1/nothing")
    off_for_days(site)
    with scheduler(site) as child:
        until(lambda: json.loads(record(site).read_text())["last"] is not None)
        logs = ended(child)
    assert [line["event"]["change"] for line in logs if "event" in line] == ["missed", "failure"]
    status = standing(site)
    assert (status["health"], status["last"]["exit_code"]) == ("failing", 3)
    address.write_text(valid)
    printed = [done.out for done in site.follow(pages()["scheduled-job"])]
    assert "FAILED: every source failed" in printed[0]
    assert "everything is intact" in printed[-1]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not here")
@pytest.mark.parametrize("name", ["drkit", 'a "b" %h $HOME\'s'])
def test_the_unit_is_one_that_systemd_takes(site: Site, small: str, name: str) -> None:
    site.path /= name
    site.path.mkdir()
    site.write({"a": small}, vault=NIGHTLY)
    unit = site.path.parent / "drkit.service"
    unit.write_text(site.run("schedule", "unit").out)
    result = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    lines = unit.read_text().splitlines()
    assert {"NoNewPrivileges=yes", "ProtectSystem=strict", "KillMode=mixed", "OOMPolicy=continue"} <= set(lines)
    if os.environ.get("USER", "root") == "root":
        assert "User=root" in lines
