"""What released commits have stored and documented stays as it is, and today's drkit still understands it."""

import hashlib
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from drkit.cli.main import app
from tests.support import ROOT
from tests.support.command_lines import parse
from tests.support.stored_examples.contents import DIRECTORY

DRKIT = typer.main.get_command(app)
CHECKSUMS = DIRECTORY / "SHA256SUMS"
EARLIER_COMMANDS = re.findall(r"(?m)^\| `(drkit [^`]+)` \|", (ROOT / "CHANGELOG.md").read_text())


def test_every_example_has_its_recorded_checksum():
    files = [*DIRECTORY.rglob("*.tar.gz"), *DIRECTORY.rglob("*.txt")]
    present = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.relative_to(DIRECTORY)}" for file in files]

    assert sorted(present) == sorted(CHECKSUMS.read_text().splitlines())


def test_no_checksum_was_ever_changed_or_removed():
    history = subprocess.check_output(["git", "log", "--patch", "--format=", "--", CHECKSUMS], cwd=ROOT, text=True)
    ever_recorded = re.findall(r"(?m)^\+([0-9a-f]{64}  .*)", history)

    assert set(ever_recorded) <= set(CHECKSUMS.read_text().splitlines())


def is_understood(words):
    if words[1:] == ["--install-completion"]:  # parsing it would change the user's shell
        return any(words[1] in parameter.opts for parameter in DRKIT.params)

    try:
        parse(DRKIT, words)
    except typer.Exit:  # the line has asked for help, or for the version
        return True
    except typer.TyperException as error:
        return type(error).__name__ == "NoArgsIsHelpError"

    return True


def has_upgrade_step(words):
    for earlier in map(str.split, EARLIER_COMMANDS):
        command = [word for word in earlier if not word.startswith("--")]
        if words[: len(command)] == command and set(earlier) <= set(words):
            return True

    return False


@pytest.mark.parametrize("file", sorted(DIRECTORY.glob("command_lines/*")), ids=lambda file: file.stem)
def test_documented_command_lines_work_or_have_their_upgrade_step(file: Path):
    lines = [shlex.split(line) for line in file.read_text().splitlines()]

    assert len(lines) > 200
    assert [words for words in lines if not is_understood(words) and not has_upgrade_step(words)] == []


@pytest.mark.parametrize("line", EARLIER_COMMANDS)
def test_earlier_command_is_no_alias_and_points_to_the_changelog(line):
    result = CliRunner().invoke(app, line.split()[1:])

    assert result.exit_code == 2
    assert f"upgrade steps in {ROOT / 'CHANGELOG.md'}" in result.output
