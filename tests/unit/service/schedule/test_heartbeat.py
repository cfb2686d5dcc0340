"""The heartbeat reaches the dead man's switch between backups, and never clears an alarm."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest

from drkit.common.clock import SystemClock
from drkit.common.progress import PlainReporter, TextLog
from drkit.config.model import Config
from drkit.service.monitor.job_events import JobHealth
from drkit.service.monitor.notifier import Notifier
from drkit.service.schedule import heartbeat
from drkit.service.schedule.job_queue import schedule_dir
from drkit.service.schedule.job_records import JobRecord, JobStore
from drkit.service.schedule.run_jobs import create_context
from tests.support.http_sink import Sink, sink
from tests.support.waiting import until

DAILY = "0 3 * * *"
CONFIG = Config.model_validate(
    {
        "cluster": {"name": "shop", "kubeconfig": "kubeconfig"},
        "vaults": {"cluster": {"url": "vault", "passphrase": {"env": "X"}}},
        "notify": {"ping": {"backup": {"env": "PING_URL"}}},
    }
)


def record(**changes: Any) -> None:
    healthy = JobRecord(cron=DAILY, zone="UTC", handled_until=datetime.now(UTC), health=JobHealth.OK)
    JobStore("shop", TextLog()).put("backup", healthy.replace(**changes))


def beat() -> str:
    find_obstacle = partial(heartbeat.find_obstacle, CONFIG, JobStore("shop", TextLog()), datetime.now(UTC))
    return Notifier(CONFIG, SystemClock(), PlainReporter()).send_heartbeat(find_obstacle)


@pytest.fixture
def switch(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sink]:
    record()

    with sink() as server:
        monkeypatch.setenv("PING_URL", f"http://{server.address}/ping")
        yield server


def test_heartbeat_needs_no_job_to_run(switch: Sink, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "_FIRST_SECONDS", 0)

    with heartbeat.sending_heartbeats(CONFIG, create_context(CONFIG, TextLog())):
        until(lambda: switch.sent, 120)

    assert [(request.path, request.body) for request in switch.sent] == [("/ping", "heartbeat")]


def test_no_heartbeat_is_sent_until_the_backup_is_healthy(switch: Sink) -> None:
    now = datetime.now(UTC)

    record(health=JobHealth.FAILING)
    assert "backup is failing" in beat()

    record(handled_until=now - timedelta(days=2))
    assert "backup is overdue" in beat()

    (schedule_dir("shop") / "backup.json").write_text("{")
    assert "no record" in beat()
    record(health=JobHealth.UNKNOWN)
    assert "is lost" in beat()
    assert not switch.sent

    record(last_success=now + timedelta(minutes=1))
    assert (beat(), len(switch.sent)) == ("", 1)
