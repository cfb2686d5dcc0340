"""The demo runner, which times each step and records its result."""

from __future__ import annotations

import shlex
import shutil
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, Protocol, TypeVar

from drkit_lab.demo.terminal import Terminal

REPORT_DIRECTORY = Path.cwd() / "build"
"""HTML reports stay here after the cleanup. Git ignores the directory."""
UNFINISHED = "did not finish"


class StepFailed(Exception):
    """A step had an unexpected result."""


@dataclass
class Step:
    """One step of a demo, with its result and duration."""

    title: str
    result: str = UNFINISHED
    ok: bool = field(default=False, kw_only=True)
    seconds: float = 0.0


class DemoSite(Protocol):
    """An environment in which drkit is configured."""

    def drkit(self, *arguments: str) -> int:
        """Run drkit with its output on the demo's stdout, and return the exit code."""
        ...


SiteT = TypeVar("SiteT", bound=DemoSite)


@dataclass
class Demo(Generic[SiteT]):
    """A running demo and the steps that it has started."""

    site: SiteT
    terminal: Terminal
    steps: list[Step]

    @contextmanager
    def step(self, title: str) -> Iterator[Step]:
        """Print a heading and time the block, which sets the step's result or raises ``StepFailed``."""
        step = Step(title)
        self.steps.append(step)
        self.terminal.heading(title)

        started = time.monotonic()
        try:
            yield step
            step.ok = True
        except StepFailed as error:
            step.result = str(error)
            raise
        finally:
            step.seconds = time.monotonic() - started

    def save_report(self, page: Path, name: str) -> None:
        """Copy an HTML report to a directory that survives the cleanup, and print its path."""
        REPORT_DIRECTORY.mkdir(exist_ok=True)
        shutil.copyfile(page, REPORT_DIRECTORY / name)
        self.terminal.line(f"HTML report: {REPORT_DIRECTORY / name}", "bold")

    def drkit(self, *arguments: str, expected: int = 0, tolerated: Collection[int] = ()) -> float:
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
        exit_code = self.site.drkit(*arguments)
        seconds = time.monotonic() - started

        if exit_code != expected and exit_code not in tolerated:
            raise StepFailed(f"`{command}` exited with code {exit_code}, expected {expected}")
        if expected != 0:
            self.terminal.line(f"exit code {exit_code}, as expected", "bold")

        return seconds
