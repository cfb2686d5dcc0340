"""The steps that keep Flux and Argo CD from working against an undo, or another restore into a running cluster.

``PauseReconcilers`` is used in three ways, in this order:

1. ``list_changes`` shows the user what will be paused, and what stays so.
2. ``stop_writers`` pauses before an undo saves the live data, and resumes however the undo ends.
3. ``run`` also records the holds, because objects change from then on. A failed save so leaves nothing paused.

A reconciler that the restore creates cannot be patched beforehand. ``pause_recreated`` has it created paused.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import not_
from typing import Final

from drkit.cluster.gitops.pauses import Pause, is_paused, is_paused_by_user, pausing_patch, read_pause, resuming_patch
from drkit.cluster.gitops.reconcilers import ObjectKey, Reconcilers, is_marked, name_objects, read_reconcilers
from drkit.cluster.kube.api import KubeApi, Object, list_if_served, patch_if_exists
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common import process, shutdown
from drkit.common.errors import DrkitError
from drkit.common.waiting import poll
from drkit.restore.gitops.backup_state import is_earlier_time, read_backed_up
from drkit.restore.gitops.decisions import ChangedObject, GitState, decide_pauses
from drkit.restore.gitops.report import list_resume_tasks
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.restore.apply_object import with_type_meta
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.create_paused import PausedReconcilers
from drkit.sources.objects.restore.delete_added import DeleteAddedObjects, describe_kept
from drkit.sources.objects.restore.running_cluster import find_differences
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.keeper import planned_data
from drkit.target.gate.model import Gate, GateStage
from drkit.target.gate.passes import PodVerdicts
from drkit.target.live_objects import LiveObjects

_FINISH_SECONDS: Final = 60.0
"""How long to wait for a reconciliation that was running when Flux was paused."""
_WAITING_KINDS: Final = frozenset(
    {
        ("", "persistentvolumeclaims"),
        ("apps", "deployments"),
        ("apps", "statefulsets"),
        ("apps", "daemonsets"),
        ("batch", "cronjobs"),
        ("batch", "jobs"),
        ("postgresql.cnpg.io", "clusters"),
    }
)
"""The kinds that hold data or create pods, by API group and plural."""


@dataclass(kw_only=True)
class _Progress:
    has_paused: bool = False


def _start_progress(_context: RestoreContext) -> _Progress:
    return _Progress()


class PauseReconcilers(Step):
    """Pauses only the reconcilers that the restore concerns. The controllers keep running for all others."""

    action = "pause-gitops"
    title = "pause what Flux and Argo CD deploy there, if they are installed"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        state = context.shared(_read_state)
        holds = decide_pauses(state)

        for key, hold in holds.items():
            if hold:
                yield PlannedChange(f"pause {key}, and leave it paused: {hold}")
            else:
                yield PlannedChange(f"pause {key} until the restore has ended")

        # After a kill, this may be all that is left to do.
        for key, reconciler in sorted(state.live.items()):
            pause = read_pause(reconciler.document)
            if pause and key not in holds and not _is_needed(_after_restore(pause, context)):
                yield PlannedChange(f"resume {key}, which an interrupted restore has paused")

    @contextmanager
    def stop_writers(
        self,
        call: StepCall,
        sources: Collection[str],  # noqa: ARG002 - the plan shows what to pause
        *,
        before_save: bool,  # noqa: ARG002 - the save needs no reconciler
    ) -> Iterator[None]:
        """Pause the reconcilers during the block. If the undo enters it twice, the outer block does the work."""
        progress = call.context.shared(_start_progress)
        holds = decide_pauses(call.context.shared(_read_state))
        if progress.has_paused or not holds:
            yield
            return

        progress.has_paused = True
        try:
            _pause_reconcilers(call, dict.fromkeys(holds, ""), _restored_namespaces(call.context))
            yield
        except BaseException:
            _resume_after_failure(call)
            raise

        _resume(call)  # if an earlier attempt has completed ResumeReconcilers, that step does not run again

    def run(self, call: StepCall) -> PausedReconcilers:
        state = call.context.shared(_read_state)

        foreign = [obj for obj in _concerned_live_objects(state) if is_marked(obj) and not state.owners_of(obj)]
        if foreign:
            names = name_objects({ObjectKey.of(obj) for obj in foreign})
            call.warn(
                f"cannot pause what deploys {names}: it is not in this cluster; "
                "if Flux or Argo CD runs in another one, pause it there, or it may revert the restore"
            )

        holds = decide_pauses(state)
        namespaces = tuple(sorted(_restored_namespaces(call.context)))
        _pause_reconcilers(call, holds, namespaces)

        missing = holds.keys() - state.live.keys()
        return PausedReconcilers(to_create={str(key): Pause(namespaces=namespaces, hold=holds[key]) for key in missing})


class ResumeReconcilers(Step):
    """Ends the pauses that are not held, and leaves the others to the user."""

    action = "resume-gitops"
    title = "resume Flux and Argo CD, unless Git would undo the restore"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> StepResult:
        return StepResult(tasks=list_resume_tasks(_resume(call)))


def _pause_reconcilers(call: StepCall, holds: dict[ObjectKey, str], namespaces: Collection[str]) -> None:
    """Pause those of the reconcilers that exist. A hold from an earlier restore stays, unless there is a new one."""
    if not holds:
        return

    api = admin_api(call)
    newly_paused = _write_pauses(api, holds, namespaces)

    if newly_paused:
        _wait_until_idle(call, api, newly_paused)
        # A parent that was in the middle of a deployment may have taken a pause back.
        _write_pauses(api, holds, namespaces)


def _write_pauses(api: KubeApi, holds: dict[ObjectKey, str], namespaces: Collection[str]) -> set[ObjectKey]:
    """Return the reconcilers that were not paused before."""
    live = read_reconcilers(api)

    newly_paused = set()
    for key in sorted(holds.keys() & live.keys()):
        document = live[key].document
        if is_paused_by_user(document):  # the user has paused it in the meantime
            continue
        if not is_paused(document):
            newly_paused.add(key)

        earlier = read_pause(document) or Pause()
        all_namespaces = tuple(sorted({*earlier.namespaces, *namespaces}))
        pause = earlier.replace(namespaces=all_namespaces, hold=holds[key] or earlier.hold)
        if pause != earlier:
            patch_if_exists(api, live[key].path, pausing_patch(document, pause))

    return newly_paused


def _wait_until_idle(call: StepCall, api: KubeApi, paused: Collection[ObjectKey]) -> None:
    """Wait for the reconciliations that had begun. Flux looks at ``spec.suspend`` only when one starts."""

    def still_applying() -> list[ObjectKey]:
        return [key for key, reconciler in read_reconcilers(api).items() if key in paused and reconciler.is_applying]

    if applying := poll(still_applying, until=not_, seconds=_FINISH_SECONDS):
        call.warn(
            f"{name_objects(applying)} is paused, but has not finished an earlier deployment, which may still change "
            "or roll back objects; afterwards, compare them again with drkit undo --plan"
        )


def _resume(call: StepCall) -> Reconcilers:
    """End the pauses that nothing else needs, and return the reconcilers that drkit still keeps paused."""
    api = admin_api(call)

    still_paused = {}
    for key, reconciler in read_reconcilers(api).items():
        pause = read_pause(reconciler.document)
        if pause is None:
            continue

        remaining = _after_restore(pause, call.context)
        if not _is_needed(remaining):
            patch_if_exists(api, reconciler.path, resuming_patch(reconciler.document))
            continue

        still_paused[key] = reconciler
        if remaining != pause:
            patch_if_exists(api, reconciler.path, pausing_patch(reconciler.document, remaining))

    return still_paused


def _resume_after_failure(call: StepCall) -> None:
    # After a signal, drkit refuses new processes and requests, and exits soon. This cleanup is exempt, and gets time.
    process.allow_spawning()
    try:
        with shutdown.reverting(), process.cleaning_up():
            still_paused = _resume(call)
    except DrkitError as error:
        call.warn(f"Flux or Argo CD may still be paused: {error.message}; `drkit status` shows how to resume")
        return

    for task in list_resume_tasks(still_paused):
        call.warn(f"{task.message}\n{task.hint}")


def _after_restore(pause: Pause, context: RestoreContext) -> Pause:
    """Return a pause without this restore's namespaces. An interrupted restore of other ones may still need it."""
    return pause.replace(namespaces=tuple(sorted(set(pause.namespaces) - _restored_namespaces(context))))


