"""Sites that back up a volume, one for each route from the node to the vault."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from drkit.cluster.nodes import runtime
from drkit.cluster.nodes.ssh import SshNode
from drkit_lab.storage_box_server import BorgServer
from tests.contract.node_suite import shell_host
from tests.support.node_runtime import shared_runtime
from tests.support.ssh_logins import host_ssh_settings
from tests.support.tcp_proxy import CuttingProxy, cutting_proxy
from tests.support.volume_site import VolumeSite, volume_site


@pytest.fixture
def site(tmp_path: Path) -> Iterator[VolumeSite]:
    """Yield a site whose node and vault are this machine."""
    with volume_site(tmp_path) as created:
        yield created


@pytest.fixture(scope="session")
def node_host() -> Iterator[BorgServer]:
    with shell_host() as running:
        yield running


@pytest.fixture
def over_ssh(site: VolumeSite, node_host: BorgServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[VolumeSite]:
    """Yield a site whose node is reached over SSH, and has drkit's Python and Borg in its cache."""
    monkeypatch.setattr(runtime, "DIRECTORIES", (str(shared_runtime().parent),))
    with closing(SshNode("k3s-w1", "127.0.0.1", host_ssh_settings(node_host))) as site.node:
        yield site


@pytest.fixture
def proxy(borg_server: BorgServer) -> Iterator[CuttingProxy]:
    """Yield the network in front of the vault of ``relayed``."""
    with cutting_proxy(borg_server.port) as running:
        yield running


@pytest.fixture
def relayed(over_ssh: VolumeSite, borg_server: BorgServer, proxy: CuttingProxy) -> VolumeSite:
    """Return such a site with a remote vault, to which drkit relays the node's data."""
    known_hosts = proxy.write_known_hosts(borg_server.known_hosts, over_ssh.directory)
    ssh = {"key": borg_server.key, "known_hosts": known_hosts}
    over_ssh.configure({"url": borg_server.url("vault", proxy.port), "ssh": ssh})
    return over_ssh
