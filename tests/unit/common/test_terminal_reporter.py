"""Progress bars on a terminal."""

from __future__ import annotations

import re

import pytest

from drkit.common.progress import TerminalReporter


def test_ended_task_leaves_a_line_instead_of_its_bar(capsys: pytest.CaptureFixture[str]) -> None:
    with TerminalReporter() as reporter:
        with reporter.task("database/shop") as task:
            task.update(10_000_000)
        task.update(10_000_001)  # a late report is ignored
        with pytest.raises(ValueError, match="broken"), reporter.task("globals/shop"):
            raise ValueError("broken")
    output = re.sub(r"[\d.]+ s\b", "N s", capsys.readouterr().err)
    assert output.strip().splitlines() == ["database/shop: done in N s, 10.0 MB", "globals/shop: failed after N s"]


def test_bar_shows_bytes_only_after_the_task_reports_some(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with TerminalReporter() as reporter, reporter.task("starting the cluster") as task:
        before = capsys.readouterr().err
        task.update(2_000_000, 8_000_000)
        with reporter.task("redraw"):
            after = capsys.readouterr().err
    assert "starting the cluster" in before
    assert not re.search(r"bytes|\d B|/s", before)
    assert "2.0 MB of 8.0 MB" in after
