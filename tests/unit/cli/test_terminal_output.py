"""Output is readable on a narrow terminal of any background color, and its commands can be copied."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
import termios
from contextlib import suppress
from pathlib import Path

import pytest
import typer.main

import drkit
from drkit.cli.main import app
from drkit.common.text_format import wrap_text
from drkit_lab.demo.terminal import _STYLES

_VERDICT = """
import os, sys
from drkit.cli.common import print_verdict
os.dup2(2, 1)
os.environ["NO_COLOR"] = sys.argv[1]
print_verdict("k3s: SAFE", "green")
"""
_EVERY_STYLE = """
from drkit.common.progress import make_reporter
with make_reporter() as reporter, reporter.task("size unknown"), reporter.task("size known") as task:
    task.update(1, 3)
    reporter.note("a note")
    reporter.warn("a warning")
    reporter._progress.refresh()
"""


def on_terminal(*arguments: str, columns: int = 80) -> str:
    """Run Python with only stderr on a terminal, and return what that shows."""
    terminal, device = pty.openpty()
    termios.tcsetwinsize(device, (24, columns))
    env = {"TERM": "xterm-256color", "COLORTERM": "truecolor", "XDG_STATE_HOME": os.environ["XDG_STATE_HOME"]}
    screen = b""
    with subprocess.Popen([sys.executable, *arguments], env=env, stdout=subprocess.DEVNULL, stderr=device):
        os.close(device)
        with os.fdopen(terminal, "rb", buffering=0) as stream, suppress(OSError):  # Linux reports the end as EIO
            while block := stream.read(4096):
                screen += block
    return screen.decode()


def sources_matching(pattern: str) -> list[str]:
    package = Path(drkit.__file__).parent
    return [str(file.relative_to(package)) for file in package.rglob("*.py") if re.search(pattern, file.read_text())]


def test_only_style_of_progress_is_bold() -> None:
    screen = on_terminal("-c", _EVERY_STYLE)
    assert "━" in screen
    assert set(re.findall(r"\x1b\[([\d;]*)m", screen)) == {"0", "1"}
    # pg_restore.py only removes the colors of that program's messages.
    styled = sources_matching(r"(from|import) rich\b|\\x1b|\\033|secho|typer\.style")
    assert sorted(styled) == ["cli/common.py", "common/progress.py", "sources/postgres/load/pg_restore.py"]


@pytest.mark.parametrize(("no_color", "codes"), [("", {"0", "1", "32"}), ("1", set())])
def test_verdict_has_a_color_of_the_terminal(no_color: str, codes: set[str]) -> None:
    screen = on_terminal("-c", _VERDICT, no_color)
    assert "k3s: SAFE" in screen
    assert set(re.findall(r"\x1b\[([\d;]*)m", screen)) == codes


def test_demo_adds_only_red() -> None:
    assert set(_STYLES.values()) == {"1", "1;31"}


def test_error_is_wrapped_on_a_terminal_but_not_in_a_pipe() -> None:
    arguments = ["-m", "drkit", "restore", "--to", "a", "--resume", "--only", "database"]
    lines = on_terminal(*arguments, columns=40).splitlines()
    assert max(map(len, lines)) <= 40
    env = {**os.environ, "COLUMNS": "40"}
    piped = subprocess.run([sys.executable, *arguments], env=env, capture_output=True, text=True, check=False)
    assert piped.stderr == " ".join(line.strip() for line in lines) + "\n"


@pytest.mark.parametrize(
    "command",
    [
        *(f"drkit {name} --config my.yaml" for name in vars(typer.main.get_command(app))["commands"]),
        """kubectl patch deployment a -p '{"spec": {"replicas": 1, "paused": false}}'""",
        "ssh-keygen -q -t ed25519 -N '' -f backup-key",
        "run: create database shop owner app",
        "in other words: ALTER SUBSCRIPTION orders ENABLE",
        "in other words: select pg_terminate_backend(PID)",
        "targets: {spare: {servers: [{name: k3s-1, address: 198.51.100.7}]}}",
        "--confirm shop",
    ],
)
def test_wrapping_keeps_a_command_on_one_line(command: str) -> None:
    text = f"hint: first fix the cause and then {command}; afterwards do something else that takes many words"
    command = command.removeprefix("run: ").removeprefix("in other words: ")
    for width in range(20, 100):
        lines = wrap_text(text, width).splitlines()
        assert any(command in line for line in lines)
        assert all(len(line) <= width or line.strip(" ;") == command for line in lines)
        assert " ".join(lines).split() == text.split()


def test_no_message_abbreviates_a_drkit_command() -> None:
    assert sources_matching(r"drkit [a-z ]+ (…|\.\.\.) --") == []
