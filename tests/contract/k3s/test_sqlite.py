"""A single server without ``cluster-init``: SQLite, and no etcd snapshots."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.k3s.cluster import container, heartbeat, pods_running
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]

_HEARTBEAT_SECONDS = 15.0
"""A kubelet renews its lease every 10 s (Kubernetes, "Nodes")."""


@pytest.fixture(scope="module")
def server(machines: Machines) -> Iterator[Node]:
    """Run a server with the default datastore."""
    (server,) = machines.add("srv1")
    server.configure()
    server.start()
    until(lambda: server.ready_nodes() == {"srv1"}, what="a ready node")
    yield server
    machines.remove(server)


def test_default_datastore_is_sqlite(server: Node) -> None:
    assert server.sh("head -c 15 /var/lib/rancher/k3s/server/db/state.db") == "SQLite format 3"
    assert not server.run("test", "-e", "/var/lib/rancher/k3s/server/db/etcd").succeeded
    assert "node-role.kubernetes.io/etcd" not in server.get("node", "srv1")["metadata"]["labels"]


def test_etcd_snapshot_is_refused(server: Node) -> None:
    refused = server.run("k3s", "etcd-snapshot", "save")
    assert not refused.succeeded
    assert "etcd datastore disabled" in refused.output


def test_server_starts_only_with_its_original_token(server: Node) -> None:
    server.ok("k3s", "kubectl", "create", "configmap", "kept")
    server.stop()
    server.configure(token="another-token")
    server.start()
    until(lambda: "bootstrap data already found and encrypted with different token" in server.log(), what="the refusal")
    server.stop()
    server.configure()
    server.start()
    until(lambda: server.kubectl("get", "configmap/kept").succeeded, what="the server to restart")


def test_disabled_addon_is_removed_with_its_manifest(server: Node) -> None:

    def has(kind: str) -> bool:
        return server.kubectl("get", "--namespace=kube-system", kind).succeeded

    until(lambda: has("storageclass/local-path") and has("deployment/coredns"), what="the packaged components")
    server.stop()
    server.configure(disable=["local-storage"])
    server.start()
    until(lambda: server.kubectl("get", "nodes").succeeded and not has("storageclass/local-path"), what="the removal")
    manifests = server.sh("ls /var/lib/rancher/k3s/server/manifests").split()
    assert "local-storage.yaml" not in manifests
    assert "coredns.yaml" in manifests
    assert has("deployment/coredns")


def test_server_can_run_the_api_without_controllers_or_kubelet(server: Node) -> None:
    server.stop()
    server.configure(disable_scheduler=True, disable_controller_manager=True, disable_agent=True)
    server.ok("systemctl", "start", "k3s")
    before = heartbeat(server, "srv1")

    template = {"metadata": {"labels": {"app": "later"}}, "spec": {"containers": [container("later")]}}
    spec = {"replicas": 1, "selector": {"matchLabels": {"app": "later"}}, "template": template}
    server.apply({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "later"}, "spec": spec})
    server.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "alone"}, "spec": template["spec"]})

    # By then a kubelet would have renewed its lease, and a controller or scheduler would have acted.
    until(lambda: k3s_uptime(server) > _HEARTBEAT_SECONDS, what="the time for a heartbeat")
    assert heartbeat(server, "srv1") == before
    assert not server.get("replicasets")["items"]
    assert "nodeName" not in server.get("pod", "alone")["spec"]

    server.stop()
    server.configure()
    server.start()
    until(lambda: server.ready_nodes() == {"srv1"}, what="the node to become ready")
    until(lambda: {"alone"} < pods_running(server), what="both pods")


def k3s_uptime(server: Node) -> float:
    """Return the seconds since k3s started."""
    started = server.sh("systemctl show --property=ActiveEnterTimestampMonotonic --value k3s")
    return float(server.sh("cut -d ' ' -f 1 /proc/uptime")) - int(started) / 1e6
