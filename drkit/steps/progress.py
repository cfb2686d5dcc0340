"""How far a restore is: a number and a sentence for each running step, and one line for each finished phase.

Steps run in parallel, so they are numbered as they start. A *phase* is all steps of one category.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from drkit.common.clock import Clock
from drkit.common.phases import Reminders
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


class RestoreProgress:
    """The progress of one attempt.

    Args:
        done: the ids of the steps that earlier attempts have completed.
    """

    def __init__(self, steps: Sequence[Step], done: Collection[str], reporter: Reporter, clock: Clock) -> None:
        self._reminders = Reminders(reporter, clock)
        self._clock = clock

        self._total = len(steps)
        self._unfinished = {step.id: step for step in steps if step.id not in done}
        self._done_before = self._total - len(self._unfinished)
        self._numbers: dict[str, int] = {}

        self._started_at = clock.monotonic()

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
        """Report the end of the step's phase, if it was the last of it. A plan of one step has no phases."""
        del self._unfinished[step.id]
        self._reminders.reset_interval()

        phase_continues = any(other.category is step.category for other in self._unfinished.values())
        if phase_continues or self._total == 1:
            return

        elapsed = format_duration(self._clock.monotonic() - self._started_at)
        done = self._total - len(self._unfinished)
        self._reminders.note(f"{_PHASES[step.category]}: done after {elapsed} ({done} of {self._total} steps)")

    def remind(self, running: Collection[Step]) -> None:
        """After a silence, report the step that has been running longest."""
        oldest_first = sorted(running, key=lambda step: self._numbers[step.id])
        self._reminders.remind([self._label(step) for step in oldest_first])
