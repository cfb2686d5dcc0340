"""The steps of a restore into a cluster that belong to no kind of source: nodes, gate, GitOps, hooks."""

from __future__ import annotations

from drkit.restore.gitops.plan import plan_for_rebuild, plan_for_running_cluster
from drkit.restore.rebuild.node_plan import plan_nodes
from drkit.restore.workloads.after_hooks import plan_after_hooks
from drkit.restore.workloads.gate_steps import plan_gate
from drkit.steps.plan_draft import PlanDraft


def plan_before_sources(draft: PlanDraft) -> None:
    """Add the steps that give the kinds of source a cluster to fill."""
    if draft.mode.is_rebuild:
        plan_nodes(draft)


def plan_after_sources(draft: PlanDraft) -> None:
    """Add the steps that keep pods and controllers from working against those of the kinds."""
    if not draft.policies.loads_data:
        return

    if draft.mode.is_rebuild:
        plan_for_rebuild(draft)
    else:
        plan_gate(draft)
        plan_for_running_cluster(draft)

    plan_after_hooks(draft)
