"""The objects that the API server refused.

A refused object does not stop a restore. The step records it in its result, where later steps look it up: to try it
again, or to explain why they cannot load its data.
"""

from __future__ import annotations

from collections.abc import Callable

from pydantic import Field

from drkit.common.redaction import mask
from drkit.steps.base import RestoreContext
from drkit.steps.results import StepResult


class AppliedObjects(StepResult):
    """The result of a step that applies objects."""

    unmasked = ("attempted",)

    applied: int = 0
    excluded: int = 0
    """The number of objects that the step left out on purpose, or left to a later step."""
    refused: dict[str, str] = Field(default_factory=dict)
    """The reason for each refused object, by its ``--only`` selector."""
    attempted: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """In an undo, the paths of the fields to revert in each object, by its selector. A missing object has none."""


def attempted_changes(context: RestoreContext) -> dict[str, tuple[str, ...]]:
    """Return ``AppliedObjects.attempted`` of all steps so far."""
    results = context.results_of(AppliedObjects)
    return {selector: paths for result in results for selector, paths in result.attempted.items()}


def refusal_lookup(context: RestoreContext) -> Callable[[str], str]:
    """Return a function that finds the reason why an earlier step could not apply an object.

    The function takes an ``ObjectEntry.selector``, such as ``manifests/shop/deployments.apps/web``. It returns an empty
    string if that object was not refused.
    """
    reasons: dict[str, str] = {}
    for result in context.results_of(AppliedObjects):
        reasons.update(result.refused)

    def find_reason(selector: str) -> str:
        if not reasons:
            return ""

        # After --resume, the results come from the journal, which masks secrets. If an object's name contains the text
        # of a secret, its selector is stored in the masked form.
        return reasons.get(selector) or reasons.get(mask(selector), "")

    return find_reason
