"""The critical path: the chain of steps, each needed by the next, that takes longest. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.restore.engine.plan import ordered

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.restore.engine.plan import Step


@dataclass(frozen=True)
class Path:
    """The ids of the slowest chain of dependent steps, and its duration."""

    steps: tuple[str, ...] = ()
    seconds: float = 0.0


def path(steps: Sequence[Step], seconds: Mapping[str, float]) -> Path:
    """Return the critical path, which bounds the duration of a restore however many steps run in parallel.

    Steps that are missing from ``seconds`` take no time.
    """
    ends: dict[str, float] = {}
    predecessors: dict[str, str] = {}
    for step in ordered(steps):
        last = max(step.needs, key=lambda need: ends[need], default="")
        predecessors[step.id] = last
        ends[step.id] = ends.get(last, 0.0) + seconds.get(step.id, 0.0)
    if not ends:
        return Path()
    current = max(ends, key=lambda step: ends[step])
    total = ends[current]
    chain = []
    while current:
        chain.append(current)
        current = predecessors[current]
    return Path(tuple(reversed(chain)), round(total, 3))
