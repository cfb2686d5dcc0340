"""When a drill's faults and cluster events happened, and whether the expected events occurred. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.record import ACKNOWLEDGED, CONFIRMED, NOTHING_LEFT, SENT, UNCONFIRMED, UNDOING, UNDONE
from drkit.drill.verdict import FaultSeen

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.drill.record import Phase
    from drkit.drill.values import Drill


@dataclass(frozen=True)
class Faults:
    """The course of a drill's faults.

    Attributes:
        observed: the times of each fault, in the drill's order.
        unconfirmed: a message for each fault that was not confirmed.
        ended_early: the confirmed faults that were no longer active when they were reverted.
        revert_starts: when each revert of a lasting fault began, in ascending order.
    """

    seen: tuple[FaultSeen, ...]
    unconfirmed: tuple[str, ...]
    vanished: tuple[str, ...]
    undoing: tuple[float, ...]

    @property
    def first(self) -> float | None:
        return min(self._sent, default=None)

    @property
    def undone(self) -> float | None:
        return max((fault.undone for fault in self.seen if fault.undone is not None), default=None)

    def before(self, at: float) -> float | None:
        """Return when the last fault up to time ``at`` was sent."""
        return max((sent for sent in self._sent if sent <= at), default=None)

    @property
    def _sent(self) -> list[float]:
        return [fault.sent for fault in self.seen if fault.sent is not None]


def faults(drill: Drill, phases: Sequence[Phase]) -> Faults:
    """Return the course of the drill's faults. ``phases`` must be in chronological order."""
    results, unconfirmed, ended_early, revert_starts = [], [], [], []
    for number, injection in enumerate(drill.injections):
        by_phase: dict[str, Phase] = {}
        for phase in phases:
            if phase.injection == number:
                by_phase.setdefault(phase.phase, phase)
        name = f"{injection.fault} of {injection.target}"
        if UNCONFIRMED in by_phase:
            unconfirmed.append(_because(f"{name} was not confirmed", by_phase[UNCONFIRMED].said))
        elif CONFIRMED not in by_phase:
            unconfirmed.append(f"{name} was {'sent and never confirmed' if SENT in by_phase else 'never sent'}")
        if CONFIRMED in by_phase and UNDONE in by_phase and by_phase[UNDONE].said == NOTHING_LEFT:
            ended_early.append(name)
        if UNDOING in by_phase and injection.lasts > 0:
            revert_starts.append(by_phase[UNDOING].at)
        message = next((by_phase[step].said for step in (UNCONFIRMED, CONFIRMED, ACKNOWLEDGED) if step in by_phase), "")
        sent, acknowledged, observed, reverted = (
            by_phase[step].at if step in by_phase else None for step in (SENT, ACKNOWLEDGED, CONFIRMED, UNDONE)
        )
        results.append(FaultSeen(injection.fault, injection.target, sent, acknowledged, observed, reverted, message))
    return Faults(tuple(results), tuple(unconfirmed), tuple(ended_early), tuple(sorted(revert_starts)))


def _because(what: str, why: str) -> str:
    return f"{what}: {why}" if why else what
