"""Going on after a step that the user has done by hand: ``--resume --done STEP``.

drkit may be wrong about k3s or Hetzner, and would then fail in the same way in every attempt. It does not check what
the user has done, so the restore exits with 3.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping

from drkit.common.errors import DrkitError, UsageError
from drkit.steps.base import RestorePlan, StepCall
from drkit.steps.restore_summaries import RunStatus
from drkit.steps.results import DoneByHand, StepResult


def check_done(plan: RestorePlan, statuses: Mapping[str, RunStatus]) -> None:
    """Raise ``UsageError`` unless ``--done`` names only unfinished steps that the user can take over.

    Args:
        statuses: the latest status of each step that was started.
    """
    unfinished = {step.id: step for step in plan.steps if statuses.get(step.id, RunStatus.DONE) is not RunStatus.DONE}

    for step_id in plan.request.done:
        if step_id not in unfinished:
            names = ", ".join(map(shlex.quote, unfinished)) or "there is none"
            raise UsageError(f"--done {step_id}: expected a step that has failed or was interrupted: {names}")

        if plan.policies.isolates_workloads:
            raise UsageError("--done: a rehearsal proves only what drkit does itself")
        if instead := unfinished[step_id].instead_of_done:
            raise UsageError(f"--done {step_id}: drkit cannot skip this step", instead)


def run_unless_done(call: StepCall, run: Callable[[], StepResult]) -> StepResult:
    """Return the result of ``run``, unless the user has done the step. If it fails, name the ways on in the hint."""
    step = call.step
    if call.context.is_done_by_hand(step):
        call.partial(step.id, reason="done by hand, and not checked", retry=f"make sure of it: {step.describe()}")
        return DoneByHand(unverified=bool(step.source))

    try:
        return run()
    except DrkitError as error:
        plan = call.context.plan
        if plan.can_resume_after(error) and not (plan.policies.isolates_workloads or error.explains_resume):
            error.add_hint(_ways_on(call))
        raise


def _ways_on(call: StepCall) -> str:
    step = call.step

    lines = [f"the step has to {step.describe()}"]
    if not step.instead_of_done:
        lines.append(f"if you do that by hand: {call.context.plan.resume_command} --done {shlex.quote(step.id)}")
    if step.other_way and not call.context.survey.repair:
        lines.append(f"another way: {step.other_way}")

    return "\n".join(lines)
