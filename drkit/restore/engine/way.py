"""``Way``: what one way back, such as a move or a repair, adds to the engine's plan of a plain restore."""

from typing import ClassVar

from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.select_sources import Selection, SourceSelector
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest
from drkit.steps.survey import Survey


class Way:
    """A plain restore. Each other way back derives from it, in its own directory, so the engine imports none."""

    operation: ClassVar[Operation] = Operation.RESTORE

    def look(self, backups: Backups, request: RestoreRequest, survey: Survey) -> tuple[RestoreRequest, Survey]:  # noqa: ARG002 - for subclasses
        """Return the request with its points or its target chosen, and what was found. Change nothing."""
        return request, survey

    def select(self, selector: SourceSelector) -> Selection:
        """Return the backups that the plan may read."""
        return selector.select()

    def plan_before_sources(self, draft: PlanDraft) -> None:
        """Add the steps that give the kinds of source a cluster to fill."""

    def plan_after_sources(self, draft: PlanDraft) -> None:
        """Rearrange the steps of the kinds, and add further ones."""


class Extraction(Way):
    """Reads backups, and writes only to this machine."""

    operation = Operation.EXTRACT


RESTORE = Way()
EXTRACTION = Extraction()
