"""Installing k3s on an empty server: from a mirror, or from the user's own files."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from drkit.cluster.k3s import BINARY
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import PreflightFailed
from drkit.config.sections import K3sInstallation
from drkit.restore.rebuild import install_k3s
from drkit_lab.image_recipes import NODE_PYTHON
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, docker, until
from tests.support.k3s.stepped_restore import INSTALLER, Login

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(1800)]

URL = "http://127.0.0.1:8000"


@dataclass(frozen=True)
class Server:
    """A machine that serves a k3s mirror on loopback."""

    node: Node
    host: SshNode
    version: str
    binary: Path


@pytest.fixture(scope="module")
def shared_machine(machines: Machines, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """Boot the machine that the tests share."""
    login = Login(tmp_path_factory.mktemp("install"))
    (node,) = machines.add("empty")
    login.prepare(node)

    version = node.ok("k3s", "--version").split()[2]
    docker("cp", f"{node.container}:{BINARY}", str(login.directory / "k3s"))
    node.write("/srv/install.sh", INSTALLER.read_text())
    node.sh(
        f"mkdir -p /srv/good/{version} && cd /srv/good/{version} && cp {BINARY} k3s && cp k3s k3s-arm64"
        " && sha256sum k3s* | tee sha256sum-amd64.txt >sha256sum-arm64.txt"
        " && cp -r /srv/good /srv/damaged && truncate -s 9 /srv/damaged/*/k3s*"
        f" && systemd-run {NODE_PYTHON} -m http.server --bind 127.0.0.1 --directory /srv 8000"
    )
    until(lambda: node.run("curl", "-sf", URL).succeeded, what="the mirror")

    with login.host(node.name, node.address) as host:
        yield Server(node, host, version, login.directory / "k3s")
    machines.remove(node)


@pytest.fixture
def clean_machine(shared_machine: Server) -> Server:
    """Return the machine with k3s uninstalled."""
    shared_machine.node.uninstall()
    return shared_machine


def test_k3s_is_installed_from_a_mirror(clean_machine: Server) -> None:
    """k3s is neither enabled nor started, and a second call downloads nothing."""
    for installer in ("install.sh", "missing"):
        source = K3sInstallation(installer=f"{URL}/{installer}", mirror=f"{URL}/good/")
        install_k3s.ensure_k3s(clean_machine.host, "server", clean_machine.version, source)
    assert clean_machine.version in clean_machine.node.ok("k3s", "--version")
    assert clean_machine.node.sh("systemctl is-enabled k3s; systemctl is-active k3s; true") == "disabled\ninactive"


def test_the_users_own_files_are_uploaded(clean_machine: Server, tmp_path: Path) -> None:
    """A binary that does not run is reported, and the next attempt replaces it."""
    foreign = tmp_path / "foreign"
    foreign.write_bytes(b"\x7fELF" + bytes(60))
    with pytest.raises(PreflightFailed, match="Exec format error"):
        install_k3s.ensure_k3s(
            clean_machine.host, "agent", clean_machine.version, K3sInstallation(installer=INSTALLER, binary=foreign)
        )
    install_k3s.ensure_k3s(
        clean_machine.host,
        "agent",
        clean_machine.version,
        K3sInstallation(installer=INSTALLER, binary=clean_machine.binary),
    )
    assert clean_machine.version in clean_machine.node.ok("k3s", "--version")
    assert clean_machine.node.run("systemctl", "cat", "k3s-agent").succeeded


@pytest.mark.parametrize(
    ("installer", "mirror", "reason"),
    [
        ("missing", "good", r"404\ncannot download \S+/missing"),
        ("install.sh", "missing", r"/missing/\S+\nthe installer exited with status 22"),
        ("install.sh", "damaged", "sha256 does not match"),
    ],
)
def test_a_failed_installation_gives_the_reason(
    clean_machine: Server, installer: str, mirror: str, reason: str
) -> None:
    """The message shows which download failed."""
    source = K3sInstallation(installer=f"{URL}/{installer}", mirror=f"{URL}/{mirror}")
    with pytest.raises(PreflightFailed, match=reason):
        install_k3s.ensure_k3s(clean_machine.host, "server", clean_machine.version, source)
