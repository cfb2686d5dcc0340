"""Resuming workloads while volumes are still loading.

A rebuild suspends the workloads that need restored data. Volumes can take hours, so they load in the background.
``ResumeReadyWorkloads`` runs once when all other data is restored, and again after each volume. The users of a volume
that is still loading stay suspended, and so do the controllers that could start them.

A source is *given up* if the restore goes on without it, as after a failed load. Its users stay suspended until a later
restore loads it.
"""

from __future__ import annotations

from drkit.common.values import Ref
from drkit.sources.k3s.restore import cluster_api
from drkit.sources.k3s.restore.node_steps import ResumedWorkloads
from drkit.steps.base import ConcurrencyLimit, Step, StepCall, StepCategory
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.admin_api import admin_api


def plan_early_resume(draft: PlanDraft, claim: Ref, loaded: str) -> None:
    """Add the steps that resume a claim's workloads once it is loaded, and all others without waiting for that.

    Args:
        loaded: the id of the step that loads the claim.
    """
    # One step resumes the other workloads, however many claims load in the background.
    if not draft.steps[RestorePhase.EARLY_RESUME]:
        draft.add(RestorePhase.EARLY_RESUME, ResumeReadyWorkloads())

    draft.add(RestorePhase.BACKGROUND_RESUME, ResumeReadyWorkloads(claim=claim), loaded)


class ResumeReadyWorkloads(Step):
    """Resumes every workload that has all its data by now. ``ResumeWorkloads`` follows, and reports the others."""

    action = "resume-ready"
    category = StepCategory.OBJECTS
    limit = ConcurrencyLimit("resume", 1)

    claim: Ref | None = None
    """The claim whose load precedes the step; None for the step that waits for no volume. It only names the step."""

    @property
    def subject(self) -> str:
        return str(self.claim or "")

    def describe(self) -> str:
        if self.claim:
            return "resume the workloads that were waiting only for this volume"
        return "resume the workloads that need none of the volumes that are still loading"

    def run(self, call: StepCall) -> ResumedWorkloads:
        api = admin_api(call)
        context = call.context

        # Another thread may give up a load between these two lines. In this order the load is then in both results.
        # In the other order it would be in neither, and its workloads would start without their data.
        loading = context.loading()
        given_up = context.given_up

        waiting = cluster_api.find_waiting_for_loads(api, loading.values())
        reasons_to_wait = dict.fromkeys(waiting, "a volume is loading")
        if given_up:
            reasons_to_wait |= cluster_api.withhold_workloads(api, context.data_locations(), given_up)

        outcome = cluster_api.resume_workloads(api, reasons_to_wait)
        return ResumedWorkloads(resumed=outcome.resumed)
