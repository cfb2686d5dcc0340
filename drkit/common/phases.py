"""How far a long command is: a number and a sentence for each running step, and one line for each finished phase.

The end of a single step is shown only with ``--verbose``, or if it fails. JSON logs have every step.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Self

from drkit.common.clock import Clock, SystemClock
from drkit.common.progress import Reporter, Task
from drkit.common.text_format import format_duration, printable, shorten
from drkit.common.waiting import present_reason

_FIRST_REMINDER_SECONDS = 20.0
_LONGEST_SILENCE_SECONDS = 600.0
_POLL_SECONDS = 1.0
_MAX_REASON_CHARACTERS = 300


class Reminders:
    """Says after a silence what the command is waiting for. While no step ends, the silences get longer."""

    def __init__(self, reporter: Reporter, clock: Clock) -> None:
        self._reporter = reporter
        self._clock = clock
        self._reported_at = clock.monotonic()
        self._silence = _FIRST_REMINDER_SECONDS

    def note(self, text: str) -> None:
        """Report a line, which ends the silence."""
        self._reported_at = self._clock.monotonic()
        self._reporter.note(text)

    def reset_interval(self) -> None:
        """Return to the shortest silence, because a step has ended."""
        self._silence = _FIRST_REMINDER_SECONDS

    def remind(self, running: Sequence[str]) -> None:
        """Name the first of the running steps, and the reason of a wait, if that is due."""
        if not running or self._clock.monotonic() - self._reported_at < self._silence:
            return

        oldest, *others = running
        suffix = f", and for {len(others)} more" if others else ""
        reason = printable(shorten(present_reason(), _MAX_REASON_CHARACTERS))
        self.note(f"waiting for {oldest}{suffix}" + (f" (pending: {reason})" if reason else ""))
        self._silence = min(2 * self._silence, _LONGEST_SILENCE_SECONDS)


class Phase:
    """A known number of steps, which may run in several threads during a ``with`` block.

    The block ends with a line such as ``checking the vaults: done in 1.5 s (2 of 2 steps)``. There is none if no step
    has run, or if the block raises.
    """

    def __init__(self, reporter: Reporter, title: str, total: int, clock: Clock | None = None) -> None:
        self._reporter = reporter
        self._title = title
        self._total = total
        self._clock = clock or SystemClock()

        self._numbers = itertools.count(1)
        self._running: list[str] = []
        self._done: list[str] = []
        self._failed: dict[str, str] = {}
        """The label of each failed step, by its sentence."""

        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._keep_reminding, name="reminders", daemon=True)

    def __enter__(self) -> Self:
        self._started_at = self._clock.monotonic()
        self._reminders = Reminders(self._reporter, self._clock)
        self._thread.start()
        return self

    def __exit__(self, error_class: type[BaseException] | None, *_: object) -> None:
        self._ended.set()
        self._thread.join()

        if error_class is not None:
            return

        elapsed = format_duration(self._clock.monotonic() - self._started_at)
        if self._failed:
            self._reporter.note(f"{self._title}: ended after {elapsed}; failed steps: {len(self._failed)}")
        elif self._done:
            count = f" ({len(self._done)} of {self._total} steps)" if self._total > 1 else ""
            self._reporter.note(f"{self._title}: done in {elapsed}{count}")

    @contextmanager
    def step(self, name: str, sentence: str) -> Iterator[Task]:
        """Report a step during the block.

        Args:
            name: the task's name in logs.
            sentence: follows "step 2 of 7: ". A step with the sentence of a failed one is its next attempt.
        """
        label = self._failed.pop(sentence, None) or f"step {next(self._numbers)} of {self._total}: {sentence}"
        with self._run(name, sentence, label) as task:
            yield task

        self._done.append(label)

    def extra_step(self, name: str, label: str) -> AbstractContextManager[Task]:
        """Report work that is not counted, because its amount is not known before. ``label`` follows "waiting for"."""
        return self._run(name, sentence=label, label=label)

    @contextmanager
    def _run(self, name: str, sentence: str, label: str) -> Iterator[Task]:
        self._running.append(label)
        try:
            with self._reporter.task(name, step=label) as task:
                yield task
        except BaseException:
            self._failed[sentence] = label
            raise
        finally:
            self._running.remove(label)
            self._reminders.reset_interval()

    def _keep_reminding(self) -> None:
        with suppress(OSError):  # a closed stderr
            while not self._ended.wait(_POLL_SECONDS):
                self._reminders.remind(self._running.copy())
