"""Each installation on running machines: backed up, lost, and restored onto servers without k3s."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from drkit.cluster.k3s import BINARY
from tests.support.draws import draw
from tests.support.k3s.cluster import SECRET, container
from tests.support.k3s.installations import INSTALLATIONS, Host, Installation
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, docker, run_in_parallel, until
from tests.support.k3s.restored_machines import boot_machines, count_ready_pods, plan_restore
from tests.support.k3s.stepped_restore import Login, back_up
from tests.support.streams import read

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]

TOKEN = "/var/lib/rancher/k3s/server/token"
# No cloud controller runs here to remove the taint of nodes with an external cloud provider.
_POD = {"tolerations": [{"operator": "Exists"}], "containers": [container("everywhere")]}
DAEMON_SET = {
    "apiVersion": "apps/v1",
    "kind": "DaemonSet",
    "metadata": {"name": "everywhere"},
    "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": _POD}},
}


def install(row: Installation, server: Node, agent: Node) -> str:
    """Start a cluster from the installation's files, and return its token."""
    token = SECRET
    for node, unit, join in ((server, "k3s", ""), (agent, "k3s-agent", server.address)):
        host = Host(name=node.name, address=node.address, token=token, datastore=row.booted[0], join=join)
        for path, text in row.files(host).items():
            node.write(path, text)
        node.start(unit)
        until(lambda: server.run("test", "-s", TOKEN).succeeded, what="the server's token")
        token = server.ok("cat", TOKEN)
    until(lambda: server.ready_nodes() == {server.name, agent.name}, what="the cluster")
    return token


@pytest.mark.parametrize("name", draw(INSTALLATIONS, 1))
def test_an_installation_is_restored(name: str, machines: Machines, tmp_path: Path) -> None:
    """Under the old names, a pod runs on each node; in mode etcd the token and a Secret are the old ones."""
    row = INSTALLATIONS[name]
    login = Login(tmp_path)
    fresh = row.booted[1] == "manifests"
    nodes = boot_machines(machines, login, "srv1", "w1", "srv1", "w1")
    old = nodes[:2]
    new = nodes[2:]

    try:
        token = install(row, *old)
        old[0].ok("k3s", "kubectl", "create", "secret", "generic", "old", "--from-literal=key=in-plain-text")

        (tmp_path / "backup").mkdir()
        vault = back_up(tmp_path / "backup", login, old[:1], old[1:])
        encrypted = b"in-plain-text" not in read(vault, "datastore")
        assert encrypted == ("secrets-encryption" in row.settings)

        docker("cp", f"{old[0].container}:{BINARY}", str(tmp_path / "k3s"))
        run_in_parallel(Node.power_off, old)
        run_in_parallel(Node.uninstall, new)
        work = replace(plan_restore(tmp_path, old, new, 1), binary=str(tmp_path / "k3s"), fresh_token="fresh" * fresh)
        for step in work.steps:
            work.run(step)

        new[0].apply(DAEMON_SET)
        until(lambda: count_ready_pods(new[0], "everywhere") == 2, what="a pod on each node")
        assert (new[0].ok("cat", TOKEN) == token) == new[0].kubectl("get", "secret/old").succeeded == (not fresh)
    finally:
        machines.remove(*nodes)
