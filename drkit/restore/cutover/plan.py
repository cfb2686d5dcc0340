"""Plan the steps that move traffic once the old cluster is off. They follow from the recorded public names."""

from __future__ import annotations

from typing import NamedTuple

from drkit.restore.cutover.check_names import CheckPublicNames
from drkit.restore.cutover.move_balancers import MoveBalancer
from drkit.restore.cutover.site_health import CheckHealth
from drkit.restore.cutover.update_dns import UpdateDns
from drkit.steps.base import Step
from drkit.steps.plan_draft import PlanDraft
from drkit.target.traffic.moves import TrafficPlan


class CutoverSteps(NamedTuple):
    """The three stages of a cutover, in their order. Each may be empty."""

    serving: list[Step]
    """Move the load balancers, and check the health URLs."""
    dns: list[Step]
    comparison: list[Step]


def plan_cutover(draft: PlanDraft) -> CutoverSteps:
    """Return the steps, and note in the draft how each name moves."""
    traffic = TrafficPlan(draft.topology, draft.target)
    for line in traffic.describe():
        draft.note(line)
    for step, hint in traffic.manual_steps():
        draft.require_by_hand(step, hint)

    serving: list[Step] = []
    if traffic.moves_balancers:
        serving.append(MoveBalancer())
    if draft.config.health:
        serving.append(CheckHealth(through_balancer=bool(serving), needs=tuple(step.id for step in serving)))

    has_recorded_names = any(name.entrances or name.problem for name in traffic.recorded.names)
    return CutoverSteps(
        serving=serving,
        dns=[UpdateDns()] if traffic.changeable_names() else [],
        comparison=[CheckPublicNames()] if has_recorded_names else [],
    )
