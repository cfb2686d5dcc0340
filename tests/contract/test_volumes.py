"""Backing up and restoring the files of a volume, locally and over SSH.

The API is in memory. The test acts as the provisioner and reacts only to the claim's selected-node annotation.
"""

from __future__ import annotations

import io
import os
import socket
import tarfile
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

import pytest

from drkit.cluster import volume_files
from drkit.cluster.api import connect
from drkit.cluster.local import LocalNode
from drkit.cluster.ssh import SshNode
from drkit.errors import RestoreFailed, SourceFailed, VerificationFailed
from drkit.restore import filling
from drkit.restore.engine.action import Call
from drkit.restore.engine.plan import Step
from drkit.restore.rebuild_plan import FILL, FILLED
from drkit.sources.claim import ClaimSource
from drkit.verify import inside
from tests.contract.api_server import MemoryApi, memory_api, resource
from tests.contract.memory_vault import MemoryVault, stored
from tests.contract.node_suite import shell_host
from tests.contract.test_node import settings_of
from tests.old_cluster import Heard

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.cluster.kube import Object
    from drkit.cluster.node import Node
    from drkit.lab.box import LabBox
    from drkit.points.descriptor import SourceEntry

CLAIMS = resource("persistentvolumeclaims", "PersistentVolumeClaim")
VOLUMES = resource("persistentvolumes", "PersistentVolume", namespaced=False)
NODES = resource("nodes", "Node", namespaced=False)
HOST = "kubernetes.io/hostname"
NAME = ("docfast", "uploads")


@pytest.fixture(scope="module")
def host() -> Iterator[LabBox]:
    with shell_host() as running:
        yield running


@pytest.fixture(params=["here", "over SSH"])
def node(request: pytest.FixtureRequest, host: LabBox) -> Iterator[Node]:
    """Yield the node that hosts the volumes."""
    if request.param == "here":
        yield LocalNode("k3s-w1")
    else:
        remote = SshNode("k3s-w1", "127.0.0.1", settings_of(host))
        yield remote
        remote.close()


