"""What a backup leaves out is configured, or named."""

import os
from pathlib import Path

import pytest

from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.inventory import LocalNode
from drkit.config.volume_section import VolumeSelector
from drkit.sources.kinds import kind_of
from drkit.sources.volumes.source import volume_sources
from tests.support.kube.api_server import memory_api
from tests.support.tcp_proxy import CuttingProxy
from tests.support.volume_site import SOURCE, Cluster, VolumeSite, contents, mounted, settle

pytestmark = pytest.mark.slow


TAG = "Signature: 8a477f597d28d172789f06886806bc55\n"


def test_excluded_files_are_neither_stored_nor_watched_nor_deleted(site: VolumeSite) -> None:
    kept = {
        "a/keep": "",
        "a/previews.txt": "",
        "tagged/CACHEDIR.TAG": TAG,
        "forged/CACHEDIR.TAG": "",
        "forged/keep": "",
    }
    left_out = ("a/previews/1", "a/b/c.tmp", "d.tmp", "tagged/thumbnail", "lost+found/1")
    for name, text in (kept | dict.fromkeys(left_out, "")).items():
        (site.root / name).parent.mkdir(parents=True, exist_ok=True)
        (site.root / name).write_text(text)
    settle(site.root)

    first = site.back_up(exclude=("*/previews", "**/*.tmp"))
    for name in left_out:
        (site.root / name).write_text("changed")
    assert site.back_up(exclude=("*/previews", "**/*.tmp")).linked == first.linked
    assert (first.details["files"], first.details["warnings"]) == (len(kept), [])
    assert list(kind_of(first).describe(first))[1] == "left out by CACHEDIR.TAG: tagged"

    site.merge()
    assert site.steps.texts("warning") == []

    site.lose_files()
    site.load()
    assert contents(site.root).keys() == kept.keys()


def test_files_that_move_change_and_vanish_during_the_backup_are_read_again(
    direct: VolumeSite, proxy: CuttingProxy
) -> None:
    root = direct.root
    (root / "inbox/contracts/2026").mkdir(parents=True)
    for name in ("changed", "vanishing", "large"):
        (root / name).write_bytes(os.urandom(20_000_000 if name == "large" else 1))

    def application() -> None:
        (root / "inbox/contracts").rename(root / "contracts")
        (root / "contracts/new").mkdir()
        (root / "changed").write_text("again")
        (root / "vanishing").unlink()

    proxy.on_limit = application
    proxy.cut_after(1_000_000)
    entry = direct.back_up()
    assert entry.ok
    assert entry.details["warnings"] == []
    extracted = direct.extract()
    assert contents(extracted) == contents(root)
    assert (extracted / "contracts/2026").is_dir()


def test_nested_mount_and_lost_disk_are_named(site: VolumeSite) -> None:
    with mounted(site.root, "-t", "tmpfs", "none"):
        (site.root / "my photos").mkdir()
        with mounted(site.root / "my photos", "-t", "tmpfs", "none"):
            (warning,) = site.back_up().details["warnings"]
    assert warning == f"{SOURCE}: on another file system, and not backed up: my photos"
    (warning,) = site.back_up().details["warnings"]
    assert warning.endswith(f"no longer mounted at {site.root}")


def test_unreadable_file_makes_the_backup_partial(site: VolumeSite, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("readable", "secret"):
        (site.root / name).write_text("content")
    (site.root / "secret").chmod(0)
    attach = site.node.attach
    without_privileges = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    monkeypatch.setattr(site.node, "attach", lambda argv: attach([*without_privileges, *argv]))
    settle(site.root)
    for _ in range(2):
        entry = site.back_up()
        assert (entry.status, list(entry.details["unreadable"])) == ("partial", ["secret"])
        assert "Permission denied" in entry.error


def test_claim_without_a_volume_is_passed_over(tmp_path: Path) -> None:
    with memory_api() as api:
        Cluster(api, tmp_path)
        for entry in (VolumeSelector(namespace="docfast"), VolumeSelector(claim="docfast/uploads")):
            assert not volume_sources([entry], connect(api.access), LocalNode)
        assert volume_sources([VolumeSelector(claim="docfast/missing")], connect(api.access), LocalNode)
