"""The objects that the API server refused, and whether a restore continues without the data that belongs to them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from pydantic import Field

from drkit.common.redaction import mask
from drkit.steps.step import RestoreContext, StepCall
from drkit.steps.step_results import StepResult

CONTINUE_HINT: Final = "fix the cause and continue with --resume, or go on without it: --resume --accept-data-loss"


class AppliedObjects(StepResult):
    """The result of a step that applies objects."""

    applied: int = 0
    excluded: int = 0
    refused: dict[str, str] = Field(default_factory=dict)
    """The reason for each refused object, by its ``--only`` selector."""


def refusal_lookup(context: RestoreContext) -> Callable[[str], str]:
    """Return a function from a selector to the reason why an earlier step could not apply that object, if any."""
    reasons = dict(pair for result in context.results_of(AppliedObjects) for pair in result.refused.items())
    # The journal masks secrets, even inside names.
    return lambda selector: (reasons.get(selector) or reasons.get(mask(selector), "")) if reasons else ""


def may_omit_data(call: StepCall, *, refused: bool) -> bool:
    """Return whether a rebuild continues without data that a step could not load.

    A refusal would meet every attempt. It stops only a strict restore, and one that is about to power off a cluster
    that still has the data.
    """
    request = call.context.request
    is_accepted = request.accept_failures and call.is_retry
    return is_accepted or (refused and not request.strict and not request.powers_off_after_loading)
