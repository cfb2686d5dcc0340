"""An undo gives exactly the backup's state, and says so only if it has. The namespace is on a real API server."""

from __future__ import annotations

import base64
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.errors import PreflightFailed
from drkit.common.progress import PlainReporter
from drkit.restore.engine.report_output import format_result
from drkit.restore.undo import run as undo_run
from drkit.restore.undo.run import UndoResult
from drkit.sources.objects.restore.steps import RestoreOwners
from drkit.sources.postgres.restore.password_step import is_password_of
from drkit.steps.request import RestoreRequest
from tests.support.draws import draw
from tests.support.lab.live_wiki import CNPG, DEPLOYMENTS, WIKI, LiveWiki, definition, live_wiki
from tests.support.waiting import until

pytestmark = pytest.mark.hours

LOGIN = f"{WIKI}/secrets/login"
ALL_KINDS = ("manifests", "volumes", "command", "database", "globals")


@pytest.fixture(scope="module")
def wiki(tmp_path_factory: pytest.TempPathFactory, lab_directory: Path) -> Iterator[LiveWiki]:
    with live_wiki(tmp_path_factory.mktemp("wiki"), lab_directory) as running:
        rotate_password(running, "first")
        (running.directory / "pages/index").write_text("a file")
        running.back_up(*ALL_KINDS)
        yield running


def make(kind: str, name: str, **body: Any) -> Object:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": "wiki"}, **body}


def undo(wiki: LiveWiki, *names: str, **options: Any) -> UndoResult:
    return undo_run.undo(wiki.site, RestoreRequest(only=names, **options), lambda _: None, PlainReporter())


def rotate_password(wiki: LiveWiki, password: str) -> None:
    """Change the role and its Secret. Flux writes the objects of a HelmRelease under this manager's name."""
    url = base64.b64encode(f"postgresql://shop:{password}@db-rw/articles".encode()).decode()
    wiki.plane.make([make("Secret", "login", data={"url": url})], "helm-controller")
    with wiki.postgres.dsn("postgres").connect() as session:
        session.execute(f"alter role shop password '{password}'")


def working_password(wiki: LiveWiki) -> str:
    """Return the password in the Secret, or an empty string if the role has another one."""
    url = base64.b64decode(wiki.api.get(LOGIN)["data"]["url"]).decode()
    password = url.removeprefix("postgresql://shop:").removesuffix("@db-rw/articles")

    with wiki.postgres.dsn("postgres").connect() as session:
        ((verifier,),) = session.execute("select rolpassword from pg_authid where rolname = 'shop'").fetchall()
    return password if is_password_of(password, "shop", verifier) else ""


def files(wiki: LiveWiki) -> set[str]:
    root = wiki.directory / "pages"
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


def test_bad_upgrade_goes_back_as_one_thing_and_can_be_reverted(wiki: LiveWiki) -> None:
    rotate_password(wiki, "second")
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    wiki.plane.make([make("ConfigMap", "debug"), make("PersistentVolumeClaim", "more", spec=claim)])

    (wiki.directory / "pages/index").unlink()
    for name, text in {"index/now a directory": "", "new/segment": ""}.items():
        (wiki.directory / "pages" / name).parent.mkdir(parents=True, exist_ok=True)
        (wiki.directory / "pages" / name).write_text(text)
    upgraded_files = files(wiki)

    result = undo(wiki, "wiki")
    assert result.report
    assert result.report.partial == ()
    assert "delete ConfigMap wiki/debug, which was added since" in [change.description for change in result.changes]
    assert "PersistentVolumeClaim wiki/more was added since the backup, and stays" in str(result.warnings)
    assert "match the backup" not in format_result(result.report)
    assert "gets an earlier password" not in str(result.warnings)

    assert get_if_exists(wiki.api, f"{WIKI}/configmaps/debug") is None
    assert (working_password(wiki), files(wiki)) == ("first", {"uploads/a.png", "index"})

    wiki.wait_for_pods()
    _, _, *names, _, point = shlex.split(result.revert)
    undo(wiki, *names, point=point)
    assert get_if_exists(wiki.api, f"{WIKI}/configmaps/debug")
    assert (working_password(wiki), files(wiki)) == ("second", upgraded_files)


