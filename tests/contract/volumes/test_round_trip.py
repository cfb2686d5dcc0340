"""Backing up a volume and filling a new one, on each route between the node and the vault."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.backup.create_point import create_point
from drkit.cluster.kube.api import Object
from drkit.common.clock import SystemClock
from drkit.common.errors import BackupFailed, NoSuchPoint, RestoreFailed, VerificationFailed
from drkit.common.progress import PlainReporter
from drkit.common.values import Ref
from drkit.restore.extract_files import extract
from drkit.sources.volumes import steps
from drkit.steps.request import RestoreRequest
from tests.support import ROOT
from tests.support.vault import borg_segments
from tests.support.volume_site import SOURCE, VOLUMES, VolumeSite, contents, create_unusual_files, snapshot

pytestmark = pytest.mark.hours


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changing file owners requires root")


@needs_root
@pytest.mark.parametrize("route", ["site", "over_ssh", "relayed"])
def test_volume_is_restored_with_links_holes_and_metadata(request: pytest.FixtureRequest, route: str) -> None:
    site: VolumeSite = request.getfixturevalue(route)
    create_unusual_files(site.root)
    before = snapshot(site.root)
    entry = site.back_up()
    assert (entry.details["files"], entry.details["warnings"]) == (8, [])
    assert entry.added < 1_000_000 < 2**31 < entry.size
    site.cluster.path = site.directory / "new volume"
    site.cluster.claim["spec"] = {}
    assert site.load().compared == ("volume files",)
    assert snapshot(site.root) == before
    assert (site.steps.messages, site.steps.unrestored) == ([], [])


def test_extracting_a_damaged_file_fails_and_writes_nothing(site: VolumeSite) -> None:
    (site.root / "video").write_bytes(os.urandom(1_000_000))
    site.back_up()
    (repository,) = site.directory.glob("*-volumes/*")
    max(borg_segments.chunks(repository), key=lambda chunk: len(chunk.entry)).flip_bit()

    with pytest.raises(VerificationFailed, match="video could not be extracted"):
        extract(site.site, RestoreRequest(only=(SOURCE,), paths=("video",)), site.directory / "out", PlainReporter())

    assert not list((site.directory / "out").iterdir())


def test_extracting_a_missing_path_names_the_point_that_has_it(site: VolumeSite) -> None:
    (site.root / "file").write_text("content")
    site.back_up()
    (having,) = site.site.read_catalog().points
    site.lose_files()
    site.back_up()
    with pytest.raises(NoSuchPoint, match="file not found") as raised:
        extract(site.site, RestoreRequest(only=(SOURCE,), paths=("file",)), site.directory / "out", PlainReporter())
    assert raised.value.hint.endswith(f"--point {having.id}")
    assert not list((site.directory / "out").iterdir())


@needs_root
def test_guide_restores_a_volume_with_borg_alone(site: VolumeSite) -> None:
    create_unusual_files(site.root)
    site.back_up()
    guide = (ROOT / "docs/guides/volumes.md").read_text().partition("## Restore with Borg alone")[2]
    script = re.findall(r"```sh\n(.*?)```", guide, re.DOTALL)[0]
    settings = {"VAULT": site.directory / "vault", "PASSPHRASE_FILE": site.directory / "passphrase", "SOURCE": SOURCE}
    for name, value in settings.items():
        script = re.sub(rf"(?m)^{name}=.*", f"{name}='{value}'", script)
    (output := site.directory / "by hand").mkdir()
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "HOME": str(site.directory)}
    subprocess.run(["sh", "-ec", script], cwd=output, env=environment, check=True)
    assert snapshot(output) | {".": None} == snapshot(site.root) | {".": None}  # Borg sets the root's time too early


def test_load_replaces_only_files_of_an_interrupted_attempt(site: VolumeSite) -> None:
    (site.root / "mine").write_text("as it was")
    site.back_up()
    (site.root / "mine").write_text("existing data")
    for resumed in (False, True):
        with pytest.raises(RestoreFailed, match="is not empty; nothing was changed"):
            site.load(resumed=resumed)
    assert site.load(survived=True).skipped
    assert contents(site.root) == {"mine": b"existing data"}
    site.cluster.claim["metadata"]["annotations"] = {steps.LOADING_ANNOTATION: "restore-1"}
    (site.root / "of another/copy").mkdir(parents=True)
    site.load()
    assert [path.name for path in site.root.iterdir()] == ["mine"]
    assert contents(site.root) == {"mine": b"as it was"}
    assert site.load(resumed=True).compared, "drkit may be killed between the last file and the journal's entry"


def test_name_that_cannot_be_created_costs_only_itself(site: VolumeSite) -> None:
    (site.root / "other").write_text("content")
    script = "for _ in $(seq 17); do mkdir $0; cd -P $0; done; echo deep >file"
    subprocess.run(["bash", "-ec", script, "d" * 250], cwd=site.root, check=True)
    assert "nested too deeply to be restored" in site.back_up().details["gaps"]["long-paths"]
    for restore in (site.load, site.merge):
        site.lose_files()
        restore()
        assert (site.root / "other").read_text() == "content"
        assert [reason.partition(":")[0] for _, reason, _ in site.steps.unrestored] == [
            "not restored (File name too long)"
        ]
    site.lose_files()


def test_claim_that_was_refused_makes_the_restore_partial(site: VolumeSite) -> None:
    site.back_up()
    site.cluster.claim["metadata"]["name"] = "other"
    site.load()
    assert [reason for _, reason, _ in site.steps.unrestored] == ["claim docfast/uploads not found"]


def test_volume_that_is_not_a_node_directory_fails_the_source(site: VolumeSite) -> None:
    """Write access to the parent directory must not expose other files of the node through a symlink."""
    (site.directory / "link").symlink_to(site.root)
    original = site.cluster.api.objects[VOLUMES.path][0]["spec"]
    specs: list[tuple[Object, str]] = [
        ({"csi": {"driver": "csi.hetzner.cloud"}, "volumeMode": "Block"}, "is a raw block device"),
        ({"hostPath": {"path": "/srv/../etc"}}, "has the invalid path"),
        ({"hostPath": {"path": "/"}}, "has the invalid path"),
        ({"hostPath": {"path": "/nowhere/at all"}}, "not a readable directory"),
        ({"hostPath": {"path": str(site.directory / "link")}}, "not a readable directory"),
    ]
    for spec, message in specs:
        pinned = {**spec, "nodeAffinity": original["nodeAffinity"], "claimRef": original["claimRef"]}
        site.cluster.api.objects[VOLUMES.path] = [{"metadata": {"name": "pv-1"}, "spec": pinned}]
        with pytest.raises(BackupFailed, match=message):
            site.back_up()


def test_unknown_node_fails_the_backup_and_a_claim_that_was_just_deleted_does_not(site: VolumeSite) -> None:
    with pytest.raises(BackupFailed, match="is on k3s-w1, which is not a node"):
        site.back_up(node=lambda _: None)

    source = site.cluster.source(site.node)
    sources = [replace(source, claim=Ref("docfast", "deleted")), source]
    point = create_point(site.site, sources, SystemClock(), PlainReporter()).descriptor
    assert [(entry.name, entry.ok) for entry in point.sources] == [(source.name, True)]
