"""The heartbeat reaches the dead man's switch between backups, and never clears an alarm."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from drkit.common.clock import SystemClock
from drkit.common.progress import PlainReporter, TextLog
from drkit.config.model import Config
from drkit.service.monitor.job_events import JobHealth
from drkit.service.monitor.notifier import Notifier
from drkit.service.schedule import heartbeat
from drkit.service.schedule.job_queue import schedule_dir
from drkit.service.schedule.job_records import JobRecord, JobStore, StartedRun, crashed_run
from drkit.service.schedule.run_jobs import create_context
from tests.support.http_sink import Sink, sink
from tests.support.waiting import until

DAILY = "0 3 * * *"
CONFIG = Config.model_validate(
    {
        "cluster": {"name": "shop", "kubeconfig": "kubeconfig"},
        "vaults": {
            name: {"url": name, "passphrase": {"env": "X"}, "schedule": DAILY} for name in ("cluster", "databases")
        },
        "notify": {"ping": {"backup": {"env": "PING_URL"}}},
    }
)


def record(job: str, **changes: Any) -> None:
    healthy = JobRecord(cron=DAILY, zone="UTC", handled_until=datetime.now(UTC), health=JobHealth.OK)
    JobStore("shop", TextLog()).put(job, healthy.replace(**changes))


def beat() -> str:
    return "".join(Notifier(CONFIG, SystemClock(), PlainReporter()).send_heartbeat(JobStore("shop", TextLog())))


@pytest.fixture
def switch(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sink]:
    record("backup/cluster")
    record("backup/databases", health=JobHealth.UNKNOWN)

    with sink() as server:
        monkeypatch.setenv("PING_URL", f"http://{server.address}/ping")
        yield server


def test_heartbeat_needs_no_job_to_run(switch: Sink, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "_FIRST_SECONDS", 0)

    with heartbeat.sending_heartbeats(CONFIG, create_context(CONFIG, TextLog())):
        until(lambda: switch.sent, 120)

    assert [(request.path, request.body) for request in switch.sent] == [("/ping", "heartbeat")]


def test_no_heartbeat_is_sent_until_every_backup_is_healthy(switch: Sink) -> None:
    now = datetime.now(UTC)

    record("backup/cluster", health=JobHealth.FAILING)
    assert "backup/cluster is failing" in beat()

    record("backup/cluster", handled_until=now - timedelta(days=2))
    assert "backup/cluster is overdue" in beat()

    (schedule_dir("shop") / "backup.cluster.json").write_text("{")
    assert "no record" in beat()
    record("backup/cluster", health=JobHealth.UNKNOWN)
    assert "is lost" in beat()

    record("backup", health=JobHealth.FAILING, last=crashed_run(StartedRun(due=now, started=now), now))
    record("backup/cluster", last_success=now + timedelta(minutes=1))
    assert "backup/databases is failing" in beat()
    assert not switch.sent

    record("backup/databases", last_success=now + timedelta(minutes=1))
    assert (beat(), len(switch.sent)) == ("", 1)
