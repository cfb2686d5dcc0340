"""How long a plan is likely to take, by what earlier restores took here. Pure; ``remembered`` reads them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Any

from drkit.errors import PreflightFailed
from drkit.restore.engine import journal, report
from drkit.restore.engine import plan as plans
from drkit.restore.engine.critical import Path, path
from drkit.restore.engine.turns import lasting

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.restore.engine.action import Group
    from drkit.restore.engine.journal import History
    from drkit.restore.engine.plan import Step

_NEAREST = 5
"""An estimate is the median of this many earlier runs: the closest in size, then the newest."""
_SMALL = 16_000_000
"""Below this size, fixed costs dominate the duration of a step."""
_JOURNALS = 20


@dataclass(frozen=True)
class Sample:
    """The duration of an earlier run of a step, and its size in bytes (0 if it has none)."""

    action: str
    size: int
    seconds: float


@dataclass(frozen=True)
class Estimate:
    """The expected seconds for each step and for the plan. Steps without samples count as zero."""

    steps: Mapping[str, float]
    seconds: float
    path: Path
    unknown: tuple[str, ...]
    """Actions that were never run on this machine."""

    def as_json(self) -> dict[str, Any]:
        return {
            "seconds": self.seconds,
            "critical_path": list(self.path.steps),
            "steps": dict(self.steps),
            "never_run": list(self.unknown),
        }


def of(steps: Sequence[Step], samples: Sequence[Sample], groups: Mapping[str, Group]) -> Estimate:
    """Estimate the duration of a plan.

    Args:
        samples: durations from earlier restores, newest first.
        groups: the concurrency limits, by action.
    """
    durations = {step.id: seconds for step in steps if (seconds := _step(step, samples)) is not None}
    unknown = dict.fromkeys(step.action for step in steps if step.id not in durations)
    return Estimate(durations, lasting(steps, durations, groups), path(steps, durations), tuple(unknown))


def _step(step: Step, samples: Iterable[Sample]) -> float | None:
    size = _effective(step.details.get("size", 0))
    nearest = sorted(
        (sample for sample in samples if sample.action == step.action),
        key=lambda sample: abs(math.log(_effective(sample.size) / size)),
    )[:_NEAREST]
    if not nearest:
        return None
    return round(median(sample.seconds * size / _effective(sample.size) for sample in nearest), 3)


def _effective(size: int) -> int:
    return max(size, _SMALL)


def samples(histories: Iterable[History]) -> list[Sample]:
    """Return the step durations of earlier restores, except steps that needed more than one attempt."""
    collected = []
    for history in histories:
        try:
            restore_plan = plans.from_json(history.plan)
        except PreflightFailed:
            continue
        if not history.attempts:
            continue
        result = report.of(restore_plan, history, "")
        retried = {run.id for run in result.cut_short}
        sizes = {step.id: int(step.details.get("size", 0)) for step in restore_plan.steps}
        collected += [Sample(run.action, sizes[run.id], run.seconds) for run in result.steps if run.id not in retried]
    return collected


def remembered() -> list[Sample]:
    """Return samples from the latest restores on this machine, across all targets."""
    histories = (journal.read(entry) for entry in journal.recent(_JOURNALS))
    return samples(history for history in histories if history is not None)
