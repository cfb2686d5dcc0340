"""How far a restore is: a number and a sentence for each running step, and one line for each finished phase.

Steps run in parallel, so they are numbered as they start. A *phase* is all steps of one category.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from drkit.common.clock import Clock
from drkit.common.progress import Reporter
from drkit.common.text_format import format_duration
from drkit.steps.base import Step, StepCategory

_PHASES = {
    StepCategory.MACHINES: "preparing the machines",
    StepCategory.CLUSTER: "preparing the cluster",
    StepCategory.OBJECTS: "restoring the Kubernetes objects",
    StepCategory.DATA: "loading the data",
    StepCategory.VERIFICATION: "comparing with the backup",
    StepCategory.TRAFFIC: "moving the traffic",
}
_FIRST_REMINDER_SECONDS = 20.0
_LONGEST_SILENCE_SECONDS = 600.0


class RestoreProgress:
    """The progress of one attempt.

    Args:
        done: the ids of the steps that earlier attempts have completed.
    """

    def __init__(self, steps: Sequence[Step], done: Collection[str], reporter: Reporter, clock: Clock) -> None:
        self._reporter = reporter
        self._clock = clock

        self._total = len(steps)
        self._unfinished = {step.id: step for step in steps if step.id not in done}
        self._done_before = self._total - len(self._unfinished)
        self._numbers: dict[str, int] = {}

        self._started_at = clock.monotonic()
        self._reported_at = self._started_at
        self._silence = _FIRST_REMINDER_SECONDS

    def start(self, step: Step) -> str:
        """Give a step its number, and return a text such as ``step 17 of 49: install k3s (server-1)``."""
        self._numbers[step.id] = self._done_before + len(self._numbers) + 1
        return self._label(step)

    def _label(self, step: Step) -> str:
        sentence = step.describe()
        if step.subject not in sentence:
            sentence += f" ({step.subject})"

        return f"step {self._numbers[step.id]} of {self._total}: {sentence}"

    def finish(self, step: Step) -> None:
        """Report the end of the step's phase, if it was the last of it."""
        del self._unfinished[step.id]
        self._silence = _FIRST_REMINDER_SECONDS

        if any(other.category is step.category for other in self._unfinished.values()):
            return

        self._reported_at = self._clock.monotonic()
        elapsed = format_duration(self._reported_at - self._started_at)
        done = self._total - len(self._unfinished)
        self._reporter.note(f"{_PHASES[step.category]}: done after {elapsed} ({done} of {self._total} steps)")

    def remind(self, running: Collection[Step]) -> None:
        """After a silence, report the step that has been running longest. While none ends, the silences get longer."""
        now = self._clock.monotonic()
        if not running or now - self._reported_at < self._silence:
            return

        oldest = min(running, key=lambda step: self._numbers[step.id])
        others = f", and for {len(running) - 1} more" if len(running) > 1 else ""
        self._reporter.note(f"waiting for {self._label(oldest)}{others}")

        self._reported_at = now
        self._silence = min(2 * self._silence, _LONGEST_SILENCE_SECONDS)
