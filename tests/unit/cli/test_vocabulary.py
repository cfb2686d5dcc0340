"""One word has one meaning on the command line."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer.main
from typer.testing import CliRunner

from drkit.cli.main import app
from tests.support import ROOT


def walk(command: Any, name: str) -> Iterator[tuple[str, Any]]:
    yield name, command
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from walk(subcommand, f"{name} {word}")


COMMANDS = dict(walk(typer.main.get_command(app), "drkit"))
OPTIONS = {
    f"{name} {flag}": option
    for name, command in COMMANDS.items()
    for option in command.params
    for flag in option.opts
    if flag.startswith("--")
}


def uses_of(word: str) -> list[str]:
    """Return the commands and options whose own name contains the word."""
    return [name for name in (*COMMANDS, *OPTIONS) if word in name.split()[-1].split("-")]


@pytest.mark.parametrize("word", ["undo", "accept"])
def test_word_names_one_command_and_nothing_else(word: str) -> None:
    """To undo is to bring data back. To accept is to record that the user lives with a loss."""
    assert uses_of(word) == [f"drkit {word}"]


def test_to_always_names_a_target() -> None:
    assert {OPTIONS[name].metavar for name in uses_of("to")} == {"TARGET"}


def test_result_is_written_to_output() -> None:
    assert {OPTIONS[name].metavar for name in uses_of("output")} == {"FILE", "DIR"}
    assert uses_of("into") == []


def test_no_group_is_also_a_command() -> None:
    """``drkit points`` is only short for ``drkit points list``."""
    runnable = [name for name, command in COMMANDS.items() if getattr(command, "invoke_without_command", False)]
    assert runnable == ["drkit points"]


def test_help_starts_with_the_six_commands_that_a_user_needs() -> None:
    paragraphs = CliRunner().invoke(app, "--help").output.split("\n\n")
    first_section = next(text for text in paragraphs if text.splitlines()[0].endswith(":"))

    commands = re.findall(r"^  (\w+)", first_section, re.MULTILINE)
    assert commands == ["init", "status", "backup", "verify", "undo", "restore"]


def test_guides_name_nothing_that_help_hides() -> None:
    hidden = [name for name, item in (COMMANDS | OPTIONS).items() if item.hidden]
    assert "drkit check --targets" in hidden

    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("runbooks/**/*.md")):
        text = page.read_text(encoding="utf-8")
        assert [name for name in hidden if name in text] == [], page
