"""Publishing metrics after each job, and the scheduler's systemd unit."""

from __future__ import annotations

import threading
from pathlib import Path

from drkit.common.errors import ConfigurationError, SchedulerLocked
from drkit.config.model import Config
from drkit.service.monitor.job_events import JobChange, JobOutcome
from drkit.service.schedule import systemd_unit
from drkit.service.schedule.metrics_publisher import MetricsPublisher, metrics_arguments
from tests.support.monitor.notifications import event
from tests.support.schedule.scheduler_harness import PROGRAM, RecordingLog


def _config(directory: Path, **metrics: str) -> Config:
    vault = {"url": str(directory), "passphrase": {"env": "A"}}
    return Config.model_validate({"vaults": {"databases": vault}, "metrics": metrics})


def test_metrics_command_follows_the_configuration(tmp_path: Path) -> None:
    file = tmp_path / "drkit.yaml"
    prom = tmp_path / "metrics/drkit.prom"
    assert metrics_arguments(_config(tmp_path), file) == ()
    config = _config(tmp_path, textfile=str(prom))
    assert metrics_arguments(config, file) == ("metrics", "--textfile", str(prom), "--config", str(file))


def test_systemd_unit_can_write_the_metrics_textfile(tmp_path: Path) -> None:
    (tmp_path / "collector").mkdir()
    config = _config(tmp_path, textfile=str(tmp_path / "collector/drkit.prom"))
    assert tmp_path / "collector" in systemd_unit.writable_paths(config)


def test_systemd_unit_restarts_after_possibly_transient_errors(tmp_path: Path) -> None:
    """During boot, a secret command may be unable to reach its secret store."""
    installation = systemd_unit.Installation("drkit", ("drkit", "schedule", "run"), tmp_path, tmp_path)
    lines = systemd_unit.render_unit("docfast", installation, on_servers=False).splitlines()
    assert "Restart=on-failure" in lines
    [final] = [line.partition("=")[2].split() for line in lines if line.startswith("RestartPreventExitStatus=")]
    assert not {str(error.exit_code) for error in (ConfigurationError, SchedulerLocked)} & set(final)


def test_publish_failure_and_recovery_are_logged_once(tmp_path: Path) -> None:
    status = tmp_path / "status"
    log = RecordingLog()
    publish = MetricsPublisher((*PROGRAM, "exit-as", str(status)), threading.Event(), log)
    for code in (0, 3, 3, 0, 0):
        status.write_text(str(code))
        publish(event(JobChange.SUCCESS))
    assert [(level, message.partition(",")[0]) for level, message, _ in log.lines] == [
        ("warning", "metrics cannot be published"),
        ("info", "metrics are published again"),
    ]
    MetricsPublisher(("/nowhere/drkit",), threading.Event(), log)(event(JobChange.SUCCESS))
    assert "could not be started" in log.lines[-1][1]


def test_missed_and_interrupted_runs_publish_no_metrics(tmp_path: Path) -> None:
    """These jobs run again at once, and shutdown must not wait for the metrics."""
    runs = tmp_path / "runs"
    publish = MetricsPublisher((*PROGRAM, "count", str(runs)), threading.Event(), RecordingLog())
    publish(event(JobChange.MISSED, outcome=None))
    publish(event(JobChange.FAILURE, outcome=JobOutcome.CRASHED))
    publish(event(JobChange.INTERRUPTED, outcome=JobOutcome.INTERRUPTED))
    assert not runs.exists()
    publish(event(JobChange.FAILURE))
    assert runs.read_text() == "run\n"
