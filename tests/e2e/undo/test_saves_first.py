"""An undo keeps what has survived the mistake, and destroys nothing that it has not saved.

Each test leaves the namespace as it was backed up. ``tests/histories`` searches for further stories of this kind.
"""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.clock import parse_timestamp
from drkit.common.errors import PreflightFailed, RestoreFailed, TargetNotEmpty
from drkit.common.progress import PlainReporter
from drkit.restore.run import restore
from drkit.restore.undo import run as undo_run
from drkit.restore.undo.run import UndoResult
from drkit.sources.volumes.steps import MergeFiles
from drkit.steps.request import RestoreRequest
from drkit.target.gate.admission_policy import read_gate
from tests.support.kube.gate_objects import workload
from tests.support.lab.live_wiki import DEPLOYMENTS, VOLUMES, WIKI, LiveWiki, live_wiki
from tests.support.volume_site import mounted
from tests.support.waiting import until

pytestmark = pytest.mark.hours

PAGES = f"{WIKI}/persistentvolumeclaims/pages"
SETTINGS = f"{WIKI}/configmaps/settings"
ALL_KINDS = ("manifests", "volumes", "command", "database", "globals")


@pytest.fixture(scope="module")
def wiki(tmp_path_factory: pytest.TempPathFactory, lab_directory: Path) -> Iterator[LiveWiki]:
    with live_wiki(tmp_path_factory.mktemp("wiki"), lab_directory) as running:
        running.back_up(*ALL_KINDS)
        yield running


def undo(wiki: LiveWiki, *names: str, reporter: PlainReporter | None = None, **options: Any) -> UndoResult:
    request = RestoreRequest(only=names, **options)
    return undo_run.undo(wiki.site, request, lambda _: None, reporter or PlainReporter())


def follow(wiki: LiveWiki, hint: str) -> UndoResult:
    """Run the undo at the end of a hint, which names its point."""
    _, _, arguments = hint.rpartition("drkit undo ")
    words = shlex.split(arguments)
    *names, _, point = [word for word in words if word != "--keep-added"]
    return undo(wiki, *names, point=point, keep_added="--keep-added" in words)


def descriptions(result: UndoResult) -> list[str]:
    return [change.description for change in result.changes]


def set_reclaim_policy(wiki: LiveWiki, claim: str, policy: str) -> None:
    volume = wiki.api.get(f"{WIKI}/persistentvolumeclaims/{claim}")["spec"]["volumeName"]
    wiki.api.patch(f"{VOLUMES}/{volume}", {"spec": {"persistentVolumeReclaimPolicy": policy}})


def static_volume(claim: str, path: Path) -> Object:
    namespace, name = claim.split("/")
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "hostPath": {"path": str(path)},
        "claimRef": {"namespace": namespace, "name": name},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}


@pytest.mark.slow
def test_retained_volumes_of_a_deleted_namespace_are_kept(wiki: LiveWiki) -> None:
    for claim in ("pages", "notes"):
        set_reclaim_policy(wiki, claim, "Retain")
    wiki.write("newer")
    wiki.api.delete(WIKI)

    result = undo(wiki, "wiki")
    wiki.wait_for_pods()
    assert wiki.read() == ["newer", "good", "newer"]
    assert result.report
    assert (result.report.partial, result.report.differing_objects) == ((), 0)

    for warning in result.report.warnings:
        if warning.startswith("kept the data"):
            assert follow(wiki, warning).revert
    assert wiki.read() == ["good"] * 3

    wiki.wait_for_pods()
    for claim in ("pages", "notes"):
        set_reclaim_policy(wiki, claim, "Delete")
    wiki.back_up(*ALL_KINDS)


def test_volume_of_a_deleted_claim_does_not_go_with_the_stopped_pod(wiki: LiveWiki) -> None:
    wiki.page.write_text("newer")
    wiki.api.delete(PAGES)

    # Either undo might stop the pod: it reads the one, and is a client of the other.
    with pytest.raises(PreflightFailed, match="would be gone if its pod were stopped"):
        undo(wiki, "wiki/configmap/settings")
    with pytest.raises(PreflightFailed, match="would be gone if its pod were stopped") as raised:
        undo(wiki, "command/wiki/notes")

    _, _, claim = raised.value.hint.splitlines()[0].rpartition("drkit undo ")
    result = undo(wiki, claim)
    wiki.wait_for_pods()
    assert (wiki.page.read_text(), wiki.starts[-1][0]) == ("newer", "newer")
    assert "deletionTimestamp" not in wiki.api.get(PAGES)["metadata"]
    assert any("to Retain" in line for line in descriptions(result))

    set_reclaim_policy(wiki, "pages", "Delete")
    wiki.write("good")
    wiki.back_up(*ALL_KINDS)


def test_data_of_a_deleted_workload_is_kept(wiki: LiveWiki) -> None:
    wiki.write("newer")
    wiki.plane.kubectl("-n", "wiki", "delete", "deployment/web", "deployment/notes", "--cascade=foreground")

    undo(wiki, "manifests/wiki", "volumes/wiki/pages", "command/wiki/notes")
    wiki.wait_for_pods()
    assert wiki.read() == ["newer"] * 3
    wiki.write("good")


