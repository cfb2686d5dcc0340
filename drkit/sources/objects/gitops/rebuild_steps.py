"""The steps that decide whether Flux and Argo CD may apply the newest commit to a rebuilt cluster.

``PrepareReconcilers`` runs before their pods start, and leaves the same state in both modes of a rebuild:

- After a restore to an earlier time, every reconciler stays paused. So does one that was held during the backup.
- After a plain loss, following Git is right. But Git may have dropped something that was just restored.

Flux deletes only what the inventory of a Kustomization lists (kustomize-controller, ``inventory.Diff``). So one that
follows Git starts without an inventory, and applies the newest commit without deleting anything. ``HoldDeletions`` then
compares its new inventory with the backup's. If objects are missing from it, the Kustomization is paused and gets them
back into its inventory: once the user resumes it, it deletes those that Git still does not have.

Argo CD has no such inventory: it deletes whatever has its annotation and is missing from Git. Nor can an upgrade by
Helm be kept from deleting. After a plain loss, both follow Git, and the plan says so.
"""

from __future__ import annotations

from collections.abc import Collection
from operator import not_
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, patch_if_exists
from drkit.common.errors import KubeRefused
from drkit.common.findings import Finding, Severity
from drkit.common.waiting import poll
from drkit.sources.objects.gitops.backup_state import read_backed_up, recorded_revisions
from drkit.sources.objects.gitops.decisions import GitState, add_parents
from drkit.sources.objects.gitops.live_steps import pause_reconcilers
from drkit.sources.objects.gitops.pauses import (
    Pause,
    is_paused,
    is_paused_by_user,
    pausing_patch,
    read_pause,
    resuming_patch,
)
from drkit.sources.objects.gitops.reconcilers import (
    KUSTOMIZATION,
    ObjectKey,
    Reconciler,
    Reconcilers,
    find_owners,
    name_objects,
    parse_inventory_id,
    read_reconcilers,
)
from drkit.sources.objects.gitops.report import list_resume_tasks
from drkit.sources.objects.gitops.revisions import EARLIER_TIME, describe_revert, describe_revisions, has_commit
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api

_APPLY_SECONDS: Final = 180.0
"""How long Flux may take to start, fetch the repository and apply it."""
_POLL_SECONDS: Final = 2.0
_FETCH_FIRST: Final = ", and wait until `flux get sources all --all-namespaces` shows the new commit"
"""A Kustomization that is resumed any earlier applies the old one, and deletes the restored objects."""


class PrepareReconcilers(Step):
    """Pauses what must not follow Git, and keeps the other Kustomizations from deleting anything."""

    action = "pause-gitops"
    category = StepCategory.OBJECTS

    holds_all: bool

    def describe(self) -> str:
        if self.holds_all:
            return "pause Flux and Argo CD, which would apply the newest commit"
        return "keep Flux from deleting restored objects that Git no longer has"

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        live = read_reconcilers(api)

        # Without an export, only the restored datastore has the state of the backup.
        exported = call.context.shared(read_backed_up)
        backed_up = {**live, **exported}
        recorded_holds = {applied.reconciler: applied.hold for applied in recorded_revisions(call.context)}

        for key, reconciler in live.items():
            restored_pause = read_pause(reconciler.document) or Pause()  # only a datastore can have one
            hold = recorded_holds.get(str(key), restored_pause.hold)
            if self.holds_all and not hold:
                hold = f"{EARLIER_TIME}; {describe_revert(_git_revision(backed_up, key))}"

            try:
                _prepare(api, reconciler, backed_up[key], hold)
            except KubeRefused as error:
                if error.transient:
                    raise
                reason = f"it may apply the newest commit, and delete restored objects: {error.reason}"
                call.partial(
                    f"the pause of {key}",
                    reason=reason,
                    retry="pause it yourself, and bring back what it has deleted with drkit undo",
                )


class HoldDeletions(Step):
    """Pauses the Kustomizations that would delete restored objects, and reports what Git does from now on."""

    action = "resume-gitops"
    title = "check whether Git would delete restored objects"
    category = StepCategory.OBJECTS

    def run(self, call: StepCall) -> StepResult:
        api = admin_api(call)
        backed_up = call.context.shared(read_backed_up)

        undecided = poll(
            lambda: _find_undecided(backed_up, read_reconcilers(api)),
            until=not_,
            seconds=_APPLY_SECONDS,
            interval=_POLL_SECONDS,
        )
        if undecided:
            call.warn(
                f"Flux has not applied {name_objects(undecided)} yet, and will not delete the restored objects that "
                "Git no longer has; see why: flux get kustomizations --all-namespaces"
            )

        _hold_dropped(call, backed_up, read_reconcilers(api))

        live = read_reconcilers(api)
        return StepResult(tasks=(*list_resume_tasks(live), *_describe_following(call.context, live)))