def test_change_that_a_controller_takes_back_is_not_a_success(wiki: LiveWiki, monkeypatch: pytest.MonkeyPatch) -> None:
    def reconcile(*_: object) -> None:
        patch = '{"data": {"theme": "dark"}}'
        wiki.plane.kubectl("-n", "wiki", "patch", "configmap", "settings", "--field-manager=gitops", "-p", patch)

    reconcile()
    rotate_password(wiki, "third")
    wiki.plane.make([make("ConfigMap", "wanted")])
    monkeypatch.setattr(RestoreOwners, "run", reconcile)

    result = undo(wiki, "manifests/wiki", keep_added=True)
    assert result.report
    (item,) = result.report.partial
    assert item.what == "data.theme of ConfigMap wiki/settings"
    assert item.reason.endswith("its field manager is gitops")

    assert get_if_exists(wiki.api, f"{WIKI}/configmaps/wanted")
    for warnings in (result.warnings, result.report.warnings):
        assert "Secret wiki/login gets an earlier password in url" in str(warnings)
    assert "not used" not in str(result.warnings)


def test_deleted_cluster_comes_back_with_its_secrets(wiki: LiveWiki) -> None:
    wiki.write("good")
    wiki.api.create(f"{WIKI}/secrets", {"metadata": {"name": "db-superuser"}, "stringData": {"password": "known"}})
    wiki.back_up(*ALL_KINDS)

    wiki.api.delete(f"{CNPG}/clusters/db")
    wiki.api.delete(f"{WIKI}/secrets/db-superuser")
    until(lambda: get_if_exists(wiki.api, f"{WIKI}/pods/db-1") is None)
    wiki.back_up("manifests")

    result = undo(wiki, "wiki/db")

    changes = {change.description for change in result.changes}
    assert {"create Cluster wiki/db", "create Secret wiki/db-superuser"} <= changes
    assert wiki.query() == "good"


@pytest.mark.parametrize(
    "name", draw(["manifests/-/CustomResourceDefinition/certificates.example.org", "wiki/certificate/a"], 1)
)
def test_deleted_definition_comes_back_with_its_objects_and_their_secrets(wiki: LiveWiki, name: str) -> None:
    wiki.plane.make([definition("Certificate", "example.org")])
    for site in ("a", "b"):
        metadata = {"name": site, "namespace": "wiki"}
        wiki.plane.make([{"apiVersion": "example.org/v1", "kind": "Certificate", "metadata": metadata}])
        uid = wiki.api.get(f"/apis/example.org/v1/namespaces/wiki/certificates/{site}")["metadata"]["uid"]

        owner = {"apiVersion": "example.org/v1", "kind": "Certificate", "name": site, "uid": uid}
        wiki.plane.make([make("Secret", site) | {"metadata": {**metadata, "ownerReferences": [owner]}}])
    wiki.back_up(*ALL_KINDS)

    wiki.plane.kubectl("delete", "crd/certificates.example.org")
    wiki.plane.kubectl("delete", "--namespace=wiki", "--ignore-not-found", "secret/a", "secret/b")

    result = undo(wiki, name)

    created = {f"create {kind} wiki/{site}" for kind in ("Certificate", "Secret") for site in ("a", "b")}
    assert {change.description for change in result.changes} == {
        "create CustomResourceDefinition certificates.example.org",
        *created,
    }


def test_namespace_whose_only_volume_is_gone_is_not_called_restored(wiki: LiveWiki) -> None:
    good = wiki.back_up(*ALL_KINDS, "topology")
    wiki.api.delete(f"{DEPLOYMENTS}/web")
    wiki.api.delete(f"{WIKI}/persistentvolumeclaims/pages")
    until(lambda: get_if_exists(wiki.api, f"{WIKI}/persistentvolumeclaims/pages") is None)
    wiki.back_up(*ALL_KINDS, "topology")

    with pytest.raises(PreflightFailed, match="volumes/wiki/pages shrank") as refusal:
        undo(wiki, "wiki")
    assert f"--take volumes/wiki/pages={good}" in refusal.value.hint

    undo(wiki, "wiki", take=(("volumes/wiki/pages", good),))
    assert wiki.page.exists()

    elsewhere = RestoreRequest(only=("wiki/configmap/settings",), take=(("volumes/wiki/pages", good),))
    assert "has no effect" in str(undo_run.preview_undo(wiki.site, elsewhere, PlainReporter()).warnings)
