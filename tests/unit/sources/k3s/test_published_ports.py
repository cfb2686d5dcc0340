"""Which ports of its nodes a cluster publishes."""

from __future__ import annotations

from drkit.cluster.kube.api import Object
from drkit.sources.k3s.published_ports import find_published_ports


def pod(owner_kind: str, *ports: Object, host_network: bool = False) -> Object:
    owner = {"apiVersion": "apps/v1", "kind": owner_kind, "name": "app", "controller": True}
    metadata = {"namespace": "apps", "name": "app-1", "ownerReferences": [owner]}

    return {"metadata": metadata, "spec": {"hostNetwork": host_network, "containers": [{"ports": list(ports)}]}}


def test_ports_of_services_and_pods_are_joined_into_ranges() -> None:
    services = [
        {"spec": {"type": "LoadBalancer", "ports": [{"port": 25, "nodePort": 31000}]}},
        {"spec": {"type": "NodePort", "ports": [{"port": 22, "nodePort": 30022}]}},
        {"spec": {"type": "ClusterIP", "ports": [{"port": 5432}]}},
    ]
    calls = pod("StatefulSet", *({"hostPort": number, "protocol": "UDP"} for number in (10000, 10001, 10002, 10004)))

    assert find_published_ports(services, [calls]) == ["25/tcp", "30022/tcp", "10000-10002/udp", "10004/udp"]


def test_ports_that_are_not_meant_for_the_world_stay_closed() -> None:
    exporter = pod("DaemonSet", {"hostPort": 9100}, host_network=True)
    private = pod("StatefulSet", {"hostPort": 6379, "hostIP": "127.0.0.1"}, {"hostPort": 5432, "hostIP": "10.0.0.2"})

    assert find_published_ports([], [exporter, private]) == []