def test_files_that_backups_now_leave_out_are_not_overwritten_unsaved(wiki: LiveWiki) -> None:
    wiki.api.patch(PAGES, {"metadata": {"annotations": {"drkit.dev/exclude": "uploads"}}})
    wiki.page.write_text("newer")

    report = undo(wiki, "wiki/pages").report
    assert report
    (left_out,) = report.partial
    assert (wiki.page.read_text(), "uploads/a.png" in left_out.reason) == ("newer", True)

    by_name = undo(wiki, "wiki/pages:uploads/a.png")
    assert wiki.page.read_text() == "good"
    follow(wiki, by_name.revert)
    assert wiki.page.read_text() == "newer"

    wiki.api.patch(PAGES, {"metadata": {"annotations": {"drkit.dev/exclude": None}}})
    wiki.write("good")


@pytest.mark.parametrize("name", ["wiki/pages", "wiki/pages:uploads/a.png"])
def test_files_that_a_mount_hides_are_left_alone(wiki: LiveWiki, name: str) -> None:
    added = wiki.page.with_name("added")
    added.write_text("newer")
    wiki.page.write_text("newer")

    with mounted(wiki.page.parent, "-t", "tmpfs", "none"):
        report = undo(wiki, name).report

    assert report
    (covered,) = report.partial
    assert "something is mounted there: uploads/a.png" in covered.reason
    assert (wiki.page.read_text(), added.read_text()) == ("newer", "newer")

    added.unlink()
    wiki.write("good")


