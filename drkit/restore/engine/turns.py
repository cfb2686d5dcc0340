"""Which steps run when: as soon as what they need is done, and there is room for them. Pure."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from drkit.restore.engine.action import Group
    from drkit.restore.engine.plan import Step

SIDE_BY_SIDE = 16
"""More than the number of cores, because most steps wait for another machine."""


def startable(
    steps: Sequence[Step], done: Collection[str], begun: Collection[str], groups: Mapping[str, Group]
) -> list[Step]:
    """Return the steps that can start now, in plan order.

    Args:
        done: the ids of the completed steps.
        running: the ids of the running steps.
        groups: the concurrency limits, by action.
    """
    step_groups = {step.id: groups[step.action] for step in steps if step.action in groups}
    busy = Counter(step_groups[step].name for step in begun if step in step_groups)
    free_slots = SIDE_BY_SIDE - len(begun)
    ready: list[Step] = []
    for step in steps:
        if step.id in done or step.id in begun or not set(step.needs) <= set(done):
            continue
        group = step_groups.get(step.id)
        if len(ready) >= free_slots:
            break
        if group is not None:
            if busy[group.name] >= group.at_once:
                continue
            busy[group.name] += 1
        ready.append(step)
    return ready


def lasting(steps: Sequence[Step], seconds: Mapping[str, float], groups: Mapping[str, Group]) -> float:
    """Return the total duration of the steps, in seconds, under the given concurrency limits.

    Steps that are missing from ``seconds`` take no time.
    """
    done: set[str] = set()
    ends: dict[str, float] = {}
    now = 0.0
    while True:
        ends |= {step.id: now + seconds.get(step.id, 0.0) for step in startable(steps, done, ends, groups)}
        if not ends:
            return round(now, 3)
        now = min(ends.values())
        done |= {step for step, end in ends.items() if end <= now}
        ends = {step: end for step, end in ends.items() if end > now}
