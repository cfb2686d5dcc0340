"""Backing up and restoring the files of a volume, locally and over SSH.

The API is in memory. The test acts as the provisioner and reacts only to the claim's selected-node annotation.
"""

from __future__ import annotations

import io
import os
import socket
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.nodes.node import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import RestoreFailed, SourceFailed, VerificationFailed
from drkit.common.values import Ref
from drkit.sources.volumes import volume_archive, volume_steps
from drkit.sources.volumes.volume_source import ClaimSource
from drkit.sources.volumes.volume_steps import LoadVolume, VerifyVolume
from drkit.target.machines import NewNode
from drkit.vault.points.descriptor import SourceEntry
from drkit_lab.storage_box_server import BorgServer
from tests.contract.cluster.test_node import host_ssh_settings
from tests.contract.node_suite import shell_host
from tests.support.kube.api_server import MemoryApi, memory_api, resource
from tests.support.restore.step_runner import MACHINE, StepRunner, make_plan
from tests.support.vault.memory_vault import MemoryVault, store_source
from tests.support.vault.verify_source import ContentReport, verify_source

CLAIMS = resource("persistentvolumeclaims", "PersistentVolumeClaim")
VOLUMES = resource("persistentvolumes", "PersistentVolume", namespaced=False)
NODES = resource("nodes", "Node", namespaced=False)
HOST = "kubernetes.io/hostname"
NAME = Ref("docfast", "uploads")


@pytest.fixture(scope="module")
def host() -> Iterator[BorgServer]:
    with shell_host() as running:
        yield running


@pytest.fixture(params=["here", "over SSH"])
def node(request: pytest.FixtureRequest, host: BorgServer) -> Iterator[Node]:
    """Yield the node that hosts the volumes."""
    if request.param == "here":
        yield LocalNode("k3s-w1")
    else:
        remote = SshNode("k3s-w1", "127.0.0.1", host_ssh_settings(host))
        yield remote
        remote.close()


@pytest.fixture
def local_node() -> Node:
    """Return a local node, for tests that do not depend on the transport."""
    return LocalNode("k3s-w1")


def volume(name: str, path: Path) -> Object:
    """Return a PersistentVolume as local-path creates it."""
    term = {"matchExpressions": [{"key": HOST, "operator": "In", "values": ["host-of-w1"]}]}
    affinity = {"required": {"nodeSelectorTerms": [term]}}
    return {
        "metadata": {"name": name},
        "spec": {
            "hostPath": {"path": str(path)},
            "nodeAffinity": affinity,
            "claimRef": {"namespace": NAME[0], "name": NAME[1]},
        },
    }