@pytest.mark.slow
def test_write_after_the_save_is_saved_too(wiki: LiveWiki, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program on the node itself is not stopped."""
    run = MergeFiles.run

    def run_after_a_write(step: MergeFiles, call: Any) -> Any:
        wiki.page.write_text("late")
        return run(step, call)

    with monkeypatch.context() as patch:
        patch.setattr(MergeFiles, "run", run_after_a_write)
        result = undo(wiki, "wiki/pages")

    assert wiki.page.read_text() == "good"
    follow(wiki, result.revert)
    assert wiki.page.read_text() == "late"
    wiki.write("good")


def test_file_is_not_deleted_while_its_save_shares_a_damaged_chunk(wiki: LiveWiki) -> None:
    video = wiki.page.with_name("video")
    content = os.urandom(1_000_000)
    video.write_bytes(content)
    wiki.back_up(*ALL_KINDS)

    vault = wiki.site.vaults["cluster"]
    repository = Path(vault.linked(vault.linked_name("shop", "volumes/wiki/pages")).repository.url)
    (segment,) = (file for file in repository.glob("data/*/*") if file.stat().st_size > len(content))
    with segment.open("r+b") as file:
        file.seek(len(content) // 2)
        file.write(b"damage")
    video.rename(video.with_name("only-copy"))

    report = undo(wiki, "wiki/pages").report

    assert report
    assert (report.partial, video.read_bytes() == content) == ((), True)
    video.unlink()
    wiki.back_up(*ALL_KINDS)


def test_deleted_directory_of_a_bound_claim_comes_back(wiki: LiveWiki) -> None:
    shutil.rmtree(wiki.directory / "pages")

    undo(wiki, "wiki/pages")

    assert wiki.page.read_text() == "good"


def test_volume_that_never_becomes_quiet_is_not_changed(wiki: LiveWiki) -> None:
    class WritesAfterEachSave(PlainReporter):
        def note(self, message: str) -> None:
            if "is saved in backup" in message:
                wiki.page.write_text(message)

    with pytest.raises(RestoreFailed, match="a program still writes to it: uploads/a"):
        undo(wiki, "wiki/pages", reporter=WritesAfterEachSave())

    assert "is saved in backup" in wiki.page.read_text()
    wiki.wait_for_pods()
    wiki.write("good")


def test_shared_directory_stops_its_other_writers_and_leaves_inner_volumes_alone(wiki: LiveWiki) -> None:
    inner = wiki.directory / "pages/shop"
    inner.mkdir()
    (inner / "order").write_text("old")
    wiki.back_up(*ALL_KINDS)
    wiki.plane.make([static_volume("shop/orders", inner)])

    request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    metadata = {"namespace": "default", "name": "uploads"}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": request}
    container = {"name": "browser", "image": "browser", "volumeMounts": [{"name": "uploads", "mountPath": "/files"}]}
    volume = {"name": "uploads", "persistentVolumeClaim": {"claimName": "uploads"}}
    browser = workload("default/browser", containers=[container], volumes=[volume])

    wiki.plane.make([static_volume("default/uploads", inner.parent), claim, browser])
    wiki.plane.kubectl("wait", "--for=jsonpath={.status.phase}=Bound", "pvc/uploads", "--timeout=60s")
    wiki.plane.kubectl("rollout", "status", "deployment/browser")
    (inner / "order").write_text("newer")
    wiki.page.write_text("oops")

    result = undo(wiki, "wiki/pages")
    assert (wiki.page.read_text(), (inner / "order").read_text()) == ("good", "newer")
    assert "stop Deployment default/browser until the data is restored" in descriptions(result)
    assert any("it belongs to volume shop/orders" in warning for warning in result.warnings)

    wiki.plane.kubectl("delete", "deployment/browser", "pvc/uploads", "pv/uploads", "pv/orders")
    shutil.rmtree(inner)
    wiki.wait_for_pods()
    wiki.back_up(*ALL_KINDS)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["manifests/wiki", "volumes/wiki/pages", "command/wiki/notes"])
def test_restore_to_here_overwrites_nothing(wiki: LiveWiki, name: str) -> None:
    wiki.write("newer")
    wiki.api.patch(SETTINGS, {"data": {"theme": "newer"}})

    # With an object in the plan, the first step would close the gate.
    request = RestoreRequest(target="here", only=(name, "manifests/wiki/Deployment/web"))
    with pytest.raises(TargetNotEmpty) as raised:
        restore(wiki.site, request, pytest.fail, PlainReporter())

    assert (wiki.read(), wiki.api.get(SETTINGS)["data"]["theme"]) == (["newer"] * 3, "newer")
    assert (read_gate(wiki.api), bool(get_if_exists(wiki.api, f"{DEPLOYMENTS}/web"))) == (None, True)
    assert f"drkit undo {name}" in raised.value.hint
    assert "--keep-added" in raised.value.hint

    wiki.api.patch(SETTINGS, {"data": {"theme": "light"}})
    wiki.write("good")


def test_revert_that_would_make_kubernetes_delete_a_volume_is_refused(wiki: LiveWiki) -> None:
    queue = workload("default/queue") | {"kind": "StatefulSet"}
    queue["spec"] |= {"replicas": 0, "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}
    volume = static_volume("default/old", wiki.directory / "old")
    volume["spec"]["persistentVolumeReclaimPolicy"] = "Delete"
    wiki.plane.make([queue, volume])
    wiki.back_up("manifests")

    wiki.plane.kubectl("scale", "statefulset/queue", "--replicas=1")
    with pytest.raises(PreflightFailed, match="deletes the claims of its further pods"):
        undo(wiki, "manifests/default/StatefulSet/queue")

    released = {"persistentVolumeReclaimPolicy": "Retain", "claimRef": {"uid": "of-a-deleted-claim"}}
    wiki.api.patch(f"{VOLUMES}/old", {"spec": released})
    wiki.plane.kubectl("wait", "--for=jsonpath={.status.phase}=Released", "pv/old", "--timeout=60s")
    with pytest.raises(PreflightFailed, match="deletes its data because it has no claim"):
        undo(wiki, "manifests/-/PersistentVolume/old")

    wiki.plane.kubectl("delete", "statefulset/queue", "pv/old")
    wiki.back_up("manifests")


def test_hint_for_a_changed_image_takes_the_same_backup(wiki: LiveWiki) -> None:
    point = wiki.back_up(*ALL_KINDS)
    until(lambda: f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}" > point)  # Kubernetes records whole seconds
    wiki.plane.kubectl("-n", "wiki", "set", "image", "deployment/web", "web=web:2")
    wiki.plane.kubectl("-n", "wiki", "rollout", "status", "deployment/web")

    preview = undo_run.preview_undo(wiki.site, RestoreRequest(only=("wiki/pages",)), PlainReporter())
    (warning,) = [line for line in preview.warnings if "keeps web:2" in line]
    *names, _, time = shlex.split(warning.rpartition("drkit undo ")[-1])
    result = undo(wiki, *names, at=parse_timestamp(time))

    assert {planned.point for planned in result.sources} == {point}
    assert wiki.api.get(f"{DEPLOYMENTS}/web")["spec"]["template"]["spec"]["containers"][0]["image"] == "web"
    wiki.wait_for_pods()


def test_hint_gives_up_only_what_cannot_be_saved(wiki: LiveWiki) -> None:
    wiki.write("oops")
    wiki.note.write_text("damaged")

    with pytest.raises(PreflightFailed, match="cannot save the current state") as raised:
        undo(wiki, "wiki", keep_added=True)

    *safe_ways, last = raised.value.hint.splitlines()
    assert safe_ways
    assert "--no-save" not in str(safe_ways)
    assert last.startswith("to overwrite it for good: drkit undo command/wiki/notes --keep-added --point ")
    assert (wiki.page.read_text(), wiki.query()) == ("oops", "oops")

    wiki.wait_for_pods()
    wiki.write("good")


def test_one_word_is_a_namespace_and_otherwise_a_database(wiki: LiveWiki) -> None:
    def selected(name: str) -> set[str]:
        preview = undo_run.preview_undo(wiki.site, RestoreRequest(only=(name,)), PlainReporter())
        return {planned.source.partition("/")[0] for planned in preview.sources}

    assert "volumes" in selected("wiki")
    assert "database" in selected("articles")
    assert "volumes" not in selected("articles")
