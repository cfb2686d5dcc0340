"""Restores beside Flux and Argo CD, on a real API server. The tests write what their controllers would report."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.backup.browse.inspect_points import show_point
from drkit.cluster.gitops.pauses import REFRESH_ANNOTATION, Pause, pausing_patch
from drkit.cluster.gitops.reconcilers import ObjectKey, find_reconcilers, read_reconcilers
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, patch_if_exists
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import Interrupted
from drkit.common.findings import Finding
from drkit.common.progress import PlainReporter
from drkit.restore.gitops import fetch_revisions, live_steps
from drkit.restore.gitops.report import list_resume_tasks
from drkit.service.status.assess import assess_status
from drkit.service.status.gather import gather_facts
from drkit.sources.objects.kind import Manifests
from tests.support.kube.gitops_objects import (
    COMMITS_SINCE,
    NEW_COMMIT,
    OLD_COMMIT,
    application,
    application_set,
    definition,
    gitops_definitions,
    helm_release,
    kustomization,
)
from tests.support.kube.manifest_export import export
from tests.support.lab.flux import pending_request
from tests.support.lab.gitops_undo import BeforeStep, config_map, follow, repeating, run_rebuild_steps, undo
from tests.support.lab.live_wiki import DEPLOYMENTS, WIKI, LiveWiki, live_wiki

pytestmark = pytest.mark.hours

THEME = config_map("theme")
MENU = config_map("menu")
RELEASE = helm_release("wiki/release")
APPS = kustomization("default/apps", [THEME, RELEASE])
MENU_APPLICATION = application("default/menu", [MENU])

SOURCE_VERSION = "source.toolkit.fluxcd.io/v1"
SOURCES = f"/apis/{SOURCE_VERSION}/namespaces/default"


def path_of(reconciler: Object) -> str:
    return find_reconcilers([reconciler])[ObjectKey.of(reconciler)].path


def source(kind: str, name: str, **spec: object) -> Object:
    return {
        "apiVersion": SOURCE_VERSION,
        "kind": kind,
        "metadata": {"namespace": "default", "name": name},
        "spec": spec,
    }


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
        repositories = definition(SOURCE_VERSION, "GitRepository", "gitrepositories")
        wiki.plane.make([*gitops_definitions(), repositories, definition(SOURCE_VERSION, "HelmChart", "helmcharts")])
        wiki.plane.kubectl("wait", "--for=condition=established", "crd", "--all")
        wiki.plane.make(
            [source("GitRepository", "fleet"), source("HelmChart", "chart", sourceRef=APPS["spec"]["sourceRef"])]
        )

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


def answer_flux(wiki: LiveWiki, path: str, revision: str) -> None:
    """Report what source-controller has fetched. After a failure, for an empty revision, the old artifact stays."""
    if request := pending_request(wiki.api.get(path)):
        artifact = {"revision": revision} if revision else {}
        ready = {"type": "Ready", "status": str(bool(revision))}
        status = {"lastHandledReconcileAt": request, "artifact": artifact, "conditions": [ready]}
        wiki.api.patch(f"{path}/status", {"status": status})


def answer_argo(wiki: LiveWiki, commit: str) -> None:
    """Report what Argo CD has fetched for drkit's probes."""
    for obj in wiki.plane.objects("/apis/argoproj.io/v1alpha1/applications"):
        if "sources" in obj["spec"] and fields.text(obj, "metadata", "annotations", REFRESH_ANNOTATION):
            sync = {"status": "Synced", "revisions": [commit]} if commit else {"status": "Unknown"}
            answer = {"metadata": {"annotations": {REFRESH_ANNOTATION: None}}, "status": {"sync": sync}}
            patch_if_exists(wiki.api, path_of(obj), answer)


def rebuild(
    wiki: LiveWiki, mode: str, commit: str, chart: str = "1.2.0", *, holds_all: bool = False
) -> tuple[Finding, ...]:
    """Run the steps of a rebuild while Git has a commit, or is unreachable if that is empty. Return the tasks."""
    reconcilers = read_reconcilers(wiki.api)
    of_flux = [reconciler for key, reconciler in reconcilers.items() if key.group.endswith("fluxcd.io")]

    for reconciler in of_flux:
        ready = {"type": "Ready", "status": "True"}
        status = {"observedGeneration": reconciler.document["metadata"]["generation"], "conditions": [ready]}
        wiki.api.patch(f"{reconciler.path}/status", {"status": status})

    exported = export(wiki.api)
    if mode == "manifests":
        for reconciler in of_flux:
            wiki.api.patch(f"{reconciler.path}/status", {"status": None})
        follow(wiki, *list_resume_tasks(reconcilers))  # an export has no pauses

    def check_all_paused() -> None:
        assert paused(wiki) == {key.name for key in reconcilers}

    def answer() -> None:
        answer_flux(wiki, f"{SOURCES}/gitrepositories/fleet", f"main@sha1:{commit}" if commit else "")
        answer_flux(wiki, f"{SOURCES}/helmcharts/chart", chart)
        answer_argo(wiki, commit)

    with repeating(answer):
        tasks = run_rebuild_steps(wiki, exported, mode, check_all_paused, holds_all=holds_all)

    assert read_reconcilers(wiki.api).keys() == reconcilers.keys(), "a probe is left"
    return tasks


@pytest.mark.parametrize("mode", ["etcd", "manifests"])
def test_rebuild_resumes_only_what_would_apply_the_same(
    wiki: LiveWiki, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetch_revisions, "_POLL_SECONDS", 0.2)
    deploy(wiki, RELEASE)
    everything = {key.name for key in read_reconcilers(wiki.api)}

    # The backup was taken during an undo. Since then, only the chart has changed.
    apps = path_of(APPS)
    wiki.api.patch(apps, pausing_patch(wiki.api.get(apps), Pause(namespaces=("wiki",))))
    (upgrade,) = rebuild(wiki, mode, OLD_COMMIT, chart="2.0.0")
    assert paused(wiki) == {"release", "by-user"}
    assert "the backup had revision 1.2.0, and the newest is 2.0.0" in upgrade.message
    assert wiki.api.get(apps)["status"]["inventory"] == APPS["status"]["inventory"]
    assert wiki.api.get(path_of(RELEASE))["status"]["history"] == RELEASE["status"]["history"]

    # That cluster is lost too, after a commit. The earlier hold stays.
    tasks = rebuild(wiki, mode, NEW_COMMIT)
    assert paused(wiki) == everything
    assert [task for task in tasks if COMMITS_SINCE not in task.message] == [upgrade]
    follow(wiki, *tasks)


def test_rebuild_resumes_nothing_without_git_or_for_an_earlier_time(
    wiki: LiveWiki, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(wiki, RELEASE)
    everything = {key.name for key in read_reconcilers(wiki.api)}
    assert rebuild(wiki, "etcd", OLD_COMMIT) == ()

    tasks = rebuild(wiki, "etcd", OLD_COMMIT, holds_all=True)
    assert paused(wiki) == everything
    assert any("HelmRelease wiki/release" in task.message and "..HEAD`" in task.message for task in tasks)
    follow(wiki, *tasks)

    # The sources still show the revisions of the backup.
    monkeypatch.setattr(fetch_revisions, "_FETCH_SECONDS", 10.0)
    tasks = rebuild(wiki, "etcd", "")
    assert paused(wiki) == everything
    assert all("was not fetched" in task.message for task in tasks)
    follow(wiki, *tasks)
