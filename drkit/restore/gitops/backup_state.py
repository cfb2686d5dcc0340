"""The state of Flux and Argo CD to which a restore goes back."""

from __future__ import annotations

from drkit.cluster.gitops.reconcilers import Reconcilers, find_reconcilers
from drkit.sources.objects.details import AppliedRevision, ExportDetails
from drkit.sources.objects.restore.backed_up_objects import read_objects
from drkit.steps.base import RestoreContext
from drkit.steps.request import LATEST, RestoreRequest
from drkit.steps.survey import Survey
from drkit.target.live_objects import MANIFESTS_SOURCE


def is_earlier_time(request: RestoreRequest, survey: Survey) -> bool:
    """Return whether the user has asked for the state of a time or a point, rather than for the newest one."""
    has_time = request.at is not None and not survey.is_before_loss
    return has_time or request.point != LATEST


def recorded_revisions(context: RestoreContext) -> list[AppliedRevision]:
    """Return what the recovery point records; nothing if the restore reads no export of the objects."""
    if MANIFESTS_SOURCE not in context.sources:
        return []
    return ExportDetails.of(context.sources[MANIFESTS_SOURCE]).gitops


def read_backed_up(context: RestoreContext) -> Reconcilers:
    """Return the reconcilers in the backup, including those outside the selected namespaces."""
    if not recorded_revisions(context):
        return {}

    objects = read_objects(context.vaults, context.sources[MANIFESTS_SOURCE], warn=lambda _: None)
    return find_reconcilers(obj for _kind, obj in objects)
