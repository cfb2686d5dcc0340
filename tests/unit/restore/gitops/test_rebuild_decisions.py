"""Which reconcilers follow Git again after a rebuild."""

from __future__ import annotations

import pytest

from drkit.cluster.gitops.pauses import Pause, with_pause
from drkit.cluster.gitops.reconcilers import ObjectKey, find_reconcilers
from drkit.cluster.kube.api import Object
from drkit.restore.gitops.rebuild_decisions import decide_holds, describe_first_hold
from tests.support.kube.gitops_objects import (
    NEW_COMMIT,
    OLD_COMMIT,
    REPOSITORY,
    application,
    application_set,
    helm_release,
    kustomization,
    with_metadata,
)

SAME_BRANCH = {"git": {"repoURL": REPOSITORY, "revision": "HEAD"}}
PRUNING = application("argocd/shop", [], syncPolicy={"automated": {"prune": True}})


def held(*objects: Object, **revisions: str) -> set[str]:
    """Return the names of those that stay paused, given the fetched revisions by name."""
    live = find_reconcilers(with_pause(obj, Pause(hold="undecided", is_provisional=True)) for obj in objects)
    fetched = {key: revisions[key.name] for key in live if key.name in revisions}
    return {key.name for key in decide_holds(find_reconcilers(objects), live, fetched)}


def with_status(obj: Object, **status: object) -> Object:
    return {**obj, "status": {**obj["status"], **status}}


@pytest.mark.parametrize(
    ("obj", "same", "other"),
    [
        (kustomization("flux/shop", []), f"main@sha1:{OLD_COMMIT}", f"main@sha1:{NEW_COMMIT}"),
        (application("argocd/shop", []), OLD_COMMIT, NEW_COMMIT),
        (helm_release("shop/shop"), "1.2.0", "1.2.1"),
        (with_status(helm_release("shop/shop"), history=[{"ociDigest": "sha256:1"}]), "v1@sha256:1", "v1@sha256:2"),
    ],
)
def test_only_the_revision_of_the_backup_resumes(obj: Object, same: str, other: str) -> None:
    assert held(obj, shop=same) == set()
    assert held(obj, shop=other) == {"shop"}
    assert held(obj, shop="") == {"shop"}
    assert held({**obj, "status": {}}, shop="") == {"shop"}


@pytest.mark.parametrize(
    ("obj", "is_held"),
    [
        (with_metadata(with_status(kustomization("flux/shop", []), observedGeneration=1), generation=2), True),
        (with_status(helm_release("shop/shop"), conditions=[{"type": "Ready", "status": "False"}]), True),
        (with_status(PRUNING, sync={"status": "Unknown"}), True),
        (with_status(PRUNING, resources=[{"requiresPruning": True}]), True),
        (with_status(PRUNING, resources=[{"requiresPruning": True, "hook": True}]), False),
        (with_status(application("argocd/shop", []), resources=[{"requiresPruning": True}]), False),
    ],
)
def test_unfinished_deployment_is_held_whatever_git_has(obj: Object, *, is_held: bool) -> None:
    hold = describe_first_hold(find_reconcilers([obj]), ObjectKey.of(obj), is_earlier_time=False)
    assert bool(hold) == is_held


@pytest.mark.parametrize(
    ("generator", "commit", "expected"),
    [
        ({"list": {}}, OLD_COMMIT, set()),
        ({"list": {}}, NEW_COMMIT, {"all", "shop"}),
        ({"matrix": {"generators": [SAME_BRANCH, {"clusters": {}}]}}, OLD_COMMIT, set()),
        (SAME_BRANCH, NEW_COMMIT, {"all", "shop"}),
        ({"git": {"repoURL": REPOSITORY, "revision": "other"}}, OLD_COMMIT, {"all"}),
        ({"merge": {"generators": [SAME_BRANCH, {"pullRequest": {}}]}}, OLD_COMMIT, {"all"}),
    ],
)
def test_application_set_resumes_only_if_its_input_is_unchanged(
    generator: Object, commit: str, expected: set[str]
) -> None:
    shop = application("argocd/shop", [])
    assert held(shop, application_set("argocd/all", [shop], generators=[generator]), shop=commit) == expected
