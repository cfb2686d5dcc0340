"""Plan the steps that move traffic once the old cluster is off. They follow from the recorded public names."""

from __future__ import annotations

from typing import NamedTuple

from drkit.restore.cutover.check_names import CheckPublicNames
from drkit.restore.cutover.move_balancers import CheckBalancers, MoveBalancer
from drkit.restore.cutover.update_dns import UpdateDns
from drkit.steps.base import Step
from drkit.steps.plan_draft import PlanDraft
from drkit.target.traffic.moves import TrafficPlan


class CutoverSteps(NamedTuple):
    """The three stages of a cutover, in their order. Each may be empty."""

    balancers: list[Step]
    dns: list[Step]
    comparison: list[Step]
    """Only these look at the sites, so that no site can hold back another."""


def plan_cutover(draft: PlanDraft) -> CutoverSteps:
    """Return the steps, and note in the draft how each name moves."""
    traffic = TrafficPlan(draft.topology, draft.target)
    for line in traffic.describe():
        draft.note(line)
    for step, hint in traffic.manual_steps():
        draft.require_by_hand(step, hint)

    steps = CutoverSteps(balancers=[], dns=[], comparison=[])
    if traffic.moves_balancers:
        steps.balancers.append(MoveBalancer())
        steps.comparison.append(CheckBalancers())
    if traffic.changeable_names():
        steps.dns.append(UpdateDns())
    if draft.config.health or any(name.entrances or name.problem for name in traffic.recorded.names):
        steps.comparison.append(CheckPublicNames())

    return steps
