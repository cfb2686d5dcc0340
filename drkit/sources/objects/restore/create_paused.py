"""Creating a reconciler paused, so that its controller never sees it active before the restore has ended."""

from __future__ import annotations

from drkit.cluster.gitops.pauses import Pause, with_pause
from drkit.cluster.gitops.reconcilers import ObjectKey, reconciler_kind
from drkit.cluster.kube.api import Object
from drkit.steps.base import RestoreContext
from drkit.steps.results import StepResult


class PausedReconcilers(StepResult):
    """The result of ``PauseReconcilers``."""

    unmasked = ("to_create",)

    to_create: dict[str, Pause]
    """The pause of each reconciler that was missing, by ``KIND NAMESPACE/NAME``."""


def pause_recreated(obj: Object, context: RestoreContext) -> Object:
    """Return any backed-up object as the restore has to create it."""
    if reconciler_kind(obj) is None:
        return obj

    for result in context.results_of(PausedReconcilers):
        if pause := result.to_create.get(str(ObjectKey.of(obj))):
            return with_pause(obj, pause)

    return obj
