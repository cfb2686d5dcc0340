"""Publishing metrics after each job, and the scheduler's systemd unit."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import pytest
from pydantic import ValidationError

from drkit.config.model import Config
from drkit.errors import ConfigurationError, SchedulerRuns
from drkit.schedule import unit
from drkit.schedule.events import Change, Outcome
from drkit.schedule.publish import Publisher, arguments
from tests.unit.scheduled import PROGRAM, KeptLog
from tests.unit.test_notify import event

if TYPE_CHECKING:
    from pathlib import Path


def _config(directory: Path, **metrics: str) -> Config:
    vault = {"url": str(directory), "passphrase": {"env": "A"}}
    return Config.model_validate({"vaults": {"databases": vault}, "metrics": metrics})


def test_who_is_told_is_what_the_configuration_says(tmp_path: Path) -> None:
    file, prom = tmp_path / "drkit.yaml", tmp_path / "metrics/drkit.prom"
    assert arguments(_config(tmp_path), file) == ()
    both = _config(tmp_path, push="http://gateway:9091", textfile=str(prom))
    options = ("--textfile", str(prom), "--push", "http://gateway:9091")
    assert arguments(both, file) == ("metrics", *options, "--config", str(file))


def test_the_scheduler_s_unit_may_write_the_text_file(tmp_path: Path) -> None:
    (tmp_path / "collector").mkdir()
    config = _config(tmp_path, textfile=str(tmp_path / "collector/drkit.prom"))
    assert tmp_path / "collector" in unit.writable(config)


def test_the_scheduler_s_unit_starts_it_again_after_what_may_pass(tmp_path: Path) -> None:
    """During boot, a secret command may be unable to reach its secret store."""
    installation = unit.Place("drkit", ("drkit", "schedule", "run"), tmp_path, tmp_path)
    lines = unit.text("docfast", installation, on_servers=False).splitlines()
    assert "Restart=on-failure" in lines
    [final] = [line.partition("=")[2].split() for line in lines if line.startswith("RestartPreventExitStatus=")]
    assert not {str(error.exit_code) for error in (ConfigurationError, SchedulerRuns)} & set(final)


@pytest.mark.parametrize("wrong", ["gateway:9091", "http://me:hidden@gateway", "ftp://gateway", "http://gateway:x"])
def test_an_address_that_is_none_is_refused_when_the_file_is_read(tmp_path: Path, wrong: str) -> None:
    """A password in the URL would appear in the process list."""
    with pytest.raises(ValidationError, match=r"metrics.push"):
        _config(tmp_path, push=wrong)


def test_what_fails_is_told_once_until_it_is_over(tmp_path: Path) -> None:
    status, log = tmp_path / "status", KeptLog()
    publish = Publisher((*PROGRAM, "exit-as", str(status)), threading.Event(), log)
    for code in (0, 3, 3, 0, 0):
        status.write_text(str(code))
        publish(event(Change.SUCCESS))
    assert [(level, message.partition(",")[0]) for level, message, _ in log.lines] == [
        ("warning", "metrics cannot be published"),
        ("info", "metrics are published again"),
    ]
    Publisher(("/nowhere/drkit",), threading.Event(), log)(event(Change.SUCCESS))
    assert "could not be started" in log.lines[-1][1]


def test_only_runs_that_ended_by_themselves_are_news(tmp_path: Path) -> None:
    """These jobs run again at once, and shutdown must not wait for a gateway."""
    runs = tmp_path / "runs"
    publish = Publisher((*PROGRAM, "note", str(runs)), threading.Event(), KeptLog())
    publish(event(Change.MISSED, outcome=None))
    publish(event(Change.FAILURE, outcome=Outcome.CUT_SHORT))
    publish(event(Change.INTERRUPTED, outcome=Outcome.INTERRUPTED))
    assert not runs.exists()
    publish(event(Change.FAILURE))
    assert runs.read_text() == "run\n"