def _git_revision(reconcilers: Reconcilers, key: ObjectKey) -> str:
    """Return a reconciler's revision, or its parent's if only that names a commit, as for a HelmRelease."""
    parents = sorted(find_owners(reconcilers[key].document, reconcilers))
    revisions = [reconcilers[candidate].revision for candidate in (key, *parents)]
    return next(filter(has_commit, revisions), reconcilers[key].revision)


def _prepare(api: KubeApi, live: Reconciler, backed_up: Reconciler, hold: str) -> None:
    is_left_to_user = is_paused_by_user(live.document) or not live.acts_by_itself

    if hold and not is_left_to_user:
        patch_if_exists(api, live.path, pausing_patch(live.document, Pause(hold=hold)))
    elif read_pause(live.document):  # the datastore was backed up during an undo
        patch_if_exists(api, live.path, resuming_patch(live.document))

    if live.kind is KUSTOMIZATION:
        # A datastore brings the status back, and an export does not.
        status = fields.mapping(backed_up.document, "status")
        stays_paused = bool(hold) or is_left_to_user
        inventory = status.get("inventory") if stays_paused else None

        patch = {"status": {"inventory": inventory, "lastAppliedRevision": status.get("lastAppliedRevision")}}
        patch_if_exists(api, f"{live.path}/status", patch)


def _find_pruning(backed_up: Reconcilers, live: Reconcilers) -> list[ObjectKey]:
    """Return the Kustomizations that follow Git, and would have deleted what it has dropped since the backup."""
    return [
        key
        for key, reconciler in live.items()
        if reconciler.kind is KUSTOMIZATION
        and fields.at(reconciler.document, "spec", "prune")
        and not is_paused(reconciler.document)
        and key in backed_up
        and backed_up[key].inventory
    ]


def _find_dropped(backed_up: Reconcilers, live: Reconcilers) -> dict[ObjectKey, frozenset[ObjectKey]]:
    """Return the objects that each Kustomization no longer deploys, unless another reconciler has taken them over."""
    # The inventory of a paused reconciler shows what Git once had.
    active = [reconciler for reconciler in live.values() if not is_paused(reconciler.document)]
    deployed = {key for reconciler in active for key in reconciler.inventory or ()}

    dropped = {}
    for key in _find_pruning(backed_up, live):
        missing = (backed_up[key].inventory or frozenset()) - deployed
        if missing and live[key].inventory is not None:
            dropped[key] = missing

    return dropped


def _find_undecided(backed_up: Reconcilers, live: Reconcilers) -> list[ObjectKey]:
    """Return the Kustomizations that have yet to apply. One that Git has dropped may never do so."""
    dropped = {key for keys in _find_dropped(backed_up, live).values() for key in keys}
    return [key for key in _find_pruning(backed_up, live) if live[key].inventory is None and key not in dropped]


def _hold_dropped(call: StepCall, backed_up: Reconcilers, live: Reconcilers) -> None:
    """Pause the Kustomizations and the parents that would resume them. Only then extend their inventories."""
    dropped = _find_dropped(backed_up, live)

    holds = {}
    for key, objects in dropped.items():
        advice = describe_revert(backed_up[key].revision, live[key].newest_revision)
        holds[key] = f"Git no longer has {name_objects(objects)}; {advice}{_FETCH_FIRST}"

    add_parents(GitState(backed_up=backed_up, live=live, changes=(), waiting=(), is_earlier_time=False), holds)
    pause_reconcilers(call, holds, namespaces=())

    for key, objects in dropped.items():
        _extend_inventory(admin_api(call), backed_up[key], live[key], objects)


def _extend_inventory(api: KubeApi, backed_up: Reconciler, live: Reconciler, dropped: Collection[ObjectKey]) -> None:
    old_entries = fields.items(backed_up.document, "status", "inventory", "entries")
    entries = [
        *fields.items(live.document, "status", "inventory", "entries"),
        *(entry for entry in old_entries if parse_inventory_id(fields.text(entry, "id")) in dropped),
    ]
    patch_if_exists(api, f"{live.path}/status", {"status": {"inventory": {"entries": entries}}})


def _describe_following(context: RestoreContext, live: Reconcilers) -> list[Finding]:
    following = [
        key for key, reconciler in live.items() if reconciler.acts_by_itself and not is_paused(reconciler.document)
    ]
    if not following:
        return []

    revisions = describe_revisions(recorded_revisions(context))
    message = f"check what Git has changed since {revisions}: the newest commit is applied by {name_objects(following)}"
    return [Finding(severity=Severity.NOTE, message=message)]