def _is_needed(pause: Pause) -> bool:
    return bool(pause.hold or pause.namespaces)


def _restored_namespaces(context: RestoreContext) -> set[str]:
    return {*context.plan.namespaces, *context.shared(_waiting_namespaces)}


def _waiting_namespaces(context: RestoreContext) -> set[str]:
    """Return the namespaces in which pods wait for the restored data. For most single files, no pod does."""
    if context.request.paths and not context.plan.pending.offline_sources:
        return set()

    gate = Gate(stage=GateStage.RESTORING, awaits=tuple(planned_data(context)))
    return PodVerdicts(gate, ClusterPods(context.shared(LiveObjects).api)).closed_namespaces()


def _read_state(context: RestoreContext) -> GitState:
    """Compare the backup with the cluster, before the attempt changes anything."""
    cluster = context.shared(LiveObjects)
    all_live = read_reconcilers(cluster.api)
    backed_up = context.shared(read_backed_up)

    # Comparing takes a request for each object, so a cluster without Flux and Argo CD is left out.
    uses_git = bool(all_live or backed_up) or _has_marked_objects(context)

    return GitState(
        backed_up=backed_up,
        live={key: reconciler for key, reconciler in all_live.items() if cluster.has_namespace(key.namespace)},
        changes=list(_find_changes(context)) if uses_git else [],
        waiting=list(_find_waiting(context)),
        is_earlier_time=is_earlier_time(context.request, context.survey),
        follows_git=context.policies.follows_git,
    )


def _has_marked_objects(context: RestoreContext) -> bool:
    if not context.plan.namespaces:
        return False

    objects = context.shared(BackedUpObjects).load()
    return any(is_marked(objects.load_raw(entry)) for entry in objects.entries)


def _find_changes(context: RestoreContext) -> Iterator[ChangedObject]:
    if not context.plan.namespaces:  # only data is restored
        return

    objects = context.shared(BackedUpObjects).load()
    for difference in find_differences(context):
        yield ChangedObject(backed_up=objects.load_raw(difference.entry), live=difference.live)

    for step in context.plan.steps_of(DeleteAddedObjects):
        for added in step.find_added(context):
            if not describe_kept(added, context):
                yield ChangedObject(backed_up=None, live=added.obj)


def _find_waiting(context: RestoreContext) -> Iterator[Object]:
    namespaces = context.shared(_waiting_namespaces)
    if not namespaces:
        return

    api = context.shared(LiveObjects).api
    kinds = [kind for kind in api.discover().resources if (kind.group, kind.plural) in _WAITING_KINDS]
    for kind in kinds:
        for namespace in sorted(namespaces):
            for obj in list_if_served(api, kind.collection_path(namespace)):
                yield with_type_meta(obj, kind)


def _concerned_live_objects(state: GitState) -> list[Object]:
    return [*state.waiting, *(change.live for change in state.changes if change.live)]
