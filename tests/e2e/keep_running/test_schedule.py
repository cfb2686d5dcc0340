"""``drkit setup schedule`` end to end, with real backups, downtime and crashes."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from datetime import UTC, datetime

import pytest

from drkit.common.clock import format_timestamp
from tests.support.runbooks import pages
from tests.support.schedule.schedulers import (
    BACKUP,
    job_record_path,
    job_status,
    running_scheduler,
    simulate_downtime,
    stop_scheduler,
)
from tests.support.site import PASSPHRASE, Site
from tests.support.waiting import until

pytestmark = pytest.mark.hours


BACKUP_ONLY = "schedule: {backup: 0 3 * * *, prune: null, verify: null, verify_deep: null}"


def test_missed_backup_runs_once_and_is_reported(site: Site, small_database: str) -> None:
    site.write({"a": small_database}, extra_yaml=BACKUP_ONLY)
    simulate_downtime(site)

    with running_scheduler(site) as child:
        until(lambda: json.loads(job_record_path(site).read_text())["last"] is not None)
        logs = stop_scheduler(child)

    (point,) = site.points()
    assert point["complete"]
    events = [line["event"] for line in logs if "event" in line]
    assert [event["change"] for event in events] == ["missed", "success"]
    assert events[0]["missed"] == 2
    assert point["id"] in events[1]["summary"]
    assert all({"time", "level", "message"} <= set(line) for line in logs)
    assert any(line.get("job") == BACKUP and "database/a: done" in line["message"] for line in logs)
    assert PASSPHRASE not in json.dumps(logs) + job_record_path(site).read_text()

    status = job_status(site)
    assert (status["health"], status["last"]["exit_code"], status["running_since"]) == ("ok", 0, None)
    assert status["next"] > format_timestamp(datetime.now(UTC))
    text = site.run("setup", "schedule", "show").out
    assert "SCHEDULER NOT RUNNING" in text
    assert f"done: backup {point['id']}" in text

    with running_scheduler(site) as child:
        stop_scheduler(child)
    assert len(site.points()) == 1


def test_changed_configuration_is_reloaded_only_if_valid(site: Site, small_database: str) -> None:
    site.write({"a": small_database}, extra_yaml=BACKUP_ONLY)
    with running_scheduler(site) as child:
        assert child.stderr is not None
        until(job_record_path(site).exists)

        valid = site.config.read_text()
        site.config.write_text(valid.replace("0 3 * * *", "0 3 * *"))
        lines = iter(child.stderr.readline, "")
        message = next(line for line in lines if "cannot be used" in line)
        assert "schedule" in message
        assert json.loads(job_record_path(site).read_text())["cron"] == "0 3 * * *"

        site.config.write_text(valid.replace("0 3 * * *", "30 4 1 1 *").replace("prune: null", 'prune: "0 1 1 1 *"'))
        assert "reloading" in next(line for line in lines if "cannot be used" not in line)
        assert "scheduled 2 jobs: backup, prune" in next(lines)
        until(lambda: json.loads(job_record_path(site).read_text())["cron"] == "30 4 1 1 *")
        stop_scheduler(child)


def test_second_scheduler_exits_11_and_names_the_first(site: Site, small_database: str) -> None:
    site.write({"a": small_database})
    with running_scheduler(site) as child:
        refused = site.run("setup", "schedule", "run", expect=11)
        assert f"process {child.pid} (drkit setup schedule run" in refused.err
        assert f"scheduler: process {child.pid}" in site.run("setup", "schedule", "show").out
        assert site.run("setup", "schedule", "show", "--json").json()["scheduler"]["running"] is True
        assert child.poll() is None


def test_runbook_diagnoses_and_repeats_a_failed_job(site: Site, small_database: str) -> None:
    site.write({"a": small_database}, extra_yaml=BACKUP_ONLY)
    address = site.path / "from-0.dsn"
    valid = address.read_text()
    address.write_text("postgresql://nobody@127.0.0.1:1/nothing")
    simulate_downtime(site)

    with running_scheduler(site) as child:
        until(lambda: json.loads(job_record_path(site).read_text())["last"] is not None)
        logs = stop_scheduler(child)
    assert [line["event"]["change"] for line in logs if "event" in line] == ["missed", "failure"]
    status = job_status(site)
    assert (status["health"], status["last"]["exit_code"]) == ("failing", 3)

    address.write_text(valid)
    printed = [result.out for result in site.run_runbook(pages()["scheduled-job"])]
    assert "FAILED: every part failed" in printed[0]
    assert "everything is intact" in printed[-1]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
@pytest.mark.parametrize("name", ["drkit", 'a "b" %h $HOME\'s'])
def test_unit_is_sandboxed_and_passes_systemd_analyze(site: Site, small_database: str, name: str) -> None:
    site.path /= name
    site.path.mkdir()
    site.write({"a": small_database})
    unit = site.path.parent / "drkit.service"
    unit.write_text(site.run("setup", "schedule", "install", "--print").out)
    result = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    lines = unit.read_text().splitlines()
    assert {"NoNewPrivileges=yes", "ProtectSystem=strict", "KillMode=mixed", "OOMPolicy=continue"} <= set(lines)
    if os.environ.get("USER", "root") == "root":
        assert "User=root" in lines
