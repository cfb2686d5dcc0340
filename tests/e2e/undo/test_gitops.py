"""Restores beside Flux and Argo CD, on a real API server. The tests write what their controllers would report."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.browse.inspect_points import show_point
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import Interrupted
from drkit.common.findings import Finding
from drkit.common.progress import PlainReporter
from drkit.service.status.assess import assess_status
from drkit.service.status.gather import gather_facts
from drkit.sources.objects.gitops import live_steps
from drkit.sources.objects.gitops.pauses import Pause, pausing_patch
from drkit.sources.objects.gitops.rebuild_steps import HoldDeletions, PrepareReconcilers
from drkit.sources.objects.gitops.reconcilers import ObjectKey, find_reconcilers, read_reconcilers
from drkit.sources.objects.kind import Manifests
from tests.support.kube.gitops_objects import (
    COMMITS_SINCE,
    NEW_COMMIT,
    OLD_COMMIT,
    application,
    application_set,
    gitops_definitions,
    helm_release,
    kustomization,
)
from tests.support.kube.manifest_export import export
from tests.support.lab.gitops_undo import BeforeStep, config_map, follow, undo
from tests.support.lab.live_wiki import DEPLOYMENTS, WIKI, LiveWiki, live_wiki
from tests.support.restore.api_steps import step_runner

pytestmark = pytest.mark.slow

THEME = config_map("theme")
MENU = config_map("menu")
RELEASE = helm_release("wiki/release")
APPS = kustomization("default/apps", [THEME, RELEASE])
MENU_APPLICATION = application("default/menu", [MENU])


def path_of(reconciler: Object) -> str:
    return find_reconcilers([reconciler])[ObjectKey.of(reconciler)].path


def deploy(wiki: LiveWiki, *objects: Object) -> None:
    """Apply objects as Flux does, and write their statuses."""
    for obj in objects:
        if "status" not in obj:
            wiki.api.apply(f"{WIKI}/configmaps/{fields.name(obj)}", obj, dry_run=False, manager="kustomize-controller")
            continue

        wiki.api.apply(path_of(obj), obj, dry_run=False, manager="kustomize-controller")
        if obj["kind"] != "Application":
            wiki.api.patch(f"{path_of(obj)}/status", {"status": obj["status"]})


def paused(wiki: LiveWiki) -> set[str]:
    """Return the names of the objects that their controllers leave alone, by the controllers' own rules."""
    skip = "argocd.argoproj.io/skip-reconcile"
    return {
        key.name
        for key, reconciler in read_reconcilers(wiki.api).items()
        if fields.at(reconciler.document, "spec", "suspend")
        or fields.text(reconciler.document, "metadata", "annotations", skip) == "true"
        or skip in fields.items(reconciler.document, "spec", "preservedFields", "annotations")
    }


def pauses_in_status(wiki: LiveWiki) -> list[Finding]:
    status = assess_status(gather_facts(wiki.site, SystemClock(), PlainReporter()))
    return [finding for finding in status.findings if finding.subject.startswith("gitops/")]


@pytest.fixture(scope="module")
def backed_up(tmp_path_factory: pytest.TempPathFactory, lab_directory: Path) -> Iterator[tuple[LiveWiki, str]]:
    with live_wiki(tmp_path_factory.mktemp("wiki"), lab_directory) as wiki:
        wiki.plane.make(gitops_definitions())
        wiki.plane.kubectl("wait", "--for=condition=established", "crd", "--all")

        deploy(wiki, THEME, MENU, RELEASE, APPS, MENU_APPLICATION)
        deploy(
            wiki,
            application_set("default/generator", [MENU_APPLICATION]),
            kustomization("default/web", [wiki.api.get(f"{DEPLOYMENTS}/web")]),
            kustomization("default/blog", []),
            kustomization("default/by-user", [THEME], suspend=True),
        )
        yield wiki, wiki.back_up("manifests", "volumes")


@pytest.fixture
def wiki(backed_up: tuple[LiveWiki, str]) -> Iterator[LiveWiki]:
    """Each test has to leave nothing of drkit's pauses."""
    running, _point = backed_up
    yield running

    assert paused(running) == {"by-user"}
    assert "drkit.dev/paused" not in str(read_reconcilers(running.api))
    deploy(running, THEME, APPS)


def test_point_shows_the_revisions(backed_up: tuple[LiveWiki, str]) -> None:
    wiki, point = backed_up
    (entry,) = (source for source in show_point(wiki.site, point).sources if source.name == "manifests")

    assert {
        f"Kustomization default/apps had applied main@sha1:{OLD_COMMIT}",
        f"Application default/menu had applied {OLD_COMMIT}",
        "HelmRelease wiki/release had applied 1.2.0",
    } <= set(Manifests().describe(entry))


