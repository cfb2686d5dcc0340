"""Run a program on a terminal, and answer its questions."""

from __future__ import annotations

import os
import pty
import select
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

Answers = Sequence[tuple[str, str | Callable[[str], str]]]
"""A part of each question with its answer, in the order in which they are asked. A function gets the screen."""
_SILENCE_SECONDS = 600


def converse(argv: Sequence[str], answers: Answers, env: Mapping[str, str] | None = None) -> tuple[int, str]:
    """Return the exit code and the screen. Fail unless the program asks exactly these questions."""
    terminal, device = pty.openpty()
    screen = ""
    pending = ""
    remaining = list(answers)

    with (
        subprocess.Popen(argv, env=env, stdin=device, stdout=device, stderr=device, start_new_session=True) as child,
        os.fdopen(terminal, "r+b", buffering=0) as stream,
        suppress(OSError),  # Linux reports the end as EIO
    ):
        os.close(device)
        while select.select([stream], [], [], _SILENCE_SECONDS)[0]:
            block = stream.read(4096).decode(errors="replace")
            print(block, end="", flush=True)  # noqa: T201 - shown if the test fails
            screen = screen + block
            pending = pending + block

            if remaining:
                question, answer = remaining[0]
                is_asked = question in pending and pending.endswith(": ")
                if is_asked:
                    del remaining[0]
                    text = answer(screen) if callable(answer) else answer
                    stream.write(f"{text}\n".encode())
                    pending = ""

        child.kill()

    assert not remaining, f"not asked: {remaining[0][0]}\n{screen}"
    return child.returncode, screen.replace("\r\n", "\n")
