"""Restores beside the released kustomize-controller of Flux, which reconciles every 20 seconds and prunes.

The repository has the layout of ``flux bootstrap``: a root deploys itself, and one Kustomization for each application.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube import fields
from drkit.common.findings import Finding
from tests.support.draws import draw
from tests.support.kube.manifest_export import export
from tests.support.lab.flux import Flux, Repository, install_controller, kustomization, running_flux
from tests.support.lab.git_repository import Files
from tests.support.lab.gitops_undo import (
    ALL_KINDS,
    GOOD,
    MENU,
    PAGES,
    DeployedWiki,
    blog,
    complete_report,
    config_map,
    follow,
    repeating,
    run_rebuild_steps,
    undo,
)
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.lab.live_wiki import DEPLOYMENTS, WIKI, live_wiki
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]

ROOT = "flux-system/flux-system"
APP = "flux-system/wiki"
BLOG = "flux-system/blog"


@dataclass(frozen=True, kw_only=True)
class Fleet(DeployedWiki):
    """The wiki, Flux, and the repository of the root."""

    flux: Flux
    git: Repository

    def bootstrap(self, files: Files | None = None) -> None:
        """Let Flux take over the wiki. ``files`` change the default layout."""
        root = kustomization(ROOT, "cluster")
        layout = {
            "cluster/root.yaml": [root],
            "cluster/blog.yaml": [kustomization(BLOG, "blog")],
            "cluster/wiki.yaml": [kustomization(APP, "wiki")],
            **blog("first"),
            **self.wiki_files,
            **(files or {}),
        }
        commit = self.git.commit({name: objects for name, objects in layout.items() if objects})

        self.wiki.plane.make([root], "kustomize-controller")
        self.flux.wait_for_commit(commit, ROOT)
        until(self._has_deployed, every=0.3)

    def _has_deployed(self) -> bool:
        return all(fields.text(obj, "status", "lastAppliedRevision") for obj in self.flux.kustomizations().values())


@pytest.fixture(scope="module")
def controller() -> Path:
    return install_controller()


@contextmanager
def running_fleet(controller: Path, directory: Path, lab_directory: Path) -> Iterator[Fleet]:
    with live_wiki(directory, lab_directory) as wiki, running_flux(controller, wiki.plane, directory / "flux") as flux:
        yield Fleet(wiki=wiki, flux=flux, git=flux.add_repository("fleet"))


@pytest.fixture
def fleet(controller: Path, tmp_path: Path, lab_directory: Path) -> Iterator[Fleet]:
    with running_fleet(controller, tmp_path, lab_directory) as running:
        yield running


def test_bad_commit_is_undone_and_flux_waits_for_its_revert(fleet: Fleet) -> None:
    wiki = fleet.wiki
    fleet.bootstrap()
    wiki.back_up(*ALL_KINDS)

    bad = fleet.git.commit(
        {
            "wiki/Deployment-web.yaml": [],
            "wiki/PersistentVolumeClaim-pages.yaml": [],
            "wiki/ConfigMap-settings.yaml": [config_map("settings", "dark")],
            "wiki/ConfigMap-debug.yaml": [config_map("debug")],
        }
    )
    fleet.flux.wait_for_commit(bad, APP)
    fleet.wait_for_deletion(PAGES)

    (task,) = complete_report(undo(wiki, "wiki")).todo
    assert "Git no longer has PersistentVolumeClaim wiki/pages, Deployment wiki/web" in task.message
    assert fleet.git.named_commits(task) == [bad]

    fleet.flux.reconcile(ROOT, APP)
    assert fleet.flux.suspended() == {APP}
    assert (wiki.read(), fleet.theme(), fleet.exists(f"{WIKI}/configmaps/debug")) == (GOOD, "light", False)
    claim = fleet.uid(PAGES)

    reverted = fleet.git.revert(bad)
    follow(wiki, task)
    fleet.flux.wait_for_commit(reverted, APP)
    assert (wiki.read(), fleet.theme(), fleet.uid(PAGES)) == (GOOD, "light", claim)

    # Flux owns the restored objects again: a commit can remove one, or one of its fields.
    emptied = {**config_map("menu"), "data": {}}
    later = fleet.git.commit({"wiki/Deployment-web.yaml": [], "wiki/ConfigMap-menu.yaml": [emptied]})
    fleet.flux.wait_for_commit(later, APP)
    assert not fleet.exists(f"{DEPLOYMENTS}/web")
    assert "data" not in wiki.api.get(MENU)


@pytest.fixture(scope="module")
def two_repositories(
    controller: Path, tmp_path_factory: pytest.TempPathFactory, lab_directory: Path
) -> Iterator[tuple[Fleet, Repository]]:
    """Yield a fleet, and the wiki's own repository. Each test leaves the wiki as it was, with nothing paused."""
    with running_fleet(controller, tmp_path_factory.mktemp("fleet"), lab_directory) as fleet:
        application = fleet.flux.add_repository("application")
        application.commit({**fleet.wiki_files, **blog("first")})
        fleet.bootstrap({"cluster/wiki.yaml": [kustomization(APP, "wiki", "application")]})
        yield fleet, application


def declare_wiki(fleet: Fleet, **spec: Any) -> None:
    commit = fleet.git.commit({"cluster/wiki.yaml": [kustomization(APP, "wiki", "application", **spec)]})
    fleet.flux.wait_for_commit(commit, ROOT, BLOG)
    fleet.flux.reconcile(ROOT, APP, BLOG)


def rebuild(fleet: Fleet, mode: str, *, holds_all: bool = False) -> tuple[Finding, ...]:
    """Run the steps of a rebuild around the start of Flux, and return the tasks."""
    fleet.flux.stop()
    exported = export(fleet.wiki.api)

    if mode == "manifests":
        for name, obj in fleet.flux.kustomizations().items():
            fleet.wiki.api.patch(f"{fleet.flux.path(name)}/status", {"status": dict.fromkeys(obj["status"])})

    with repeating(fleet.flux.answer_requests):
        tasks = run_rebuild_steps(fleet.wiki, exported, mode, fleet.flux.start, holds_all=holds_all)

    fleet.flux.reconcile(ROOT, APP, BLOG)
    return tasks


def commit_after_backup(repository: Repository, files: Files) -> str:
    """Make a commit that Flux sees only if it is asked to fetch."""
    repository.has_webhook = False
    commit = repository.commit(files)
    repository.has_webhook = True
    return commit


@pytest.mark.parametrize(
    ("mode", "spec", "paused"),
    draw([("etcd", {}, [APP]), ("manifests", {}, [APP]), ("etcd", {"suspend": False}, [ROOT, APP])], 1),
)
def test_rebuild_resumes_only_where_git_has_not_changed(
    two_repositories: tuple[Fleet, Repository], mode: str, spec: dict[str, Any], paused: list[str]
) -> None:
    fleet, application = two_repositories
    declare_wiki(fleet, **spec)

    assert rebuild(fleet, mode) == ()
    assert fleet.flux.suspended() == set()

    commit = commit_after_backup(application, {"wiki/ConfigMap-menu.yaml": []})
    (task,) = rebuild(fleet, mode)
    assert (fleet.exists(MENU), fleet.flux.suspended()) == (True, set(paused))
    assert application.named_commits(task) == [commit]

    follow(fleet.wiki, task)
    fleet.wait_for_deletion(MENU)
    fleet.flux.wait_for_commit(application.revert(commit), APP)