class Cluster:
    """One node, one claim, and a provisioner that binds the claim once its node is selected."""

    def __init__(self, api: MemoryApi, directory: Path) -> None:
        self.api, self.path = api, directory / "volume"
        api.resources += [CLAIMS, VOLUMES, NODES]
        api.add(NODES, {"metadata": {"name": "k3s-w1", "labels": {HOST: "host-of-w1"}}, "spec": {}})
        self.claim: Object = {"metadata": {"namespace": NAME[0], "name": NAME[1]}, "spec": {}}
        api.add(CLAIMS, self.claim)
        api.add(VOLUMES)
        api.on_request = lambda _: self._provision()

    def bind(self) -> None:
        """Bind the claim to its volume."""
        self.path.mkdir(exist_ok=True)
        self.claim["spec"]["volumeName"] = "pv-1"
        self.api.objects[VOLUMES.path] = [volume("pv-1", self.path)]

    def _provision(self) -> None:
        (claim,) = self.api.objects[CLAIMS.path]
        selected_node = (claim["metadata"].get("annotations") or {}).get(volume_steps.SELECTED_NODE)
        if selected_node == "k3s-w1" and "volumeName" not in claim["spec"]:
            self.claim = claim
            self.bind()

    def source(self, node: Node) -> ClaimSource:
        return ClaimSource(NAME, connect(self.api.access), {"k3s-w1": node}.get)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Serve a cluster whose claim is still unbound."""
    with memory_api() as api:
        yield Cluster(api, tmp_path)


class Restore(StepRunner):
    """The steps of one volume, on a single machine that replaces the old node."""

    def __init__(
        self, cluster: Cluster, node: Node, vault: MemoryVault, entry: SourceEntry, *, survived: bool = False
    ) -> None:
        claim = NAME
        plan = make_plan(
            LoadVolume(claim=claim, source=entry.name, survived=survived), VerifyVolume(claim=claim, source=entry.name)
        )
        entry = entry.replace(details={**entry.details, "node": MACHINE.old_node})
        super().__init__(plan, [entry], {"cluster": vault}, api=connect(cluster.api.access), restore_id="restore-1")
        self.add_machine(MACHINE, NewNode(node.name, "agent", ()), node)

    def load(self, *, resumed: bool = False) -> Any:
        return self.run("load-volume", is_retry=resumed)

    def verify(self) -> Any:
        return self.run("verify-volume")


def create_unusual_files(directory: Path) -> None:
    """Create files with every kind of unusual name, type and metadata."""
    (directory / "two\nlines").write_bytes(b"x" * 300_000)
    os.chown(directory / "two\nlines", 1234, 5678)
    (directory / os.fsdecode(b"\xff\xfe not UTF-8")).write_text("bytes")
    plain = directory / "plain"
    plain.write_text("content")
    plain.chmod(0o4750)
    os.setxattr(plain, "user.note", b"v\n\x00\xff")
    os.utime(plain, ns=(1, 1_600_000_000_123_456_789))
    os.link(plain, directory / "one more name")
    (directory / "link").symlink_to("/etc/shadow")
    (directory / "dangling").symlink_to("nowhere\nat all")
    with (directory / "holes").open("wb") as file:
        file.seek(1 << 40)
        file.write(b"end")
        file.seek(5_000_000)
        file.write(b"middle")
    deep = directory / ("d" * 200) / ("e" * 200)
    deep.mkdir(parents=True)
    (deep / ("f" * 200)).write_text("deep")
    deep.parent.chmod(0o1777)
    (directory / "empty").touch()
    (directory / "-rf").mkdir(mode=0o711)
    os.mkfifo(directory / "pipe", 0o620)
    with socket.socket(socket.AF_UNIX) as listener:
        directory_fd = os.open(directory, os.O_RDONLY)
        listener.bind(f"/proc/self/fd/{directory_fd}/socket")
        os.close(directory_fd)
    directory.chmod(0o2770)


@pytest.mark.skipif(os.geteuid() != 0, reason="changing file owners requires root")
def test_volume_is_restored_with_links_holes_and_metadata(cluster: Cluster, node: Node, tmp_path: Path) -> None:
    cluster.bind()
    create_unusual_files(cluster.path)
    vault = MemoryVault("cluster")
    entry = store_source(vault, cluster.source(node))
    assert entry.details["files"] == 6
    assert entry.size < 10_000_000
    assert "warnings" not in entry.details
    assert verify_source(vault, entry) == ContentReport()

    old = cluster.path
    cluster.path = tmp_path / "new volume"
    cluster.claim["spec"] = {}
    restore = Restore(cluster, node, vault, entry)
    restore.load()
    assert restore.verify().files == 6
    assert sorted(tmp_path.iterdir()) == sorted([old, cluster.path])
    new = cluster.path
    assert (new / "plain").stat().st_ino == (new / "one more name").stat().st_ino
    assert (new / "plain").stat().st_mtime_ns == 1_600_000_000_123_456_789
    assert os.getxattr(new / "plain", "user.note") == b"v\n\x00\xff"
    assert ((new / "two\nlines").stat().st_uid, (new / "two\nlines").stat().st_gid) == (1234, 5678)
    assert (new / "holes").stat().st_blocks < 1000
    assert (new / "link").readlink() == (old / "link").readlink()
    assert new.stat().st_mode == old.stat().st_mode
    assert not (new / "socket").exists()


def test_verification_names_differing_files_without_their_content(cluster: Cluster, local_node: Node) -> None:
    cluster.bind()
    for name in ("a", "b", "c"):
        (cluster.path / name).write_text(f"secret of {name}")
    vault = MemoryVault("cluster")
    entry = store_source(vault, cluster.source(local_node))
    restore = Restore(cluster, local_node, vault, entry)
    (cluster.path / "b").write_text("secret of x")
    (cluster.path / "c").unlink()
    (cluster.path / "d\n").touch()
    with pytest.raises(VerificationFailed) as excinfo:
        restore.verify()
    assert "b differs, c is missing, d\\n is new" in excinfo.value.message
    assert "secret" not in excinfo.value.message


def test_load_replaces_only_files_of_an_interrupted_attempt(cluster: Cluster, local_node: Node) -> None:
    cluster.bind()
    (cluster.path / "mine").write_text("as it was")
    vault = MemoryVault("cluster")
    restore = Restore(cluster, local_node, vault, store_source(vault, cluster.source(local_node)))
    (cluster.path / "mine").write_text("existing data")
    for _ in range(2):
        with pytest.raises(RestoreFailed, match="is not empty; nothing was changed"):
            restore.load()
    assert (cluster.path / "mine").read_text() == "existing data"
    cluster.claim["metadata"]["annotations"] = {volume_steps.LOADING_ANNOTATION: "restore-1"}
    (cluster.path / "half").write_text("of a killed attempt")
    restore.load()
    assert [path.name for path in cluster.path.iterdir()] == ["mine"]
    assert (cluster.path / "mine").read_text() == "as it was"
    restore.verify()
    assert [path.name for path in cluster.path.parent.iterdir()] == ["volume"]


def test_resume_recognizes_a_completely_loaded_volume(cluster: Cluster, local_node: Node) -> None:
    """Drkit may be killed after the last file is written and before the journal is updated."""
    cluster.bind()
    (cluster.path / "mine").write_text("as it was")
    vault = MemoryVault("cluster")
    restore = Restore(cluster, local_node, vault, store_source(vault, cluster.source(local_node)))
    (cluster.path / "mine").unlink()
    restore.load()
    restore.load(resumed=True)
    restore.verify()
    assert [path.name for path in cluster.path.parent.iterdir()] == ["volume"]
    (cluster.path / "mine").write_text("existing data")
    with pytest.raises(RestoreFailed, match="is not empty; nothing was changed"):
        restore.load(resumed=True)


def test_claim_that_was_refused_makes_the_restore_partial(cluster: Cluster, local_node: Node) -> None:
    cluster.bind()
    vault = MemoryVault("cluster")
    restore = Restore(cluster, local_node, vault, store_source(vault, cluster.source(local_node)))
    cluster.claim["metadata"]["name"] = "other"
    restore.load()
    assert [reason for _, reason, _ in restore.unrestored] == ["claim docfast/uploads not found"]


def test_concurrent_changes_cause_only_a_warning(cluster: Cluster, local_node: Node) -> None:
    cluster.bind()
    for number in range(500):
        (cluster.path / f"still-{number}").write_bytes(b"x" * 10_000)
    finished = threading.Event()

    def churn() -> None:
        number = 0
        while not finished.is_set():
            number += 1
            path = cluster.path / f"moving-{number % 50}"
            path.write_bytes(b"y" * (number % 7) * 50_000)
            (cluster.path / f"moving-{(number + 25) % 50}").unlink(missing_ok=True)

    writer = threading.Thread(target=churn)
    writer.start()
    try:
        vaults = [MemoryVault("cluster") for _ in range(5)]
        entries = [store_source(vault, cluster.source(local_node)) for vault in vaults]
    finally:
        finished.set()
        writer.join()
    for vault, entry in zip(vaults, entries, strict=True):
        assert verify_source(vault, entry) == ContentReport()
        assert entry.details["files"] >= 500
    (warning,) = entries[0].details["warnings"]
    assert warning.startswith("volumes/docfast/uploads: written to while it was read: moving-")


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"csi": {"driver": "csi.hetzner.cloud"}, "volumeMode": "Block"}, "is a raw block device"),
        ({"hostPath": {"path": "/srv/../etc"}}, "has the invalid path"),
        ({"hostPath": {"path": "/"}}, "has the invalid path"),
        ({"hostPath": {"path": "/nowhere/at all"}}, "not a readable directory"),
    ],
)
def test_volume_that_is_not_a_node_directory_fails_the_source(
    cluster: Cluster, local_node: Node, spec: Object, message: str
) -> None:
    cluster.bind()
    original = cluster.api.objects[VOLUMES.path][0]["spec"]
    cluster.api.objects[VOLUMES.path] = [
        {
            "metadata": {"name": "pv-1"},
            "spec": {**spec, "nodeAffinity": original["nodeAffinity"], "claimRef": original["claimRef"]},
        }
    ]
    with pytest.raises(SourceFailed, match=message):
        store_source(MemoryVault("cluster"), cluster.source(local_node))


def test_unbound_claim_unknown_node_and_missing_claim_are_reported(cluster: Cluster, local_node: Node) -> None:
    with pytest.raises(SourceFailed, match="has no volume yet"):
        store_source(MemoryVault("cluster"), cluster.source(local_node))
    cluster.bind()
    with pytest.raises(SourceFailed, match="is on k3s-w1, which is not a node"):
        store_source(MemoryVault("cluster"), ClaimSource(NAME, connect(cluster.api.access), lambda _: None))
    other = ClaimSource(Ref("docfast", "other"), connect(cluster.api.access), {"k3s-w1": local_node}.get)
    with pytest.raises(SourceFailed, match="claim docfast/other not found"):
        store_source(MemoryVault("cluster"), other)


def test_symlink_at_the_volume_path_is_not_followed(cluster: Cluster, local_node: Node, tmp_path: Path) -> None:
    """Write access to the parent directory must not expose other files of the node."""
    cluster.bind()
    cluster.path.rmdir()
    cluster.path.symlink_to(tmp_path)
    with pytest.raises(SourceFailed, match="not a readable directory"):
        store_source(MemoryVault("cluster"), cluster.source(local_node))


def make_tar(**members: bytes | str) -> io.BytesIO:
    """Return a tar archive with a file for each bytes value and a symlink for each string."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        top = tarfile.TarInfo(".")
        top.type = tarfile.DIRTYPE
        archive.addfile(top)
        for name, content in members.items():
            member = tarfile.TarInfo(name)
            if isinstance(content, bytes):
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
            else:
                member.type, member.linkname = tarfile.SYMTYPE, content
                archive.addfile(member)
    file.seek(0)
    return file


