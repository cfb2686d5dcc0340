"""Pod networking, storage, and recovery from a power cut."""

from __future__ import annotations

import pytest

from tests.support.k3s.cluster import (
    Cluster,
    all_services_reachable,
    container,
    fetch_from_pod,
    heartbeat,
    pods_running,
)
from tests.support.k3s.nodes import Node, power_on, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


def test_pods_reach_each_other_by_name_across_nodes(server_with_pods: Node) -> None:
    until(lambda: all_services_reachable(server_with_pods), what="every pod reaching every service")


def test_local_path_is_the_default_storage(server_with_pods: Node) -> None:
    """A claim without a class gets a directory on the node where its pod runs."""
    request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}
    user = {
        "nodeSelector": {"kubernetes.io/hostname": "w2"},
        "terminationGracePeriodSeconds": 0,
        "containers": [container("user", volumeMounts=[{"name": "disk", "mountPath": "/disk"}])],
        "volumes": [{"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}],
    }

    server_with_pods.apply(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "disk"}, "spec": request},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "user"}, "spec": user},
    )
    until(lambda: "user" in pods_running(server_with_pods), what="a pod with a volume")

    volume = server_with_pods.get("pvc", "disk")["spec"]["volumeName"]
    spec = server_with_pods.get("pv", volume)["spec"]
    volume_source = spec.get("hostPath") or spec["local"]
    assert volume_source["path"].startswith("/var/lib/rancher/k3s/storage/")

    server_with_pods.ok("k3s", "kubectl", "delete", "pod/user", "pvc/disk", "--timeout=60s")
    until(lambda: not server_with_pods.kubectl("get", "pv", volume).succeeded, what="the volume's removal")


def test_a_network_policy_is_enforced(server_with_pods: Node) -> None:
    deny_ingress = {"podSelector": {"matchLabels": {"app": "on-w2"}}, "policyTypes": ["Ingress"]}
    server_with_pods.apply(
        {
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": "shut"},
            "spec": deny_ingress,
        }
    )
    until(lambda: fetch_from_pod(server_with_pods, "on-w1", "http://on-w2.default/") != "on-w2", what="the policy")
    assert fetch_from_pod(server_with_pods, "on-w2", "http://on-w1.default/") == "on-w1"
    server_with_pods.ok("k3s", "kubectl", "delete", "networkpolicy/shut")
    until(lambda: all_services_reachable(server_with_pods), what="every pod reaching every service")


def test_cluster_recovers_from_a_power_cut_of_all_nodes(server_with_pods: Node, cluster: Cluster) -> None:
    before = {node.name: heartbeat(server_with_pods, node.name) for node in cluster.nodes}
    for node in cluster.nodes:
        node.power_off()
    power_on(*cluster.nodes)
    until(lambda: server_with_pods.ready_nodes() == set(before), what="three ready nodes")
    until(
        lambda: all(heartbeat(server_with_pods, name) > last_heartbeat for name, last_heartbeat in before.items()),
        what="their heartbeats",
    )
    until(lambda: all_services_reachable(server_with_pods), what="every pod reaching every service")
