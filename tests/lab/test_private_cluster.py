"""A cluster that is reachable only over SSH, with its API tunneled through a server."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from drkit.cluster import tunnel
from drkit.cluster.ssh import SshNode
from drkit.config.model import Ssh
from drkit.errors import KubeUnreachable
from tests.lab.site import PASSPHRASE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.lab.site import Site

pytestmark = pytest.mark.lab

NAMESPACE = "/api/v1/namespaces/kube-system"


def server(lab: dict[str, Any]) -> str:
    return str(next(node["address"] for node in lab["nodes"] if node["name"] == "server-1"))


def login(lab: dict[str, Any], port: int = 22) -> Ssh:
    return Ssh(user="root", key=Path(lab["ssh"]["key"]), known_hosts=Path(lab["ssh"]["known_hosts"]), port=port)


@pytest.fixture
def node(lab: dict[str, Any]) -> Iterator[SshNode]:
    connection = SshNode("server-1", server(lab), login(lab))
    yield connection
    connection.close()


def test_a_way_that_was_cut_is_made_again(node: SshNode) -> None:
    api = tunnel.connect([node])
    first = api.get(NAMESPACE)["metadata"]["uid"]
    node.close()
    assert api.get(NAMESPACE)["metadata"]["uid"] == first


def test_another_server_leads_there_too(lab: dict[str, Any], node: SshNode) -> None:
    unreachable = SshNode("server-9", server(lab), login(lab, port=1))
    assert tunnel.connect([unreachable, node]).get(NAMESPACE)["metadata"]["name"] == "kube-system"
    with pytest.raises(KubeUnreachable, match="server-9"):
        tunnel.connect([unreachable]).get(NAMESPACE)


def test_a_backup_through_ssh_has_all_objects(lab: dict[str, Any], site: Site) -> None:
    ssh = f"user: root, key: {lab['ssh']['key']}, known_hosts: {lab['ssh']['known_hosts']}"
    (site.path / "passphrase").write_text(PASSPHRASE + "\n")
    site.config.write_text(
        f"cluster:\n  name: lab\n  kubeconfig: ssh\n  ssh: {{{ssh}}}\n"
        f"  servers: [{{name: server-1, address: {server(lab)}}}]\n"
        "vaults:\n  databases: {url: vault, passphrase: {file: passphrase}}\n"
        "  cluster: {url: other, passphrase: {file: passphrase}}\n"
    )
    checked = {check["what"]: check["ok"] for check in site.run("check", "--json").json()["checks"]}
    assert checked["cluster API"] is True
    sealed = site.run("backup", "--json").json()["point"]
    assert sealed["complete"] is True
    kinds = {source["kind"] for source in sealed["sources"]}
    assert {"datastore", "server-files", "manifests", "topology"} <= kinds
    assert not [path for path in site.path.rglob("*") if path.is_file() and b"client-key-data" in path.read_bytes()]
