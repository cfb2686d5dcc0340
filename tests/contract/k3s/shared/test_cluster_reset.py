"""Restoring an etcd snapshot on a machine with a new address, including the documented failures."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.k3s.cluster import SECRET, SNAPSHOTS, Cluster, heartbeat
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, Result, docker, paused_nodes, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]

SNAPSHOT = "/var/lib/rancher/snapshot"
TOKEN_FILE = "/var/lib/rancher/k3s/server/token"
RESET = "Managed etcd cluster membership has been reset"
TOKEN_MISMATCH = "bootstrap data already found and encrypted with different token"


@pytest.fixture(scope="module")
def snapshot(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Take a snapshot of the shared cluster, then pause its machines to simulate their loss."""
    lost = cluster.server
    lost.ok("k3s", "kubectl", "create", "configmap", "kept", "--from-literal=key=value")
    lost.save_snapshot("--name", "point")
    lost.ok("k3s", "kubectl", "delete", "configmap", "kept")

    path = tmp_path_factory.mktemp("snapshot") / "snapshot"
    listing = lost.sh(f"ls {SNAPSHOTS}/point-*")
    docker("cp", f"{lost.container}:{listing}", str(path))

    with paused_nodes(*cluster.nodes):
        yield path

    before = {node.name: heartbeat(lost, node.name) for node in cluster.nodes}
    until(
        lambda: all(heartbeat(lost, name) > last_heartbeat for name, last_heartbeat in before.items()),
        what="the cluster to resume",
    )
    until(lambda: lost.ready_nodes() == set(before), what="its nodes' readiness")


@pytest.fixture(scope="module")
def new_machines(machines: Machines, snapshot: Path) -> Iterator[dict[str, Node]]:
    """Boot new machines that have a copy of the snapshot. One has the lost server's name."""
    nodes = machines.add("refused", "earlier", "srv9", "srv1", "w1")
    for node in nodes:
        node.configure(cluster_init=True)
        docker("cp", str(snapshot), f"{node.container}:{SNAPSHOT}")
    yield {node.name: node for node in nodes}
    machines.remove(*nodes)


def reset(node: Node, *flags: str) -> Result:
    """Restore the snapshot."""
    return node.run("k3s", "server", "--cluster-reset", f"--cluster-reset-restore-path={SNAPSHOT}", *flags)


def has_restored_object(node: Node) -> bool:
    result = node.kubectl("get", "configmap/kept", "--output=jsonpath={.data.key}")
    return result.succeeded and result.output == "value"


def start_restored(node: Node, **settings: object) -> None:
    """Start a restored server with a short node monitor grace period."""
    controller_args = ["node-monitor-grace-period=16s"]
    node.configure(cluster_init=True, token=SECRET, kube_controller_manager_arg=controller_args, **settings)
    node.start()
    until(lambda: has_restored_object(node), what="the restored object")


def test_snapshot_is_restored_at_a_new_address(new_machines: dict[str, Node]) -> None:
    node = new_machines["srv9"]
    result = reset(node, f"--token={SECRET}")
    assert result.succeeded, result.output
    assert RESET in result.output
    assert node.sh("test -e /var/lib/rancher/k3s/server/db/reset-flag && echo there") == "there"

    second_reset = node.run("k3s", "server", "--cluster-reset", f"--token={SECRET}")
    assert not second_reset.succeeded
    assert "reset-flag" in second_reset.output
    assert RESET in reset(node, f"--token={SECRET}").output

    start_restored(node)
    until(lambda: "srv9" in node.ready_nodes(), what="the new node")
    assert not node.run("test", "-e", "/var/lib/rancher/k3s/server/db/reset-flag").succeeded
    assert node.sh("cat /var/lib/rancher/k3s/server/token").endswith(f"::server:{SECRET}")
    stale = {item["metadata"]["name"] for item in node.get("nodes")["items"]}
    assert stale == {"srv1", "w1", "w2", "srv9"}

    agent = new_machines["w1"]
    agent.join(node, SECRET)
    until(lambda: "Node password rejected" in agent.log("k3s-agent"), what="the refusal of the new machine")
    until(lambda: node.ready_nodes() == {"srv9"}, what="the lost nodes to become NotReady")
    node.ok("k3s", "kubectl", "delete", "--namespace=kube-system", "secret/w1.node-password.k3s")
    until(lambda: node.ready_nodes() == {"srv9", "w1"}, what="the agent under its old name")
    node.power_off()
    agent.power_off()


