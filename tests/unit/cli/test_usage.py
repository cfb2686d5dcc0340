"""Tests for command-line help and usage errors."""

from __future__ import annotations

import re

import pytest
from typer.testing import CliRunner

from drkit.cli.common import indent_lines
from drkit.cli.main import app

COMMANDS = [
    (),
    ("audit",),
    ("backup",),
    ("check",),
    ("drill",),
    ("drill", "list"),
    ("keys",),
    ("keys", "export"),
    ("keys", "check"),
    ("keys", "open"),
    ("keys", "rotate"),
    ("keys", "rotate", "passphrase"),
    ("keys", "rotate", "signing-key"),
    ("harden",),
    ("init",),
    ("lab",),
    ("lab", "up"),
    ("lab", "status"),
    ("lab", "down"),
    ("metrics",),
    ("notify",),
    ("points",),
    ("points", "list"),
    ("points", "show"),
    ("points", "diff"),
    ("prune",),
    ("restore",),
    ("runbook",),
    ("status",),
    ("vault",),
    ("vault", "accept-rollback"),
    ("verify",),
]


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_help_ends_with_the_exit_codes(command: tuple[str, ...]) -> None:
    result = CliRunner().invoke(app, [*command, "--help"])
    assert result.exit_code == 0
    last = result.output.rpartition("Exit codes:")[2]
    assert last
    assert re.match(r"\s*0 done · 1 unexpected error · 2 usage", last)
    assert "130 interrupted, reverted" in " ".join(last.split())


@pytest.mark.parametrize(
    "words",
    [
        ("nonsense",),
        ("audit", "--fail-on", "nonsense"),
        ("backup", "--nonsense"),
        ("backup", "nonsense"),
        ("points", "show", "a", "b", "c"),
        ("restore",),
        ("restore", "--to", "a", "--into", "b"),
        ("restore", "--to", "a", "--point", "x", "--at", "2026-03-01"),
        ("restore", "--to", "a", "--resume", "--only", "database"),
        ("restore", "--to", "a", "--resume", "--rehearsal", "1h"),
        ("restore", "--to", "a", "--rehearsal", "59s"),
        ("restore", "--to", "a", "--rehearsal", "soon"),
        ("restore", "--into", "a", "--rehearsal", "1h"),
        ("restore", "--reap", "--destroy", "--to", "a"),
        ("restore", "--reap", "--into", "a"),
        ("runbook", "nonsense"),
        ("verify", "a", "b"),
    ],
    ids=" ".join,
)
def test_invalid_arguments_exit_with_2(words: tuple[str, ...]) -> None:
    assert CliRunner().invoke(app, list(words)).exit_code == 2


@pytest.mark.parametrize(
    "command",
    [
        ("backup",),
        ("check",),
        ("harden",),
        ("metrics",),
        ("notify",),
        ("points",),
        ("prune",),
        ("status",),
        ("verify",),
    ],
)
def test_missing_configuration_exits_with_4(command: tuple[str, ...]) -> None:
    assert CliRunner().invoke(app, [*command, "--config", "/nonexistent/drkit.yaml"]).exit_code == 4


def test_indenting_expands_tabs_and_replaces_control_characters() -> None:
    """PostgreSQL indents continuation lines with a tab."""
    assert indent_lines("failed\n\tIs it up?\x1b[31m", 2) == "  failed\n      Is it up?\N{REPLACEMENT CHARACTER}[31m"
