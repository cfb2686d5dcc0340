"""Which reconcilers may follow Git again after a rebuild. Nothing here has effects.

drkit cannot tell what another revision would delete. So a reconciler resumes only if it would apply exactly what it had
applied during the backup. Any other one is held.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from drkit.cluster.gitops.pauses import read_pause
from drkit.cluster.gitops.reconcilers import (
    APPLICATION,
    APPLICATION_SET,
    HELM_RELEASE,
    KUSTOMIZATION,
    ObjectKey,
    Reconciler,
    Reconcilers,
    find_owners,
)
from drkit.cluster.kube import fields
from drkit.restore.gitops.decisions import GitState, add_parents
from drkit.restore.gitops.revisions import EARLIER_TIME, describe_revert, has_commit

_UNFINISHED: Final = "a deployment had failed or was not finished during the backup, and may delete restored objects"
_NOT_FETCHED: Final = "the newest revision was not fetched in time, and may delete restored objects"
_CHANGED: Final = "a revision since the backup may delete restored objects"
_OTHER_INPUT: Final = (
    "drkit cannot tell whether the generators of an ApplicationSet still yield the restored Applications; "
    "check that with `argocd appset generate`"
)
_FETCH_FIRST: Final = ", and wait until `flux get sources all --all-namespaces` shows the revert"
"""Flux applies the last revision that it has fetched. For Argo CD, the command that resumes also requests a fetch."""

_RESTORED_INPUTS: Final = frozenset({"list", "clusters", "selector"})
"""The keys of a generator that refer only to objects of the cluster."""


def describe_first_hold(restored: Reconcilers, key: ObjectKey, *, is_earlier_time: bool) -> str:
    """Return why a reconciler stays paused whatever Git has now, or an empty string."""
    if not is_earlier_time and _had_finished(restored[key]):
        return ""

    reason = EARLIER_TIME if is_earlier_time else _UNFINISHED
    return f"{reason}; {describe_revert(_git_revision(restored, key))}"


def decide_holds(restored: Reconcilers, live: Reconcilers, fetched: Mapping[ObjectKey, str]) -> dict[ObjectKey, str]:
    """Return the reconcilers that stay paused, each with the text of its hold.

    Args:
        fetched: the result of ``fetch_revisions`` for the reconcilers whose pause is provisional.
    """
    pauses = {key: pause for key, reconciler in live.items() if (pause := read_pause(reconciler.document))}
    holds = {key: pause.hold for key, pause in pauses.items() if not pause.is_provisional}

    for key, revision in fetched.items():
        if key in pauses and not restored[key].has_applied(revision):
            holds[key] = _describe_other_revision(restored, key, revision)

    unchanged = [restored[key] for key in fetched.keys() - holds.keys()]
    for key in pauses.keys() - holds.keys():
        if restored[key].kind is APPLICATION_SET and not _generates_the_same(restored[key], unchanged):
            # The hold of one of its Applications names the commits.
            of_applications = (holds[other] for other in sorted(restored[key].inventory or ()) if other in holds)
            holds[key] = next(of_applications, _OTHER_INPUT)

    add_parents(GitState(backed_up=restored, live=live, changes=(), waiting=(), is_earlier_time=False), holds)
    return holds


def _had_finished(reconciler: Reconciler) -> bool:
    """Return whether a reconciler had applied its own spec. A new path or new values delete at the same revision."""
    document = reconciler.document
    status = fields.mapping(document, "status")

    if reconciler.kind is APPLICATION_SET:
        return True

    if reconciler.kind is APPLICATION:
        was_compared = fields.text(status, "sync", "status") in {"Synced", "OutOfSync"}
        resources = [resource for resource in fields.items(status, "resources") if not fields.at(resource, "hook")]
        has_extra_objects = any(fields.at(resource, "requiresPruning") for resource in resources)
        prunes = fields.at(document, "spec", "syncPolicy", "automated", "prune")
        return was_compared and not (prunes and has_extra_objects)

    # kustomize-controller records the generation after a success, and helm-controller after a failure too.
    if reconciler.kind is HELM_RELEASE and not fields.has_condition(document, "Ready"):
        return False
    return fields.integer(status, "observedGeneration") == fields.integer(document, "metadata", "generation")


def _git_revision(reconcilers: Reconcilers, key: ObjectKey) -> str:
    """Return a reconciler's revision, or its parent's if only that names a commit, as for a HelmRelease."""
    parents = sorted(find_owners(reconcilers[key].document, reconcilers))
    revisions = [reconcilers[candidate].revision for candidate in (key, *parents)]
    return next(filter(has_commit, revisions), reconcilers[key].revision)


def _describe_other_revision(restored: Reconcilers, key: ObjectKey, fetched: str) -> str:
    if not fetched:
        return f"{_NOT_FETCHED}; {describe_revert(_git_revision(restored, key))}"

    hold = f"{_CHANGED}; {describe_revert(restored[key].revision, fetched)}"
    return hold + _FETCH_FIRST if restored[key].kind is KUSTOMIZATION else hold


def _generates_the_same(application_set: Reconciler, unchanged: list[Reconciler]) -> bool:
    # An ApplicationSet records no revision. A branch that it reads is unchanged if an Application has shown that.
    unchanged_branches = {
        (fields.text(source, "repoURL"), fields.text(source, "targetRevision") or "HEAD")
        for reconciler in unchanged
        for source in reconciler.argo_sources
        if reconciler.key.namespace == application_set.key.namespace
    }

    for name, settings in _list_generators(fields.mapping(application_set.document, "spec")):
        branch = (fields.text(settings, "repoURL"), fields.text(settings, "revision") or "HEAD")
        reads_unchanged_branch = name == "git" and branch in unchanged_branches
        if not reads_unchanged_branch and name not in _RESTORED_INPUTS:
            return False

    return True


def _list_generators(parent: object) -> Iterator[tuple[str, object]]:
    for generator in fields.items(parent, "generators"):
        for name, settings in fields.mapping(generator).items():
            if name in {"matrix", "merge"}:
                yield from _list_generators(settings)
            else:
                yield name, settings
