"""Destructive commands continue only with the cluster's name."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from drkit.cli.common import require_cluster_name
from drkit.common.errors import UsageError

CONSEQUENCE = "this deletes 3 servers"


@contextmanager
def terminal(typed: bytes) -> Iterator[int]:
    """Attach stdin and stderr to a pseudo-terminal with pending input, and yield the user's end of the terminal."""
    user, program = os.openpty()
    with (
        os.fdopen(user, "wb", buffering=0) as keyboard,
        os.fdopen(program) as stdin,
        os.fdopen(os.dup(program), "w") as stderr,
        pytest.MonkeyPatch.context() as patch,
    ):
        keyboard.write(typed)
        patch.setattr(sys, "stdin", stdin)
        patch.setattr(sys, "stderr", stderr)
        yield user


def test_the_prompt_shows_the_consequence_and_accepts_the_name(capsys: pytest.CaptureFixture[str]) -> None:
    """The prompt goes to the terminal and leaves stdout free for --json."""
    with terminal(b"docfast\n") as screen:
        require_cluster_name("docfast", confirmation="", consequence=CONSEQUENCE)
        os.write(sys.stderr.fileno(), b"END")
        output = b""
        while b"END" not in output:
            output += os.read(screen, 4096)
    assert CONSEQUENCE in output.decode()
    assert not capsys.readouterr().out


@pytest.mark.parametrize("typed", [b"yes\n", b"\n", b"\x04", b"Docfast\n"])
def test_any_other_answer_is_refused(typed: bytes) -> None:
    """Neither "yes", Enter, Ctrl-D nor a similar name confirms."""
    with terminal(typed), pytest.raises(UsageError, match="not confirmed"):
        require_cluster_name("docfast", confirmation="", consequence=CONSEQUENCE)


def test_scripts_need_the_option(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a terminal stdin is not read, so that a script never hangs at the prompt."""
    monkeypatch.setattr(sys, "stdin", io.StringIO("docfast\n"))
    with pytest.raises(UsageError, match=CONSEQUENCE) as refused:
        require_cluster_name("docfast", confirmation="", consequence=CONSEQUENCE)
    assert "--confirm docfast" in refused.value.hint
    with pytest.raises(UsageError, match="for cluster docfast, not staging"):
        require_cluster_name("docfast", confirmation="staging", consequence=CONSEQUENCE)
    require_cluster_name("docfast", confirmation="docfast", consequence=CONSEQUENCE)
