"""Cluster snapshots for scenario tests. Each includes the PostgreSQL cluster main-db."""

from __future__ import annotations

from drkit.availability.drill.snapshot import ClusterSnapshot
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.postgres import PoolerView
from tests.support.cluster_views import make_node, make_pod, make_postgres, make_service

SERVER_ROLES = ("control-plane", "etcd")


def reference() -> ClusterSnapshot:
    """Return one server and two load-balanced workers, with the primary on k3s-w1."""
    nodes = (
        make_node("k3s-mgr", SERVER_ROLES, ("10.0.0.2",), pod_cidrs=("10.42.0.0/24",)),
        make_node("k3s-w1", (), ("10.0.0.3",), pod_cidrs=("10.42.1.0/24",)),
        make_node("k3s-w2", (), ("10.0.0.4",), pod_cidrs=("10.42.2.0/24",)),
    )
    return _with_workload(nodes, "k3s-w1", "k3s-w2", targets=("k3s-w1", "k3s-w2"))


def three_servers(*workers: NodeView) -> ClusterSnapshot:
    """Return three etcd servers that also run the workload."""
    nodes = tuple(
        make_node(f"s{number}", SERVER_ROLES, (f"10.0.0.{number + 1}",), pod_cidrs=(f"10.42.{number}.0/24",))
        for number in (1, 2, 3)
    )
    return _with_workload((*nodes, *workers), "s1", "s2", targets=("s1", "s2", "s3"))


def _with_workload(
    nodes: tuple[NodeView, ...], primary_node: str, replica_node: str, *, targets: tuple[str, ...]
) -> ClusterSnapshot:
    return ClusterSnapshot(
        nodes=nodes,
        pods=(
            *(
                make_pod("kube-system", f"coredns-{node_name}", node_name, labels={"k8s-app": "kube-dns"})
                for node_name in (primary_node, replica_node)
            ),
            make_pod("postgres", "main-db-1", primary_node, labels={"cnpg.io/cluster": "main-db"}),
            make_pod("postgres", "main-db-2", replica_node, labels={"cnpg.io/cluster": "main-db"}),
            *(
                make_pod("postgres", f"pooler-{node_name}", node_name, labels={"cnpg.io/poolerName": "main-db-pooler"})
                for node_name in (primary_node, replica_node)
            ),
        ),
        postgres=(make_postgres("postgres", "main-db", "main-db-1"),),
        poolers=(PoolerView(namespace="postgres", name="main-db-pooler", cluster_name="main-db"),),
        services=(
            make_service("kube-system", "kube-dns", "10.43.0.10", (53, 9153), labels={"k8s-app": "kube-dns"}),
            make_service("postgres", "main-db-pooler", "10.43.0.21", (5432,)),
            make_service("postgres", "main-db-ro", "10.43.0.22", (5432,)),
            make_service("postgres", "main-db-rw", "10.43.0.23", (5432,)),
        ),
        targets=targets,
        health=("https://docfast.example/health", "https://staging.docfast.example/health"),
        kubeconfig_server=f"https://{nodes[0].address}:6443",
    )
