"""The objects that the API server refused."""

from __future__ import annotations

from collections.abc import Callable

from pydantic import Field

from drkit.common.redaction import mask
from drkit.steps.base import RestoreContext
from drkit.steps.results import StepResult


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
