"""The evidence that a failure would reach the user."""

from __future__ import annotations

from datetime import timedelta

import pytest

from drkit.config.model import Config
from drkit.service.monitor.deliveries import NOTIFICATION, SWITCH, assess_deliveries
from drkit.service.monitor.job_events import JobChange
from drkit.service.monitor.notifier import Notifier
from tests.support.builders import NOON
from tests.support.http_sink import sink
from tests.support.monitor.notifications import Clock, Reporter, event


def configure(**notify: object) -> Config:
    vaults = {"databases": {"url": "vault", "passphrase": {"env": "X"}}}
    settings = {"urls": [{"env": "NOTIFY_URL"}], "ping": {"backup": {"env": "PING_URL"}}, **notify}
    return Config.model_validate({"vaults": vaults, "notify": settings})


def test_evidence_ages_is_renewed_and_belongs_to_one_url(monkeypatch: pytest.MonkeyPatch) -> None:
    config = configure()
    clock = Clock()
    both = [NOTIFICATION, SWITCH]

    def risks() -> list[str]:
        return [finding.subject for finding in assess_deliveries(config, clock.now())]

    monkeypatch.setattr("drkit.service.monitor.channels._PAUSE_SECONDS", 0.0)
    with sink() as receiver:
        monkeypatch.setenv("NOTIFY_URL", f"json://{receiver.address}/message")
        monkeypatch.setenv("PING_URL", f"http://{receiver.address}/ping")
        notifier = Notifier(config, clock, Reporter())
        assert risks() == both
        notifier.send_test()
        assert risks() == []
        clock.at += timedelta(days=10)
        assert risks() == both
        for _ in range(2):
            notifier(event(JobChange.SUCCESS))
        assert risks() == []
        assert [request.path for request in receiver.sent].count("/message") == 2
        monkeypatch.setenv("PING_URL", f"http://{receiver.address}/typo")
        assert risks() == [SWITCH]
        receiver.status = 403
        notifier(event(JobChange.FAILURE))
        assert risks() == both


def test_settings_that_report_no_failed_backup_do_not_count() -> None:
    config = configure(urls=[], ping={"prune": {"env": "PING_URL"}})
    assert [finding.hint.partition("=")[0] for finding in assess_deliveries(config, NOON)] == ["NOTIFY_URL", "PING_URL"]