def test_a_server_under_its_old_name_takes_over_the_old_node(new_machines: dict[str, Node]) -> None:
    """k3s drops the old password and writes the new member to the old Node, whose deletion then hangs."""
    node = new_machines["srv1"]
    assert RESET in reset(node, f"--token={SECRET}").output
    start_restored(node)
    started = heartbeat(node, "srv1")
    until(lambda: heartbeat(node, "srv1") > started, what="the server's own node")
    member = node.sh("cat /var/lib/rancher/k3s/server/db/etcd/name")
    until(lambda: member in node.get("node/srv1")["metadata"]["annotations"].values(), what="the new member's name")
    until(lambda: node.get("node/srv1")["metadata"].get("finalizers"), what="the finalizer, which comes later")
    node.ok("k3s", "kubectl", "delete", "node/srv1", "--wait=false")
    until(lambda: "not enough started members" in node.log(), what="etcd's refusal to remove its only member")
    assert "wrangler.cattle.io/managed-etcd-controller" in node.get("node/srv1")["metadata"]["finalizers"]
    node.power_off()


def test_reset_fails_with_a_wrong_token(new_machines: dict[str, Node]) -> None:
    """Only the log shows the failure: the exit status depends on the version."""
    refused = reset(clean_node(new_machines), "--token=another-token")
    assert TOKEN_MISMATCH in refused.output
    assert RESET not in refused.output


def test_a_reset_requires_the_token_file_but_does_not_read_it(new_machines: dict[str, Node]) -> None:
    """Without a configured token k3s generates one and overwrites the file."""
    node = clean_node(new_machines)
    refused = reset(node)
    assert not refused.succeeded
    assert f"{TOKEN_FILE} does not exist, please pass --token" in refused.output
    node.write(TOKEN_FILE, SECRET)
    assert TOKEN_MISMATCH in reset(node).output
    assert SECRET not in node.ok("cat", TOKEN_FILE)


def test_missing_snapshot_is_reported_and_leaves_no_reset_flag(new_machines: dict[str, Node]) -> None:
    node = clean_node(new_machines)
    refused = node.run("k3s", "server", "--cluster-reset", "--cluster-reset-restore-path=/nowhere", f"--token={SECRET}")
    assert RESET not in refused.output
    assert "/nowhere" in refused.output
    assert not node.run("test", "-e", "/var/lib/rancher/k3s/server/db/reset-flag").succeeded


def clean_node(new_machines: dict[str, Node]) -> Node:
    """Return a machine without k3s state, removing the leftovers of failed resets."""
    new_machines["refused"].sh("rm -rf /var/lib/rancher/k3s/server")
    return new_machines["refused"]


def test_reset_replaces_an_existing_ca_and_keeps_a_copy(new_machines: dict[str, Node]) -> None:
    node = new_machines["earlier"]
    node.configure(cluster_init=True, token="of-its-own")
    node.start()
    until(lambda: "earlier" in node.ready_nodes(), what="a cluster of its own")
    node.stop()
    previous_ca = node.sh("sha256sum < /var/lib/rancher/k3s/server/tls/server-ca.crt")
    node.configure(cluster_init=True)
    result = reset(node, f"--token={SECRET}")
    assert RESET in result.output
    assert node.sh("sha256sum < /var/lib/rancher/k3s/server/tls/server-ca.crt") != previous_ca
    assert node.sh("sha256sum < $(ls -d /var/lib/rancher/k3s/server/tls-*)/server-ca.crt") == previous_ca
    assert node.sh("ls -d /var/lib/rancher/k3s/server/db/etcd-old-*")
