"""Suggested commands repeat the user's ``--config``."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.common.config_option import add_config_option, suggesting_config
from drkit.common.progress import PlainReporter

COMMANDS = {"drkit": False, "drkit points": True, "drkit points show": True, "drkit keys open": False}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("drkit points; then: drkit points show ID", "drkit points --config a; then: drkit points show --config a ID"),
        ("`drkit points` && cd out && drkit points", "`drkit points --config a` && cd out && drkit points"),
        ("drkit keys open", None),
        ("drkit points show ID --config b", None),
        ("drkit never edits drkit.yaml or /etc/drkit points", None),
    ],
)
def test_option_follows_each_command_that_needs_it(text: str, expected: str | None) -> None:
    with suggesting_config(Path("a"), COMMANDS):
        assert add_config_option(text) == (expected or text)
    assert add_config_option(text) == text


def test_file_that_drkit_finds_is_not_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("drkit.yaml").touch()
    with suggesting_config(tmp_path / "drkit.yaml", COMMANDS):
        assert add_config_option("drkit points") == "drkit points"


def test_warnings_repeat_the_option(capsys: pytest.CaptureFixture[str]) -> None:
    with suggesting_config(Path("a"), COMMANDS):
        PlainReporter().warn("see: drkit points")
    assert capsys.readouterr().err == "warning: see: drkit points --config a\n"
