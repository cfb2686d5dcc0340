"""The question whether drkit may download database programs, which can come up in the middle of a command."""

from __future__ import annotations

import functools
import select
import sys
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from drkit.cli.common import is_interactive

P = ParamSpec("P")
R = TypeVar("R")

_ANSWERS = {"": True, "y": True, "yes": True, "n": False, "no": False}
_ANSWER_SECONDS = 300
"""A rebuild must go on, even if the user has left."""


def offers_downloads(command: Callable[P, R]) -> Callable[P, R]:
    """Decorate a command that may ask on a terminal, except with ``--json`` or ``--no-input``."""

    @functools.wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> R:
        if kwargs.get("as_json") or kwargs.get("no_input") or not is_interactive():
            return command(*args, **kwargs)

        from drkit.sources.downloads.consent import asking_with

        with asking_with(_ask):
            return command(*args, **kwargs)

    return run


def _ask(question: str) -> bool | None:
    import termios

    from drkit.common.progress import terminal_paused

    with terminal_paused():
        termios.tcflush(sys.stdin, termios.TCIFLUSH)  # an Enter that was typed earlier is no answer

        while line := _read_line(f"{question} [Y/n]: "):
            answer = line.strip().lower()
            if answer in _ANSWERS:
                return _ANSWERS[answer]

        print("no answer", file=sys.stderr)
        return None


def _read_line(prompt: str) -> str:
    """Poll, because Ctrl-C does not end the read of another thread than the main one."""
    from drkit.common.waiting import poll

    def has_input() -> bool:
        readable, _, _ = select.select([sys.stdin], [], [], 0)
        return bool(readable)

    print(prompt, end="", file=sys.stderr, flush=True)
    return sys.stdin.readline() if poll(has_input, seconds=_ANSWER_SECONDS, interval=0.1) else ""
