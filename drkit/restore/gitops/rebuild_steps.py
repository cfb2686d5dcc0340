"""The steps that keep Flux and Argo CD from deleting what a rebuild has restored. Both modes behave alike.

``PrepareReconcilers`` pauses every reconciler before the controllers start. ``ResumeUnchanged`` then has the newest
revisions fetched, and resumes the reconcilers for which nothing has changed. If it never runs, all stay paused.
"""

from __future__ import annotations

import logging
from typing import Final

from drkit.cluster.gitops.pauses import Pause, is_paused_by_user, needs_pause, pausing_patch, read_pause, resuming_patch
from drkit.cluster.gitops.reconcilers import (
    HELM_RELEASE,
    KUSTOMIZATION,
    ObjectKey,
    Reconciler,
    Reconcilers,
    read_reconcilers,
)
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, patch_if_exists
from drkit.common.errors import KubeRefused
from drkit.restore.gitops.backup_state import read_backed_up, recorded_revisions
from drkit.restore.gitops.fetch_revisions import fetch_revisions
from drkit.restore.gitops.rebuild_decisions import decide_holds, describe_first_hold
from drkit.restore.gitops.report import list_resume_tasks
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.request import RestoreMode
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api

_log = logging.getLogger(__name__)

_PROVISIONAL: Final = Pause(
    hold="a rebuild has not yet checked whether Git would delete restored objects", is_provisional=True
)
_STATUS_OF_OLD_OBJECT: Final = frozenset({"conditions", "observedGeneration", "lastAttemptedGeneration"})


class PrepareReconcilers(Step):
    """Pauses all reconcilers. With ``holds_all``, only the user resumes them."""

    action = "pause-gitops"
    title = "pause Flux and Argo CD, which would apply the newest commit"
    category = StepCategory.OBJECTS

    holds_all: bool

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        live = read_reconcilers(api)
        restored = _read_restored(call.context, live)
        recorded_holds = {applied.reconciler: applied.hold for applied in recorded_revisions(call.context)}

        for key, reconciler in live.items():
            # A pause is from the restored datastore, or from an earlier attempt of this step.
            earlier = read_pause(reconciler.document) or Pause(hold=recorded_holds.get(str(key), ""))

            try:
                _prepare(api, reconciler, restored[key], self._choose_pause(restored, key, earlier))
            except KubeRefused as error:
                if error.transient:
                    raise
                reason = f"it may apply the newest commit, and delete restored objects: {error.reason}"
                call.partial(
                    f"the pause of {key}",
                    reason=reason,
                    retry="pause it yourself, and bring back what it has deleted with drkit undo",
                )

    def _choose_pause(self, restored: Reconcilers, key: ObjectKey, earlier: Pause) -> Pause:
        if earlier.is_provisional and not self.holds_all:
            return _PROVISIONAL
        if earlier.hold and not earlier.is_provisional:
            return Pause(hold=earlier.hold)

        hold = describe_first_hold(restored, key, is_earlier_time=self.holds_all)
        return Pause(hold=hold) if hold else _PROVISIONAL


class ResumeUnchanged(Step):
    """Ends each provisional pause, or turns it into a hold."""

    action = "resume-gitops"
    title = "resume Flux and Argo CD where Git has not changed since the backup"
    category = StepCategory.OBJECTS

    def run(self, call: StepCall) -> StepResult:
        api = admin_api(call)
        live = read_reconcilers(api)
        restored = _read_restored(call.context, live)

        undecided = _find_provisional(live)
        fetched = fetch_revisions(api, undecided.values())
        holds = decide_holds(restored, live, fetched)

        # The user may have resumed some of them during the fetch.
        for key, reconciler in _find_provisional(read_reconcilers(api)).items():
            if key in undecided:
                _end_provisional_pause(call, reconciler, holds.get(key, ""))

        return StepResult(tasks=list_resume_tasks(read_reconcilers(api)))


def _read_restored(context: RestoreContext, live: Reconcilers) -> Reconcilers:
    """Return the reconcilers with the statuses of the backup. A datastore has them, and may differ from the export."""
    if context.plan.mode is RestoreMode.ETCD:
        return live
    return {**live, **context.shared(read_backed_up)}


def _prepare(api: KubeApi, live: Reconciler, restored: Reconciler, pause: Pause) -> None:
    if needs_pause(restored) and not is_paused_by_user(live.document):
        patch_if_exists(api, live.path, pausing_patch(live.document, pause))

    # Without its inventory, a Kustomization never deletes what Git has dropped, even once the user wants that.
    # Without its history, a HelmRelease upgrades at once (helm-controller, ``DetermineReleaseState``).
    if live.kind in {KUSTOMIZATION, HELM_RELEASE}:
        status = fields.mapping(restored.document, "status")
        kept = {name: value for name, value in status.items() if name not in _STATUS_OF_OLD_OBJECT}
        patch_if_exists(api, f"{live.path}/status", {"status": kept})


def _find_provisional(reconcilers: Reconcilers) -> Reconcilers:
    return {
        key: reconciler
        for key, reconciler in reconcilers.items()
        if (pause := read_pause(reconciler.document)) and pause.is_provisional
    }


def _end_provisional_pause(call: StepCall, reconciler: Reconciler, hold: str) -> None:
    if hold:
        _log.info("%s stays paused: %s", reconciler.key, hold)
        patch = pausing_patch(reconciler.document, Pause(hold=hold))
    else:
        _log.info("%s resumes: it would apply the same as during the backup", reconciler.key)
        patch = resuming_patch(reconciler.document)

    try:
        patch_if_exists(admin_api(call), reconciler.path, patch)
    except KubeRefused as error:
        if error.transient:
            raise
        call.warn(f"{reconciler.key} stays paused, because it cannot be changed: {error.reason}")