@pytest.mark.parametrize("name", ["../evil", "/etc/evil", "a/../../evil", "a//b", "./../evil"])
def test_unsafe_member_name_is_refused(name: str) -> None:
    with pytest.raises(VerificationFailed, match="unsafe"):
        volume_archive.list_archive(make_tar(**{name: b"x"}))


def test_zeros_and_holes_are_the_same_content(tmp_path: Path) -> None:
    zeros, holes, other = (tmp_path / name for name in ("zeros", "holes", "other"))
    results = []
    for directory in (zeros, holes, other):
        directory.mkdir()
        with (directory / "file").open("wb") as file:
            if directory != holes:
                file.write(bytes(3_000_000))
            file.seek(3_000_000)
            file.write(b"end")
            if directory == other:
                file.seek(1_000_001)
                file.write(b"\1")
        os.utime(directory / "file", (1, 1))
        os.utime(directory, (1, 1))
        results.append(volume_steps.list_volume(LocalNode("here"), str(directory)))
    assert volume_archive.diff_listings(results[0], results[1]) == []
    assert results[0].digest == results[1].digest
    assert volume_archive.diff_listings(results[0], results[2]) == ["file differs"]


@pytest.mark.parametrize("at", [1, 511, 700, 1500, 9000])
def test_damaged_archive_fails_verification_or_changes_the_digest(at: int) -> None:
    intact = make_tar(a=b"x" * 5000, b="a").getvalue()
    sealed = volume_archive.list_archive(io.BytesIO(intact)).digest
    for damaged in (intact[:at], intact[:at] + bytes([intact[at] ^ 0xFF]) + intact[at + 1 :]):
        try:
            digest = volume_archive.list_archive(io.BytesIO(damaged)).digest
        except VerificationFailed:
            continue
        assert digest != sealed or damaged[: 3 * 512 + 5120] == intact[: 3 * 512 + 5120]
