"""Checks side by side, each with an end to its patience: one that hangs does not keep the others."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit import process
from drkit.checks.result import Look, Result, Seen
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Iterable

_AT_ONCE = 12


@dataclass
class Begun:
    """A check that was submitted to the runner."""

    look: Look
    result: Result | None = None
    began: float = 0.0
    """Monotonic time."""
    running: threading.Event = field(default_factory=threading.Event)
    done: threading.Event = field(default_factory=threading.Event)

    def end(self) -> Result:
        """Wait for the result. After a timeout, the thread is abandoned and runs until drkit exits."""
        self.running.wait()
        self.done.wait(max(0.0, self.began + self.look.seconds - time.monotonic()))
        if self.result is not None:
            return self.result
        message = f"no answer within {self.look.seconds:.0f} s"
        hint = "check the host and the network connection, then try again"
        if self.look.warns:
            return Result(self.look.what, ok=True, said=message, hint=hint, warning=True)
        return Result(self.look.what, ok=False, said=message, hint=hint, exit_code=self.look.late_code)


class Together:
    """Runs a limited number of checks at a time, each in its own thread."""

    def __init__(self) -> None:
        self._places = threading.Semaphore(_AT_ONCE)

    def begin(self, looks: Iterable[Look]) -> list[Begun]:
        started = [Begun(check) for check in looks]
        for check in started:
            threading.Thread(target=self._run, args=(check,), name=check.look.what, daemon=True).start()
        return started

    def _run(self, begun: Begun) -> None:
        with self._places:
            begun.began = time.monotonic()
            begun.running.set()
            # A hanging check releases its slot when it times out.
            timer = threading.Timer(begun.look.seconds, self._places.release)
            timer.daemon = True
            timer.start()
            begun.result = tried(begun.look)
            begun.done.set()
            if timer.is_alive():
                timer.cancel()
            else:
                self._places.acquire()


def tried(look: Look) -> Result:
    """Run a check in the current thread and convert expected errors to a result."""
    try:
        note = look.action()
    except DrkitError as error:
        return _wrong(look, error)
    except (process.DeadlineExceeded, OSError) as error:
        return _wrong(look, DrkitError(str(error)))
    if isinstance(note, str):
        note = Seen(note)
    return Result(look.what, ok=True, said=note.said, hint=note.hint, warning=note.warning, skipped=note.skipped)


def _wrong(look: Look, error: DrkitError) -> Result:
    if look.warns:
        return Result(look.what, ok=True, said=error.message, hint=error.hint, warning=True)
    return Result(look.what, ok=False, said=error.message, hint=error.hint, exit_code=error.exit_code)
