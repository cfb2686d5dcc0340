"""Refills of the wiki, with its volume, its dump and its PostgreSQL, from one real control plane into another."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.errors import KubeRefused, RestoreFailed, TargetNotEmpty
from drkit.common.progress import PlainReporter
from drkit.restore.engine.report import RestoreReport
from drkit.restore.refill.run import refill_cluster, resume_refill
from drkit.sources.objects.restore.secret_passwords import secret_values
from drkit.sources.postgres.restore.password_step import is_password_of
from drkit.steps.request import RestoreRequest
from tests.support.kube.gitops_objects import with_metadata
from tests.support.kube.refill_objects import secret
from tests.support.lab.gitops_undo import ALL_KINDS, GOOD, BeforeStep
from tests.support.lab.live_wiki import CNPG, WIKI, LiveWiki, live_wiki
from tests.support.waiting import until

pytestmark = pytest.mark.hours


def test_used_data_is_refused_and_an_interrupted_refill_continues(tmp_path: Path, lab_directory: Path) -> None:
    with rebuilt_wiki(tmp_path, lab_directory) as wiki:
        execute(wiki, "create table orders as select generate_series(1, 6000); analyze orders")
        with pytest.raises(TargetNotEmpty, match=r"not new.*\n  database/wiki/db/articles: it has about \d+ rows"):
            refill(wiki)

        execute(wiki, "drop table orders")
        with pytest.raises(RestoreFailed) as raised:
            refill(wiki, BeforeStep("owners", fail))
        assert f"drkit restore --kubeconfig {kubeconfig(wiki)} --resume" in raised.value.hint

        report = resume_refill(wiki.site, RestoreRequest(), kubeconfig(wiki), lambda _: None, PlainReporter())
        assert_complete(wiki, report)


@pytest.mark.release
def test_servers_that_wait_for_a_lost_secret_get_their_data(tmp_path: Path, lab_directory: Path) -> None:
    with rebuilt_wiki(tmp_path, lab_directory) as wiki:

        def read_secret(_pod: Object) -> None:
            wiki.api.get(f"{WIKI}/secrets/by-hand")

        with pytest.raises(KubeRefused):
            read_secret({})

        with wiki.kubelet_hooks(read_secret, on_stop=lambda _: None):
            wiki.plane.kubectl("delete", "pods", "--namespace=wiki", "--all")
            wiki.api.patch(f"{CNPG}/clusters/db/status", {"status": None})
            until(lambda: get_if_exists(wiki.api, f"{WIKI}/pods/db-1"))

            assert_complete(wiki, refill(wiki))


@contextmanager
def rebuilt_wiki(
    directory: Path, lab_directory: Path, deploy: Callable[[LiveWiki], AbstractContextManager[object]] = nullcontext
) -> Iterator[LiveWiki]:
    """Back the wiki up and lose it. Yield a new one, with the vaults of the old one."""
    with live_wiki(directory, lab_directory) as old, deploy(old):
        generate_password(old, "old")
        old.plane.make([secret("wiki/by-hand", key="by hand")])
        old.back_up(*ALL_KINDS, "topology")

        with pytest.raises(TargetNotEmpty, match="the cluster that the backup was taken from"):
            refill(old, old_is_dead=True, volumes="backup")

    shutil.rmtree(directory / "pages")  # the volume is lost with its node

    with live_wiki(directory, lab_directory) as new:
        new.site = replace(new.site, vaults=old.site.vaults)
        generate_password(new, "new")
        new.write("first start")
        new.page.with_name("welcome.png").touch()
        yield new


def generate_password(wiki: LiveWiki, password: str) -> None:
    """Do what CloudNativePG does for the application's role."""
    owners = wiki.api.get(f"{WIKI}/secrets/db-ca")["metadata"]["ownerReferences"]
    wiki.plane.make([with_metadata(secret("wiki/db-app", password=password), ownerReferences=owners)], "manager")
    execute(wiki, f"create role app login password '{password}'")


def execute(wiki: LiveWiki, script: str) -> None:
    with wiki.postgres.dsn("articles").connect() as session:
        session.execute(script)


def kubeconfig(wiki: LiveWiki) -> Path:
    return wiki.plane.running.kubeconfig


def refill(wiki: LiveWiki, reporter: PlainReporter | None = None, **options: Any) -> RestoreReport:
    request = RestoreRequest(**options)
    return refill_cluster(wiki.site, request, kubeconfig(wiki), lambda _: None, reporter or PlainReporter())


def fail() -> None:
    raise RestoreFailed("the test stops the restore here")


def assert_complete(wiki: LiveWiki, report: RestoreReport) -> None:
    assert (report.partial, report.differing_objects) == ((), 0), report.warnings
    assert wiki.read() == GOOD
    assert wiki.starts[-1] == ("good", "good")
    assert list(wiki.page.parent.iterdir()) == [wiki.page]
    assert secret_values(wiki.api.get(f"{WIKI}/secrets/by-hand")) == {"key": "by hand"}
    assert secret_values(wiki.api.get(f"{WIKI}/secrets/db-app")) == {"password": "old"}

    with wiki.postgres.dsn("articles").connect() as session:
        ((verifier,),) = session.execute("select rolpassword from pg_authid where rolname = 'app'").fetchall()
    assert is_password_of("old", "app", str(verifier))
