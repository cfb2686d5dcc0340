"""Which objects of Flux and Argo CD an undo pauses, and which of them stay paused."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from drkit.cluster.gitops.reconcilers import ObjectKey, find_reconcilers, parse_inventory_id
from drkit.cluster.kube.api import Object
from drkit.restore.gitops.decisions import ChangedObject, GitState, decide_pauses
from drkit.restore.gitops.revisions import describe_revert
from tests.support.kube.gitops_objects import (
    COMMITS_SINCE,
    NEW_COMMIT,
    OLD_COMMIT,
    application,
    application_set,
    helm_release,
    kustomization,
    with_metadata,
)

IMAGE: Object = {"f:spec": {"f:containers": {'k:{"name":"web"}': {".": {}, "f:image": {}}}}}


def declaring(obj: Object, tree: Object, manager: str = "kustomize-controller") -> Object:
    return with_metadata(obj, managedFields=[{"manager": manager, "fieldsV1": tree}])


def web(image: str = "web:1", **spec: str) -> Object:
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"containers": [{"name": "web", "image": image}], **spec},
    }
    return declaring(pod, IMAGE)


def decide(
    backed_up: Sequence[Object],
    live: Sequence[Object],
    *changes: ChangedObject,
    waiting: Sequence[Object] = (),
    is_earlier_time: bool = False,
) -> dict[str, str]:
    state = GitState(
        backed_up=find_reconcilers(backed_up),
        live=find_reconcilers(live),
        changes=changes,
        waiting=waiting,
        is_earlier_time=is_earlier_time,
    )
    return {key.name: hold for key, hold in decide_pauses(state).items()}


def missing(obj: Object) -> ChangedObject:
    return ChangedObject(backed_up=obj, live=None)


def test_only_the_owner_is_paused() -> None:
    shop = kustomization("flux/shop", [web()])
    others = [
        kustomization("flux/root", [shop]),
        kustomization("flux/blog", []),
        kustomization("flux/remote", [web()], kubeConfig={"secretRef": {"name": "other"}}),
        kustomization("flux/suspended", [web()], suspend=True),
        application("argocd/remote", [web()], destination={"name": "staging"}),
        application("argocd/manual", [web()], syncPolicy={}),
        application("argocd/disabled", [web()], syncPolicy={"automated": {"enabled": False}}),
    ]

    assert decide([shop, *others], [shop, *others], missing(web())) == {"shop": ""}
    assert decide([], [shop, *others], waiting=[web()]) == {"shop": ""}


@pytest.mark.parametrize(
    ("changed", "commit", "is_earlier_time", "reason"),
    [
        (None, NEW_COMMIT, False, ""),
        (web(nodeName="other"), NEW_COMMIT, False, ""),
        (web("web:2"), OLD_COMMIT, True, ""),
        (web("web:2"), NEW_COMMIT, False, "Git would revert Pod shop/web"),
        (with_metadata(web("web:2"), managedFields=[]), NEW_COMMIT, False, "Git would revert Pod shop/web"),
        (None, NEW_COMMIT, True, "the restore went back to an earlier time"),
    ],
    ids=["lost", "not from Git", "changed by hand", "upgraded", "declared only then", "earlier time"],
)
def test_pause_is_held_if_git_would_undo_the_restore(
    changed: Object | None, commit: str, reason: str, *, is_earlier_time: bool
) -> None:
    change = ChangedObject(backed_up=web(), live=changed)

    for build in (kustomization, application):
        old = build("git/shop", [web()])
        new = build("git/shop", [web()], commit)
        hold = decide([old], [new], change, is_earlier_time=is_earlier_time)["shop"]

        assert hold.partition(";")[0] == reason
        assert (COMMITS_SINCE in hold) == bool(reason)


def test_object_that_git_has_dropped_holds_unless_another_reconciler_has_it() -> None:
    old = application("argocd/shop", [web()])
    new = application("argocd/shop", [web()], NEW_COMMIT)
    new["status"]["resources"][0]["requiresPruning"] = True
    assert decide([old], [new], missing(web()))["shop"].startswith("Git no longer has Pod shop/web")

    outdated = kustomization("flux/outdated", [web()], suspend=True)
    assert decide([old], [new, outdated], missing(web()))["shop"].startswith("Git no longer has")

    successor = application("argocd/store", [web()], NEW_COMMIT)
    assert decide([old], [new, successor], missing(web())) == {"shop": "", "store": ""}


def test_removal_of_an_object_that_git_has_added_holds() -> None:
    new = kustomization("flux/shop", [web()], NEW_COMMIT)
    holds = decide([kustomization("flux/shop", [])], [new], ChangedObject(backed_up=None, live=web()))
    assert holds["shop"].startswith("Git would revert Pod shop/web")


def test_helm_release_is_found_by_its_labels_and_names_the_commits_of_its_parent() -> None:
    labels = {"helm.toolkit.fluxcd.io/name": "shop", "helm.toolkit.fluxcd.io/namespace": "flux"}
    change = ChangedObject(backed_up=web(), live=with_metadata(web("web:2"), labels=labels))
    release = helm_release("flux/shop")
    old = [release, kustomization("flux/apps", [release])]
    parent = kustomization("flux/apps", [release], NEW_COMMIT)

    assert decide(old, [release, parent], change) == {"shop": ""}

    holds = decide(old, [helm_release("flux/shop", values_digest="sha256:2"), parent], change)
    assert list(holds) == ["shop"]
    assert COMMITS_SINCE in holds["shop"]


def test_kustomization_that_builds_other_manifests_names_the_commits_of_its_parent() -> None:
    def shop(digest: str) -> Object:
        built = kustomization("flux/shop", [web()], "c3" * 20)
        built["status"]["history"] = [{"digest": digest}, {"digest": "sha256:0"}]
        return built

    change = ChangedObject(backed_up=web(), live=web("web:2"))
    old = [shop("sha256:1"), kustomization("flux/root", [shop("")])]
    root = kustomization("flux/root", [shop("")], NEW_COMMIT)

    assert decide(old, [shop("sha256:1"), root], change) == {"shop": ""}
    assert COMMITS_SINCE in decide(old, [shop("sha256:2"), root], change)["shop"]


@pytest.mark.parametrize(
    ("tracking_id", "paused"),
    [("shop:/Pod:shop/web", ["shop"]), ("team_shop:/Pod:shop/web", ["shop"]), ("shop:apps/Deployment:shop/web", [])],
)
def test_application_is_found_by_an_annotation_that_names_the_object(tracking_id: str, paused: list[str]) -> None:
    tracked = with_metadata(web(), annotations={"argocd.argoproj.io/tracking-id": tracking_id})
    assert list(decide([], [application("team/shop", [])], waiting=[tracked])) == paused


def test_parents_that_take_the_pause_back_are_paused_as_long() -> None:
    shop = application("argocd/shop", [web()])
    moved = application("argocd/shop", [], NEW_COMMIT)
    generator = application_set("argocd/all", [shop])
    root = application("argocd/root", [generator])
    replacing_root = application(
        "argocd/root", [generator], syncPolicy={"automated": {}, "syncOptions": ["Replace=true"]}
    )

    assert list(decide([shop], [moved, generator, root], missing(web()))) == ["shop", "all"]

    holds = decide([shop], [moved, generator, replacing_root], missing(web()))
    assert holds["root"] == holds["all"] == holds["shop"] != ""


@pytest.mark.parametrize("manager", ["kustomize-controller", "drkit"])
def test_flux_parent_is_paused_if_git_declares_suspend(manager: str) -> None:
    shop = declaring(kustomization("flux/shop", [web()], suspend=False), {"f:spec": {"f:suspend": {}}}, manager)
    root = kustomization("flux/root", [shop, kustomization("flux/root", [])])
    assert decide([], [shop, root], waiting=[web()]) == {"root": "", "shop": ""}


def test_recreated_reconciler_is_held_with_its_parent() -> None:
    release = helm_release("shop/shop")
    old = [release, kustomization("flux/apps", [release])]

    assert decide(old, old[1:], missing(release), is_earlier_time=True) == {"apps": "", "shop": ""}

    holds = decide(old, [kustomization("flux/apps", [], NEW_COMMIT)], missing(release))
    assert holds["shop"] == holds["apps"] != ""


def test_inventory_id_of_a_role_has_its_colon_back() -> None:
    key = parse_inventory_id("_system__auth_rbac.authorization.k8s.io_ClusterRole")
    assert key == ObjectKey("rbac.authorization.k8s.io", "ClusterRole", "", "system:auth")


def test_only_repositories_that_have_moved_are_named() -> None:
    unchanged = "c3" * 20
    text = describe_revert(f"1.2.0, {unchanged}, {OLD_COMMIT}", f"1.2.0, {unchanged}, {NEW_COMMIT}")
    assert text.endswith(f"change it in {COMMITS_SINCE}")

    assert "git log" not in describe_revert(f"latest@sha256:{'d4' * 32}")


@pytest.mark.parametrize(("activity", "is_applying"), [("Detecting drift", True), ("Running health checks", False)])
def test_kustomization_changes_nothing_during_its_health_checks(activity: str, *, is_applying: bool) -> None:
    shop = kustomization("flux/shop", [web()])
    message = f"{activity} for revision main@sha1:{NEW_COMMIT} with a timeout of 5m0s"
    shop["status"]["conditions"] = [
        {"type": "Reconciling", "status": "True", "reason": "Progressing", "message": message},
        {"type": "Ready", "status": "Unknown", "reason": "Progressing"},
    ]

    (reconciler,) = find_reconcilers([shop]).values()
    assert reconciler.is_applying == is_applying