@pytest.fixture
def here() -> Node:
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
        api.on_request = lambda _: self._provide()

    def bind(self) -> None:
        """Bind the claim to its volume."""
        self.path.mkdir(exist_ok=True)
        self.claim["spec"]["volumeName"] = "pv-1"
        self.api.objects[VOLUMES.path] = [volume("pv-1", self.path)]

    def _provide(self) -> None:
        (claim,) = self.api.objects[CLAIMS.path]
        chosen = (claim["metadata"].get("annotations") or {}).get(filling.SELECTED)
        if chosen == "k3s-w1" and "volumeName" not in claim["spec"]:
            self.claim = claim
            self.bind()

    def source(self, node: Node) -> ClaimSource:
        return ClaimSource(NAME, connect(self.api.access), {"k3s-w1": node}.get)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Serve a cluster whose claim is still unbound."""
    with memory_api() as api:
        yield Cluster(api, tmp_path)


@dataclass
class Machines:
    """A single machine that replaces the old node."""

    node_of_it: Node

    @property
    def steps(self) -> dict[str, Step]:
        return {"w1": Step("server w1", "server", "", (), {"name": "w1", "node": "old-w1"})}

    def machine(self, _: str, __: Call) -> Any:
        return self.node_of_it

    def node(self, _: str, __: Call) -> Node:
        return self.node_of_it


class Restore:
    """The steps of one volume, as the engine calls them."""

    def __init__(self, cluster: Cluster, node: Node, vault: MemoryVault, entry: SourceEntry) -> None:
        context = type("Means", (), {"vaults": {"cluster": vault}, "sources": {entry.name: entry}})
        new = type("New", (), {"api": lambda *_: connect(cluster.api.access)})
        loader = filling.Filling(cast("Any", context), cast("Any", Machines(node)), cast("Any", new()))
        self._actions = loader.actions()
        attempt = type("Attempt", (), {"journal": type("Journal", (), {"restore": "restore-1"})})
        details = {"claim": "/".join(NAME), "source": entry.name, "node": "old-w1"}
        step = Step("load-volume docfast/uploads", FILL, "", (), details)
        self._call = Call(step, cast("Any", attempt), begun_before=False, results={}, task=Heard())

    def fill(self, *, again: bool = False) -> Any:
        """Load the volume; ``again`` marks the step as started by an earlier attempt."""
        self._call.begun_before = again
        return self._actions[FILL].run(self._call)

    def prove(self) -> Any:
        """Compare the volume with its backup."""
        return self._actions[FILLED].run(self._call)


def odd_files(directory: Path) -> None:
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
    with socket.socket(socket.AF_UNIX) as listening:
        place = os.open(directory, os.O_RDONLY)
        listening.bind(f"/proc/self/fd/{place}/socket")
        os.close(place)
    directory.chmod(0o2770)


@pytest.mark.skipif(os.geteuid() != 0, reason="owners are given by root alone")
def test_a_volume_comes_back_as_it_was(cluster: Cluster, node: Node, tmp_path: Path) -> None:
    cluster.bind()
    odd_files(cluster.path)
    vault = MemoryVault("cluster")
    entry = stored(vault, cluster.source(node))
    assert entry.details["files"] == 6
    assert entry.size < 10_000_000
    assert "warnings" not in entry.details
    assert inside.look(vault, entry, None) == inside.Seen()

    old = cluster.path
    cluster.path = tmp_path / "new volume"
    cluster.claim["spec"] = {}
    restore = Restore(cluster, node, vault, entry)
    restore.fill()
    assert restore.prove()["files"] == 6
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


def test_what_is_changed_afterwards_fails_the_proof(cluster: Cluster, here: Node) -> None:
    cluster.bind()
    for name in ("a", "b", "c"):
        (cluster.path / name).write_text(f"secret of {name}")
    vault = MemoryVault("cluster")
    entry = stored(vault, cluster.source(here))
    restore = Restore(cluster, here, vault, entry)
    (cluster.path / "b").write_text("secret of x")
    (cluster.path / "c").unlink()
    (cluster.path / "d\n").touch()
    with pytest.raises(VerificationFailed) as caught:
        restore.prove()
    assert "b differs, c is missing, d\\n is new" in caught.value.message
    assert "secret" not in caught.value.message


def test_only_what_an_attempt_put_there_itself_goes(cluster: Cluster, here: Node) -> None:
    cluster.bind()
    (cluster.path / "mine").write_text("as it was")
    vault = MemoryVault("cluster")
    restore = Restore(cluster, here, vault, stored(vault, cluster.source(here)))
    (cluster.path / "mine").write_text("somebody's")
    for _ in range(2):
        with pytest.raises(RestoreFailed, match="is not empty; nothing was changed"):
            restore.fill()
    assert (cluster.path / "mine").read_text() == "somebody's"
    (cluster.path.parent / "volume.restore-1.tar.begun").touch()
    (cluster.path / "half").write_text("of a killed attempt")
    restore.fill()
    assert [path.name for path in cluster.path.iterdir()] == ["mine"]
    assert (cluster.path / "mine").read_text() == "as it was"
    restore.prove()
    assert [path.name for path in cluster.path.parent.iterdir()] == ["volume"]


def test_a_volume_that_was_filled_whole_is_known_again(cluster: Cluster, here: Node) -> None:
    """drkit may be killed after the last file is written and before the journal is updated."""
    cluster.bind()
    (cluster.path / "mine").write_text("as it was")
    vault = MemoryVault("cluster")
    restore = Restore(cluster, here, vault, stored(vault, cluster.source(here)))
    (cluster.path / "mine").unlink()
    restore.fill()
    restore.fill(again=True)
    restore.prove()
    assert [path.name for path in cluster.path.parent.iterdir()] == ["volume"]
    (cluster.path / "mine").write_text("somebody's")
    with pytest.raises(RestoreFailed, match="is not empty; nothing was changed"):
        restore.fill(again=True)


def test_files_that_come_and_go_meanwhile_are_no_failure(cluster: Cluster, here: Node) -> None:
    cluster.bind()
    for number in range(500):
        (cluster.path / f"still-{number}").write_bytes(b"x" * 10_000)
    finished = threading.Event()

    def churn() -> None:
        number = 0
        while not finished.is_set():
            number += 1
            place = cluster.path / f"moving-{number % 50}"
            place.write_bytes(b"y" * (number % 7) * 50_000)
            (cluster.path / f"moving-{(number + 25) % 50}").unlink(missing_ok=True)

    writer = threading.Thread(target=churn)
    writer.start()
    try:
        vaults = [MemoryVault("cluster") for _ in range(5)]
        entries = [stored(vault, cluster.source(here)) for vault in vaults]
    finally:
        finished.set()
        writer.join()
    for vault, entry in zip(vaults, entries, strict=True):
        assert inside.look(vault, entry, None) == inside.Seen()
        assert entry.details["files"] >= 500
    (warning,) = entries[0].details["warnings"]
    assert warning.startswith("volumes/docfast/uploads: written to while it was read: moving-")


@pytest.mark.parametrize(
    ("spec", "says"),
    [
        ({"csi": {"driver": "csi.hetzner.cloud"}}, "is not local to one node"),
        ({"hostPath": {"path": "/srv/../etc"}}, "has the invalid path"),
        ({"hostPath": {"path": "/"}}, "has the invalid path"),
        ({"hostPath": {"path": "/nowhere/at all"}}, "not a readable directory"),
    ],
)
def test_what_is_no_directory_of_a_node_is_said(cluster: Cluster, here: Node, spec: Object, says: str) -> None:
    cluster.bind()
    original = cluster.api.objects[VOLUMES.path][0]["spec"]
    cluster.api.objects[VOLUMES.path] = [
        {
            "metadata": {"name": "pv-1"},
            "spec": {**spec, "nodeAffinity": original["nodeAffinity"], "claimRef": original["claimRef"]},
        }
    ]
    with pytest.raises(SourceFailed, match=says):
        stored(MemoryVault("cluster"), cluster.source(here))


def test_a_claim_that_has_no_volume_is_said(cluster: Cluster, here: Node) -> None:
    with pytest.raises(SourceFailed, match="has no volume yet"):
        stored(MemoryVault("cluster"), cluster.source(here))
    cluster.bind()
    with pytest.raises(SourceFailed, match="is on k3s-w1, which is not a node"):
        stored(MemoryVault("cluster"), ClaimSource(NAME, connect(cluster.api.access), lambda _: None))
    other = ClaimSource(("docfast", "other"), connect(cluster.api.access), {"k3s-w1": here}.get)
    with pytest.raises(SourceFailed, match="claim docfast/other not found"):
        stored(MemoryVault("cluster"), other)


def test_a_link_in_the_place_of_the_volume_is_not_followed(cluster: Cluster, here: Node, tmp_path: Path) -> None:
    """Write access to the parent directory must not expose other files of the node."""
    cluster.bind()
    cluster.path.rmdir()
    cluster.path.symlink_to(tmp_path)
    with pytest.raises(SourceFailed, match="not a readable directory"):
        stored(MemoryVault("cluster"), cluster.source(here))


def packed(**members: bytes | str) -> io.BytesIO:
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
def test_an_unsafe_name_ends_the_reading(name: str) -> None:
    with pytest.raises(VerificationFailed, match="unsafe"):
        volume_files.listing(packed(**{name: b"x"}))


def test_zeros_and_holes_are_the_same_content(tmp_path: Path) -> None:
    zeros, holes, other = (tmp_path / name for name in ("zeros", "holes", "other"))
    found = []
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
        found.append(filling.read(LocalNode("here"), str(directory)))
    assert volume_files.differences(found[0], found[1]) == []
    assert found[0].digest == found[1].digest
    assert volume_files.differences(found[0], found[2]) == ["file differs"]


@pytest.mark.parametrize("at", [1, 511, 700, 1500, 9000])
def test_a_damaged_archive_is_no_surprise(at: int) -> None:
    intact = packed(a=b"x" * 5000, b="a").getvalue()
    sealed = volume_files.listing(io.BytesIO(intact)).digest
    for damaged in (intact[:at], intact[:at] + bytes([intact[at] ^ 0xFF]) + intact[at + 1 :]):
        try:
            found = volume_files.listing(io.BytesIO(damaged)).digest
        except VerificationFailed:
            continue
        assert found != sealed or damaged[: 3 * 512 + 5120] == intact[: 3 * 512 + 5120]