def test_owners_stay_paused_only_where_a_commit_would_undo_the_undo(wiki: LiveWiki) -> None:
    # A commit changes the theme and drops the release. The menu is deleted by hand.
    deploy(wiki, config_map("theme", "dark"), kustomization("default/apps", [THEME], NEW_COMMIT))
    wiki.api.delete(path_of(RELEASE))
    wiki.api.delete(f"{WIKI}/configmaps/menu")

    during: list[set[str]] = []
    result = undo(wiki, "manifests/wiki", reporter=BeforeStep("objects apply", lambda: during.append(paused(wiki))))

    assert during == [{"apps", "menu", "generator", "by-user"}]
    assert paused(wiki) == {"apps", "release", "by-user"}
    assert wiki.api.get(path_of(RELEASE))["metadata"]["generation"] == 1, "it was not created paused"
    assert wiki.api.get(f"{WIKI}/configmaps/theme")["data"] == {"theme": "light"}

    assert result.report
    assert (result.report.differing_objects, result.report.partial) == (0, ())
    assert COMMITS_SINCE in str(result.changes)
    (task,) = result.report.todo
    assert "Git no longer has HelmRelease wiki/release" in task.message
    assert COMMITS_SINCE in task.message
    assert [finding.hint for finding in pauses_in_status(wiki)] == task.hint.splitlines()

    # Neither another undo nor a backup takes the pause for a difference, and the undo of the release keeps it.
    assert undo(wiki, "manifests/wiki").report is None
    exported = export(wiki.api)
    assert [fields.name(obj) for obj in exported.raw if fields.at(obj, "spec", "suspend")] == ["by-user"]

    wiki.api.patch(path_of(RELEASE), {"spec": {"interval": "9m"}})
    undo(wiki, "wiki/helmrelease/release", no_save=True)
    assert wiki.api.get(path_of(RELEASE))["spec"] == {"interval": "1m", "suspend": True}

    follow(wiki, task)


def test_pause_ends_after_ctrl_c_and_after_a_kill_with_the_next_undo(
    wiki: LiveWiki, monkeypatch: pytest.MonkeyPatch
) -> None:
    during: list[set[str]] = []

    def interrupted_undo(name: str) -> None:
        def press_ctrl_c() -> None:
            during.append(paused(wiki))
            process.note_interrupt()

        with pytest.raises(Interrupted):
            undo(wiki, name, reporter=BeforeStep("resume-gitops", press_ctrl_c), no_save=True)
        process.allow_spawning()  # drkit would have exited

    monkeypatch.setattr(live_steps.ResumeReconcilers, "run", lambda *_: None)
    interrupted_undo("wiki/pages")
    assert during == [{"web", "by-user"}]
    assert paused(wiki) == {"by-user"}

    # A kill leaves no time to clean up.
    monkeypatch.setattr(live_steps, "_resume_after_failure", lambda _: None)
    wiki.api.delete(f"{WIKI}/configmaps/theme")
    interrupted_undo("wiki/configmap/theme")
    monkeypatch.undo()

    (finding,) = pauses_in_status(wiki)
    assert "Kustomization default/apps is paused by drkit: the restore of namespace wiki" in finding.message

    (change,) = undo(wiki, "wiki/configmap/theme").changes
    assert change.description.startswith("resume Kustomization default/apps")


@pytest.mark.parametrize("mode", [pytest.param("etcd", marks=pytest.mark.hours), "manifests"])
def test_rebuild_deletes_nothing_that_git_has_dropped(wiki: LiveWiki, mode: str) -> None:
    def restore_state() -> None:
        if mode == "manifests":
            wiki.api.patch(f"{apps}/status", {"status": dict.fromkeys(APPS["status"])})
        else:  # the snapshot was taken during an undo
            wiki.api.patch(apps, pausing_patch(wiki.api.get(apps), Pause(namespaces=("wiki",))))

    apps = path_of(APPS)
    exported = export(wiki.api)
    web = kustomization("default/web", [wiki.api.get(f"{DEPLOYMENTS}/web")])

    with step_runner(exported, wiki.plane, mode) as runner:
        # After a plain loss, Flux applies a commit that has dropped the theme.
        restore_state()
        runner.run(PrepareReconcilers(holds_all=False))
        assert paused(wiki) == {"by-user"}
        assert "inventory" not in wiki.api.get(apps)["status"]

        deploy(wiki, web, kustomization("default/apps", [RELEASE], NEW_COMMIT))
        task, following = runner.run(HoldDeletions()).tasks
        assert paused(wiki) == {"apps", "by-user"}
        assert "Git no longer has ConfigMap wiki/theme" in task.message
        assert COMMITS_SINCE in task.message
        assert OLD_COMMIT[:12] in following.message
        assert len(wiki.api.get(apps)["status"]["inventory"]["entries"]) == 2

        during_hold = export(wiki.api)
        follow(wiki, task)

        # After a restore to an earlier time, nothing follows Git.
        restore_state()
        runner.run(PrepareReconcilers(holds_all=True))
        tasks = runner.run(HoldDeletions()).tasks
        assert paused(wiki) == {key.name for key in read_reconcilers(wiki.api)}
        assert wiki.api.get(apps)["status"]["inventory"] == APPS["status"]["inventory"]
        assert any("HelmRelease wiki/release" in task.message and "..HEAD`" in task.message for task in tasks)
        follow(wiki, *tasks)

    # Git would still delete the theme if that cluster were lost again.
    with step_runner(during_hold, wiki.plane, mode) as runner:
        runner.run(PrepareReconcilers(holds_all=False))
        assert paused(wiki) == {"apps", "by-user"}

    follow(wiki, task)
    deploy(wiki, web)
