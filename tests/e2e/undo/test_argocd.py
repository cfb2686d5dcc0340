"""An undo beside the released Argo CD. A root Application deploys one for the wiki and one for a blog."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from drkit.common.findings import Finding
from tests.support.kube.manifest_export import export
from tests.support.lab.argocd import ArgoCD, application, install_argocd, running_argocd
from tests.support.lab.git_repository import GitRepository
from tests.support.lab.gitops_undo import (
    ALL_KINDS,
    GOOD,
    PAGES,
    BeforeStep,
    DeployedWiki,
    blog,
    complete_report,
    config_map,
    follow,
    run_rebuild_steps,
    undo,
)
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.lab.live_wiki import DEPLOYMENTS, WIKI, live_wiki

pytestmark = [pytest.mark.release, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]


@dataclass(frozen=True, kw_only=True)
class Fleet(DeployedWiki):
    """``git`` has the root and the wiki. The blog has a repository of its own."""

    argo: ArgoCD
    git: GitRepository
    blog_git: GitRepository

    def bootstrap(self) -> None:
        blog_commit = self.blog_git.commit(blog("first"))
        applications = [application("wiki", self.git, "wiki"), application("blog", self.blog_git, "blog")]
        commit = self.git.commit({"cluster/applications.yaml": applications, **self.wiki_files})

        self.wiki.plane.make([application("root", self.git, "cluster")])
        self.argo.wait_for_commit(commit, "root", "wiki")
        self.argo.wait_for_commit(blog_commit, "blog")

    def deploy_blog(self) -> None:
        self.argo.deploy(self.blog_git.commit(blog(f"after {self.blog_git.head()}")), "blog")

    def revert_last_commit(self) -> None:
        self.argo.deploy(self.git.revert("HEAD"), "wiki")
        self.wiki.wait_for_pods()

    def rebuild(self, mode: str) -> tuple[Finding, ...]:
        """Run the steps of a rebuild around the start of Argo CD, which must be stopped."""
        return run_rebuild_steps(self.wiki, export(self.wiki.api), mode, self.argo.start)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory, lab_directory: Path) -> Iterator[Fleet]:
    """Each test leaves the wiki deployed as it was, with nothing paused."""
    program = install_argocd()
    tmp_path = tmp_path_factory.mktemp("fleet")

    with live_wiki(tmp_path, lab_directory) as wiki, running_argocd(program, wiki.plane, tmp_path / "argocd") as argo:
        deployed = Fleet(
            wiki=wiki, argo=argo, git=GitRepository(tmp_path / "fleet"), blog_git=GitRepository(tmp_path / "blog")
        )
        deployed.bootstrap()
        yield deployed


def test_bad_commit_is_undone_and_argo_cd_waits_for_its_revert(fleet: Fleet) -> None:
    wiki = fleet.wiki
    wiki.back_up(*ALL_KINDS)

    bad = fleet.git.commit(
        {
            "wiki/Deployment-web.yaml": [],
            "wiki/PersistentVolumeClaim-pages.yaml": [],
            "wiki/ConfigMap-settings.yaml": [config_map("settings", "dark")],
            "wiki/ConfigMap-debug.yaml": [config_map("debug")],
        }
    )
    fleet.argo.deploy(bad, "wiki")
    fleet.wait_for_deletion(PAGES)

    result = undo(wiki, "wiki", reporter=BeforeStep("resume-gitops", fleet.deploy_blog))
    (task,) = complete_report(result).todo
    assert "Git no longer has PersistentVolumeClaim wiki/pages, Deployment wiki/web" in task.message
    assert fleet.git.named_commits(task) == [bad]

    fleet.argo.deploy(bad, "root")
    assert fleet.argo.skipped() == {"wiki"}
    assert (wiki.read(), fleet.theme(), fleet.exists(f"{WIKI}/configmaps/debug")) == (GOOD, "light", False)
    claim = fleet.uid(PAGES)

    # The cache of Argo CD still has the bad commit.
    reverted = fleet.git.revert(bad)
    follow(wiki, task)
    fleet.argo.wait_for_commit(reverted, "wiki")
    assert (wiki.read(), fleet.theme(), fleet.uid(PAGES)) == (GOOD, "light", claim)

    # Argo CD owns the restored objects again.
    fleet.argo.deploy(fleet.git.commit({"wiki/Deployment-web.yaml": []}), "wiki")
    assert not fleet.exists(f"{DEPLOYMENTS}/web")
    fleet.revert_last_commit()
