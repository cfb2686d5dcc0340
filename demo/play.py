"""The demo runner, which times each step and records its result."""

from __future__ import annotations

import shlex
import shutil
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from demo.terminal import Terminal

KEPT = Path(__file__).resolve().parent.parent / "build"
"""HTML reports stay here after the cleanup. Git ignores the directory."""
NEVER_ENDED = "did not finish"


class ActFailed(Exception):
    """A step had an unexpected result."""


@dataclass
class Act:
    """One step of a demo, with its result and duration."""

    title: str
    proven: str = NEVER_ENDED
    ok: bool = False
    seconds: float = 0.0


class Stage(Protocol):
    """An environment in which drkit is configured."""

    def drkit(self, *arguments: str) -> int:
        """Run drkit with its output on the demo's stdout, and return the exit code."""
        ...


S = TypeVar("S", bound=Stage)


@dataclass
class Play(Generic[S]):
    """A running demo and the steps that it has started."""

    stage: S
    terminal: Terminal
    acts: list[Act]

    @contextmanager
    def act(self, title: str) -> Iterator[Act]:
        """Print a heading and time the block, which sets the step's result or raises ``StepFailed``."""
        step = Act(title)
        self.acts.append(step)
        self.terminal.heading(title)
        started = time.monotonic()
        try:
            yield step
            step.ok = True
        except ActFailed as error:
            step.proven = str(error)
            raise
        finally:
            step.seconds = time.monotonic() - started

    def keep(self, page: Path, name: str) -> None:
        """Copy an HTML report to a directory that survives the cleanup, and print its path."""
        KEPT.mkdir(exist_ok=True)
        shutil.copyfile(page, KEPT / name)
        self.terminal.line(f"HTML report: {KEPT / name}", "green")

    def drkit(self, *arguments: str, expected: int = 0, also: Collection[int] = ()) -> float:
        """Print and run a drkit command, and return its duration in seconds.

        Args:
            expected: the expected exit code.
            tolerated: other accepted exit codes, for results that depend on the machine's speed.

        Raises:
            StepFailed: the command exited with any other code.
        """
        command = shlex.join(["drkit", *arguments])
        self.terminal.command(command)
        started = time.monotonic()
        status = self.stage.drkit(*arguments)
        seconds = time.monotonic() - started
        if status != expected and status not in also:
            raise ActFailed(f"`{command}` exited with code {status}, expected {expected}")
        if expected:
            self.terminal.line(f"exit code {status}, as expected", "green")
        return seconds
