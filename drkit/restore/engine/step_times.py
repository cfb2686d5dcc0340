"""How long the steps of a restore take, and when each step of a plan would therefore end.

The defaults are cautious guesses.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Mapping

from drkit.common.values import Value
from drkit.steps.base import RestorePlan, Step, StepCategory
from drkit.steps.executor import ready_steps

_DEFAULT_SECONDS = 10.0
_DEFAULT_SETUP_SECONDS = 20.0
"""For a step that prepares the machines or the cluster."""
DEFAULT_BYTES_PER_SECOND = 15e6
"""For each of several loads at once. It includes reading files back, and building indexes."""
_MIN_MEASURED_BYTES = 100e6
"""A smaller load spends most of its time on starting, and so shows no rate."""


class StepTimes(Value):
    """What one restore has measured, by the action of the steps. Any other action gets the defaults."""

    seconds: dict[str, float] = {}
    """The median duration of the steps that load little or no data."""
    bytes_per_second: dict[str, float] = {}
    """The rate of a single load."""

    @classmethod
    def measure(cls, plan: RestorePlan, durations: Mapping[str, float]) -> StepTimes:
        """Return the times of a finished restore, from the seconds that each step took, by its id."""
        sizes = plan.load_sizes
        small: dict[str, list[str]] = defaultdict(list)
        large: dict[str, list[str]] = defaultdict(list)

        for step in plan.steps:
            if durations.get(step.id):
                group = large if sizes.get(step.id, 0) >= _MIN_MEASURED_BYTES else small
                group[step.action].append(step.id)

        def median_seconds(ids: list[str]) -> float:
            return round(statistics.median(durations[step_id] for step_id in ids), 1)

        def rate(ids: list[str]) -> float:
            return round(sum(sizes[step_id] for step_id in ids) / sum(durations[step_id] for step_id in ids))

        return cls(
            seconds={action: median_seconds(ids) for action, ids in small.items()},
            bytes_per_second={action: rate(ids) for action, ids in large.items()},
        )

    def assumes_rate(self, plan: RestorePlan) -> bool:
        """Return whether a plan has a large load for which no rate was measured."""
        sizes = plan.load_sizes
        large_loads = [step for step in plan.steps if sizes.get(step.id, 0) >= _MIN_MEASURED_BYTES]
        return any(step.action not in self.bytes_per_second for step in large_loads)

    def duration(self, step: Step, size: int) -> float:
        """Return the seconds that a step takes if it loads ``size`` bytes."""
        is_setup = step.category in {StepCategory.MACHINES, StepCategory.CLUSTER}
        at_least = self.seconds.get(step.action, _DEFAULT_SETUP_SECONDS if is_setup else _DEFAULT_SECONDS)

        return max(at_least, size / self.bytes_per_second.get(step.action, DEFAULT_BYTES_PER_SECOND))

    def simulate(self, plan: RestorePlan) -> dict[str, float]:
        """Return the second at which each step ends, by its id, with the order and the limits of the executor.

        A step that may start while volumes load is taken to do so, unless the old cluster runs until they are loaded.
        """
        sizes = plan.load_sizes
        waiting = list(plan.steps)
        if plan.request.powers_off_after_loading:
            waiting = [step.replace(needs=step.needs + step.awaits) for step in waiting]

        now = 0.0
        ends: dict[str, float] = {}
        done: set[str] = set()
        running: list[Step] = []

        while waiting:
            for step in ready_steps(waiting, done, running):
                ends[step.id] = now + self.duration(step, sizes.get(step.id, 0))
                running.append(step)
                waiting = [other for other in waiting if other is not step]

            now = min(ends[step.id] for step in running)
            done.update(step.id for step in running if ends[step.id] == now)
            running = [step for step in running if step.id not in done]

        return ends
