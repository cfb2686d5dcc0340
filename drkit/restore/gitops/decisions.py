"""Which reconcilers a restore into a running cluster pauses, and which of them stay paused. Nothing here has effects.

A reconciler is paused if it owns an object that the restore changes, or one that waits for the restored data. Its
parent is paused only if it would take that pause back, because a parent usually deploys other applications too.

A pause is *held* beyond the restore if Git has moved on since the backup, and would undo what was restored.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from drkit.cluster.gitops.declared_fields import differ_in_declared_fields, is_declared
from drkit.cluster.gitops.pauses import AUTOMATED_SYNC, is_paused_by_user, needs_pause, paused_fields, without_pause
from drkit.cluster.gitops.reconcilers import (
    APPLICATION,
    APPLICATION_SET,
    ObjectKey,
    Reconciler,
    Reconcilers,
    find_owners,
    name_objects,
)
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.restore.gitops.revisions import EARLIER_TIME, describe_revert, has_commit


@dataclass(frozen=True, kw_only=True)
class ChangedObject:
    """An object that the restore creates, reverts or removes, in its raw versions. One of them may be missing."""

    backed_up: Object | None
    live: Object | None

    @property
    def versions(self) -> list[Object]:
        return [version for version in (self.backed_up, self.live) if version]

    @property
    def key(self) -> ObjectKey:
        return ObjectKey.of(self.versions[0])


@dataclass(frozen=True, kw_only=True)
class GitState:
    """What the decisions depend on."""

    backed_up: Reconcilers
    live: Reconcilers
    changes: Sequence[ChangedObject]
    waiting: Sequence[Object]
    """The live workloads whose pods wait for the restored data, and the objects that hold that data."""
    is_earlier_time: bool
    follows_git: bool = False
    """The restore changes nothing that Git declares, so no pause has to be held."""

    @property
    def reconcilers(self) -> Reconcilers:
        """The reconcilers that exist, and those that the restore creates."""
        changed = {change.key for change in self.changes}
        recreated = {key: reconciler for key, reconciler in self.backed_up.items() if key in changed}
        return {**recreated, **self.live}

    def owners_of(self, obj: Object) -> set[ObjectKey]:
        """Return the reconcilers that own an object now, or did so during the backup."""
        return find_owners(obj, self.live) | find_owners(obj, self.backed_up)

    def parents_of(self, key: ObjectKey) -> list[ObjectKey]:
        """Return the reconcilers that deploy another one. The root of Flux deploys itself, which does not count."""
        reconcilers = self.reconcilers
        owners = self.owners_of(reconcilers[key].document) & reconcilers.keys()
        return sorted(owners - {key})


def decide_pauses(state: GitState) -> dict[ObjectKey, str]:
    """Return the reconcilers to pause, each with the text of its hold, or an empty string if the restore resumes it."""
    reconcilers = state.reconcilers

    owned: dict[ObjectKey, list[ChangedObject]] = {}
    for obj in state.waiting:
        owned.update({owner: [] for owner in find_owners(obj, state.live)})
    for change in state.changes:
        owners = {owner for version in change.versions for owner in state.owners_of(version)}
        for owner in owners & reconcilers.keys():
            owned.setdefault(owner, []).append(change)

    holds = {key: _describe_hold(state, key, changes) for key, changes in owned.items()}
    _add_recreated(state, holds)

    holds = {key: hold for key, hold in holds.items() if needs_pause(reconcilers[key])}
    add_parents(state, holds)
    return dict(sorted(holds.items()))


def _describe_hold(state: GitState, key: ObjectKey, changes: Sequence[ChangedObject]) -> str:
    """Return why a reconciler must not apply its newest revision to these objects, and what to do; empty if it may."""
    if state.follows_git or not changes or not _has_moved_on(state, key):
        return ""

    dropped = [change.key for change in changes if _was_dropped(state, key, change)]
    reverted = [change.key for change in changes if key in state.live and _would_be_reverted(change)]

    if dropped:
        reason = f"Git no longer has {name_objects(dropped)}"
    elif reverted:
        reason = f"Git would revert {name_objects(reverted)}"
    elif state.is_earlier_time:
        reason = EARLIER_TIME
    else:  # the objects were lost, and Git still has them
        return ""

    return f"{reason}; {_describe_commits(state, key)}"


def _has_moved_on(state: GitState, key: ObjectKey) -> bool:
    """Return False only if a reconciler is known to apply the same as during the backup."""
    # A missing reconciler shows no revision. The nearest live one above it usually follows the same repository.
    nearest_live = next((other for other in _with_ancestors(state, key) if other in state.live), None)
    if nearest_live is None or nearest_live not in state.backed_up:
        return True

    old = state.backed_up[nearest_live]
    new = state.live[nearest_live]
    has_same_revision = bool(old.revision) and old.revision == new.revision == new.newest_revision
    return not has_same_revision or old.content_digest != new.content_digest


def _was_dropped(state: GitState, key: ObjectKey, change: ChangedObject) -> bool:
    """Return whether a live reconciler has deployed a backed-up object, and none does now."""
    if key not in state.live or key not in state.backed_up or change.backed_up is None:
        return False

    old_inventory = state.backed_up[key].inventory
    if old_inventory is None or state.live[key].inventory is None:
        return change.live is None

    # The inventory of a reconciler that the user has paused shows what Git once had.
    active = [reconciler for reconciler in state.live.values() if not is_paused_by_user(reconciler.document)]
    is_deployed = any(change.key in (reconciler.inventory or ()) for reconciler in active)
    return change.key in old_inventory and not is_deployed


def _would_be_reverted(change: ChangedObject) -> bool:
    if change.live is None:
        return False
    return change.backed_up is None or differ_in_declared_fields(change.backed_up, change.live)


def _describe_commits(state: GitState, key: ObjectKey) -> str:
    """Describe the revisions of the nearest reconciler that has new commits: a HelmRelease knows only its chart."""
    backed_up = [other for other in _with_ancestors(state, key) if other in state.backed_up]
    followers = [other for other in backed_up if has_commit(state.backed_up[other].revision)]
    moved = [other for other in followers if _has_new_revision(state, other)]
    follower = next(iter(moved or followers), key)

    old = state.backed_up.get(follower)
    new = state.live.get(follower)
    return describe_revert(old.revision if old else "", new.newest_revision if new else "")


def _has_new_revision(state: GitState, key: ObjectKey) -> bool:
    return key not in state.live or state.live[key].newest_revision != state.backed_up[key].revision


def _with_ancestors(state: GitState, key: ObjectKey) -> Iterator[ObjectKey]:
    """Yield a reconciler, its parents, their parents and so on, each once."""
    found = [key]
    for current in found:  # the list grows during the loop
        yield current
        found.extend(parent for parent in state.parents_of(current) if parent not in found)


def _add_recreated(state: GitState, holds: dict[ObjectKey, str]) -> None:
    """Pause the reconcilers that the restore creates. Each is held if one above it is, for the same reason."""
    for key in state.reconcilers.keys() - state.live.keys():
        inherited = (holds.get(other, "") for other in _with_ancestors(state, key))
        holds[key] = next(filter(None, inherited), "")


def add_parents(state: GitState, holds: dict[ObjectKey, str]) -> None:
    """Pause each parent that would resume a paused reconciler, for as long as that one."""
    reconcilers = state.reconcilers
    unchecked = list(holds)

    while unchecked:
        child = unchecked.pop()
        for parent in state.parents_of(child):
            is_paused_as_long = parent in holds and (holds[parent] or not holds[child])
            if not is_paused_as_long and needs_pause(reconcilers[parent]) and _takes_pause_back(state, parent, child):
                holds[parent] = holds[child]
                unchecked.append(parent)


def _takes_pause_back(state: GitState, parent: ObjectKey, child: ObjectKey) -> bool:
    """Return whether a parent overwrites the fields of a pause. An apply leaves alone what Git does not declare."""
    reconciler = state.reconcilers[parent]
    if reconciler.kind is APPLICATION_SET:
        return True

    versions = [known[child].document for known in (state.live, state.backed_up) if child in known]
    if reconciler.kind is APPLICATION and any(_is_replaced(reconciler, version) for version in versions):
        return True

    # An earlier pause takes the field from the parent, which does not apply an unchanged value again.
    for original in map(without_pause, versions):
        if fields.at(original, "spec", "suspend") is False or fields.at(original, *AUTOMATED_SYNC) is True:
            return True

    return any(is_declared(version, path) for version in versions for path in paused_fields(version))


def _is_replaced(application: Reconciler, obj: Object) -> bool:
    """Return whether Argo CD replaces an object instead of applying it (its user guide, "Sync Options")."""
    for_all = fields.items(application.document, "spec", "syncPolicy", "syncOptions")
    for_object = fields.text(obj, "metadata", "annotations", "argocd.argoproj.io/sync-options")
    return "Replace=true" in for_all or "Replace=true" in for_object
