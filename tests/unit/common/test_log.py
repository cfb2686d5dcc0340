"""Tests for JSON and text logging."""

from __future__ import annotations

import io
import json
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.common.progress import (
    LOG_FORMAT_VARIABLE,
    JsonLog,
    JsonReporter,
    LogLevel,
    PlainReporter,
    TextLog,
    format_log_line,
    make_log,
    make_reporter,
    parse_log_line,
)
from drkit.common.redaction import register_secret
from tests.support.clocks import ManualClock

NOW = datetime(2026, 3, 2, 3, 0, 0, 250_000, tzinfo=UTC)


def test_line_is_json_with_time_level_and_message() -> None:
    stream = io.StringIO()
    JsonLog(stream, ManualClock(NOW)).emit(LogLevel.WARNING, "late\nby far", job="prune", code=None)
    assert stream.getvalue().count("\n") == 1
    assert json.loads(stream.getvalue()) == {
        "time": "2026-03-02T03:00:00.250Z",
        "level": "warning",
        "message": "late\nby far",
        "job": "prune",
    }


def test_secrets_are_masked_in_both_formats() -> None:
    secret = register_secret('hush "quiet" \\ übel')
    for log in (JsonLog, TextLog):
        stream = io.StringIO()
        log(stream, ManualClock(NOW)).emit(LogLevel.ERROR, f"cannot open with {secret}", hint=secret, job=secret)
        assert "quiet" not in stream.getvalue()
        assert "***" in stream.getvalue()


@given(st.sampled_from(LogLevel), st.text(), st.dictionaries(st.text(min_size=1), st.integers() | st.text()))
def test_log_line_round_trips(level: LogLevel, message: str, fields: dict[str, int | str]) -> None:
    fields = {name: value for name, value in fields.items() if name not in {"time", "level", "message"}}
    assert parse_log_line(format_log_line(NOW, level, message, fields)) == (level, message, fields)


@pytest.mark.parametrize("text", ["", "plain words", "[1]", "{", '{"a": 1}', "[" * 100_000, "\x00"])
def test_other_text_is_parsed_as_a_plain_message(text: str) -> None:
    assert parse_log_line(text) == (LogLevel.INFO, text, {})


def test_tasks_are_logged_as_json(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    assert isinstance(make_reporter(), PlainReporter)

    monkeypatch.setenv(LOG_FORMAT_VARIABLE, "json")
    with make_reporter() as reporter:
        assert isinstance(reporter, JsonReporter)
        with reporter.task("database/a") as task:
            task.update(1000, 2000)
        with pytest.raises(ValueError, match="broken"), reporter.task("database/b"):
            raise ValueError("broken")
        reporter.note("a note")
        reporter.warn("a warning")

    records = [json.loads(record) for record in capsys.readouterr().err.splitlines()]
    assert [(record["level"], record["message"]) for record in records] == [
        ("info", "database/a: done"),
        ("error", "database/b: failed"),
        ("info", "a note"),
        ("warning", "a warning"),
    ]
    assert (records[0]["task"], records[0]["bytes"], records[0]["total_bytes"]) == ("database/a", 1000, 2000)


def test_errors_are_logged_as_json(tmp_path: Path) -> None:
    result = CliRunner().invoke(
        app, ["status", "--config", str(tmp_path / "none.yaml")], env={LOG_FORMAT_VARIABLE: "json"}
    )
    record = json.loads(result.stderr)
    assert result.exit_code == record["code"] == 4
    assert (record["level"], record["hint"]) == ("error", "specify the file with --config")
    assert ": no such file" in record["message"]


@pytest.mark.parametrize(("log_format", "kind"), [("json", JsonLog), ("text", TextLog), ("", JsonLog)])
def test_format_defaults_to_json_without_a_terminal(
    log_format: str, kind: type, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(LOG_FORMAT_VARIABLE, log_format)
    assert isinstance(make_log(), kind)
