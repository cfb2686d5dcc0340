"""drkit brings its own Python and Borg to a node. The node is this machine's sshd, and the packages are Debian's."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from drkit.cluster.node_runtime.archive import ARCHITECTURES, BUNDLED, VERSION, find_archive
from drkit.cluster.node_runtime.debian_mirror import MIRROR_VARIABLE, SUITE, apt_mirror
from drkit.cluster.nodes import runtime
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import SourceFailed
from drkit_lab.storage_box_server import BorgServer
from tests.support import ROOT
from tests.support.node_runtime import NodeWithPrograms, shared_runtime
from tests.support.ssh_logins import host_ssh_settings
from tests.support.volume_site import VolumeSite, create_unusual_files, mounted, snapshot

pytestmark = pytest.mark.slow

Ensure = Callable[[], Path]
_MODULES = "borg.archiver, ctypes, fcntl, resource, select, socket, sqlite3, subprocess, tempfile"


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the node's empty cache. Its second choice is ``other`` beside it."""
    shared_runtime()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "own cache"))
    monkeypatch.setattr(runtime, "DIRECTORIES", (str(tmp_path / "cache"), str(tmp_path / "other")))
    (tmp_path / "cache").mkdir()
    return tmp_path / "cache"


@pytest.fixture
def ensure(cache: Path, node_host: BorgServer) -> Ensure:
    """Return a function that connects as a new drkit process does, and returns the directory of the node's runtime."""

    def run() -> Path:
        with closing(SshNode("k3s-w1", "127.0.0.1", host_ssh_settings(node_host))) as node:
            return Path(runtime.ensure_python(node)).parents[1]

    return run


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make this a blank machine, and return the release's directory in an empty mirror."""
    monkeypatch.setattr(runtime, "BUNDLED", tmp_path / "not bundled")
    monkeypatch.setenv(MIRROR_VARIABLE, (tmp_path / "mirror").as_uri())

    release = tmp_path / "mirror/dists" / SUITE
    release.mkdir(parents=True)
    return release


def test_concurrent_uploads_leave_one_runtime_that_needs_no_file_of_the_node(cache: Path, ensure: Ensure) -> None:
    (cache / ".new/runtime/left by an interrupted upload").mkdir(parents=True)

    with ThreadPoolExecutor() as pool:
        (directory,) = {upload.result() for upload in [pool.submit(ensure) for _ in range(3)]}

    assert list(cache.iterdir()) == [directory]
    assert all(path.stat().st_mode & 0o004 for path in directory.rglob("*")), "any user can read it"

    (loader,) = directory.glob("lib/ld-linux-*")
    python = [f"/only/lib/{loader.name}", "--library-path", "/only/lib", "/only/bin/python3.13", "-I"]
    subprocess.run(["bwrap", "--ro-bind", directory, "/only", *python, "-c", f"import {_MODULES}"], check=True)


def test_cached_runtime_needs_no_download_and_outlives_unused_ones(cache: Path, ensure: Ensure, mirror: Path) -> None:
    shutil.copytree(shared_runtime(), cache / VERSION, symlinks=True)
    for name, days in (("unused", 40), ("of another machine", 20)):
        (cache / name).mkdir()
        os.utime(cache / name, (0, time.time() - days * 86400))

    assert ensure() == cache / VERSION
    assert {path.name for path in cache.iterdir()} == {VERSION, "of another machine"}


def test_runtime_that_a_power_cut_has_damaged_is_replaced(cache: Path, ensure: Ensure) -> None:
    directory = shutil.copytree(shared_runtime(), cache / VERSION, symlinks=True)
    (directory / "checked").write_text("before the reboot")
    module = directory / "lib/python3.13/borg/archive.py"
    module.write_text("")

    assert ensure() == directory
    assert module.read_text()


def test_noexec_mounts_are_passed_over_or_named(cache: Path, ensure: Ensure) -> None:
    noexec = ("-t", "tmpfs", "-o", "noexec", "none")
    other = cache.with_name("other")
    other.mkdir()

    with mounted(cache, *noexec):
        with mounted(other, *noexec), pytest.raises(SourceFailed, match="mounted with noexec"):
            ensure()

        assert ensure() == other / VERSION


def test_missing_sudo_is_not_reported_as_a_full_disk(cache: Path, node_host: BorgServer, tmp_path: Path) -> None:
    node = NodeWithPrograms(node_host, tmp_path / "bin", id="echo 1000", mkdir="exit 1")

    with closing(node), pytest.raises(SourceFailed, match="the SSH user cannot become root"):
        runtime.ensure_python(node)


def test_archive_that_changed_on_its_way_is_not_unpacked(cache: Path, node_host: BorgServer, tmp_path: Path) -> None:
    node = NodeWithPrograms(node_host, tmp_path / "bin", cat='/bin/cat "$@"; echo')

    with closing(node), pytest.raises(SourceFailed, match="arrived with the wrong digest"):
        runtime.ensure_python(node)

    assert not list(cache.iterdir())


def test_damaged_archive_on_this_machine_is_not_used(tmp_path: Path) -> None:
    shared_runtime()
    architecture = ARCHITECTURES[platform.machine()]
    (archive,) = shutil.copytree(BUNDLED, tmp_path / "copy").glob(f"*-{architecture}-*")
    assert find_archive(archive.parent, architecture)

    os.truncate(archive, 1000)
    assert find_archive(archive.parent, architecture) is None


def test_mirror_is_not_trusted(ensure: Ensure, mirror: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SourceFailed, match=r"cannot get Python and Borg .* cannot download") as unreachable:
        ensure()
    assert MIRROR_VARIABLE in unreachable.value.hint

    with urllib.request.urlopen(f"{apt_mirror()}dists/{SUITE}/InRelease") as response:  # noqa: S310 - apt's own
        release = response.read()

    (mirror / "InRelease").write_bytes(release.replace(b"Origin: Debian", b"Origin: Forger"))
    with pytest.raises(SourceFailed, match="no valid signature"):
        ensure()

    (mirror / "InRelease").write_bytes(release)
    index = mirror / f"main/binary-{ARCHITECTURES[platform.machine()]}/Packages.xz"
    index.parent.mkdir(parents=True)
    index.write_text("forged")
    with pytest.raises(SourceFailed, match=r"Packages\.xz does not have the digest"):
        ensure()

    # To a later drkit, today's signed release is a replayed one.
    monkeypatch.setattr("drkit.cluster.node_runtime.debian_mirror._OLDEST_POINT_RELEASES", {SUITE: (13, 100)})
    with pytest.raises(SourceFailed, match=r"InRelease is refused: expected Debian 13\.100 or later"):
        ensure()


@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(1800)
def test_volume_is_backed_up_and_restored_by_the_other_architecture(
    site: VolumeSite, cache: Path, node_host: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node claims to be of the other type, whose programs the kernel runs in QEMU."""
    (machine,) = ARCHITECTURES.keys() - {platform.machine()}
    subprocess.run([ROOT / "tools/emulate", machine], check=True)
    monkeypatch.setattr(runtime, "BUNDLED", tmp_path / "not bundled")

    create_unusual_files(site.root)
    before = snapshot(site.root)

    with closing(NodeWithPrograms(node_host, tmp_path / "bin", uname=f"echo {machine}")) as site.node:
        site.back_up()
        site.lose_files()
        site.load()

        reported = site.node.run(
            [runtime.ensure_python(site.node), "-c", "import os; print(os.uname().machine)"], deadline=60
        )

    assert reported.stdout.decode().strip() == machine
    assert snapshot(site.root) == before
