"""Look when you act: the rule that makes a wrong diagnosis harmless.

A plan is made from what drkit has seen, and that may be wrong or outdated when a step runs. So a step that changes a
living system declares its *stakes*: what it overwrites or abandons. Just before each run of the step, the executor has
each stake look at that thing again. What is newer than the backup is then saved or carried over, or the step refuses.

A step without a stake cannot write to a living system. It gets a read-only client for the API of a running cluster,
and ``require_stake`` keeps it from that cluster's nodes and machines.
"""

from drkit.common.errors import PreflightFailed
from drkit.steps.base import StepCall
from drkit.steps.results import StepResult


class PlanIsObsolete(PreflightFailed):
    """The plan would replace something that works again, or cause a loss that it has not named."""

    def __init__(self, message: str) -> None:
        super().__init__(message, explains_resume=True)


def run_secured(call: StepCall) -> StepResult:
    """Secure a step's stakes, and run it. No other function runs a step."""
    for stake in call.step.stakes:
        stake.secure(call)

    return call.step.run(call) or StepResult()


def require_stake(call: StepCall) -> None:
    """Raise unless the step may change a living system. That is a fault of drkit, and not of its user."""
    if not call.step.stakes:
        raise PermissionError(f"the step {call.step.id} would change a living system, but declares no stake")
