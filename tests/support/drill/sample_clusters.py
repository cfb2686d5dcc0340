"""Cluster snapshots for scenario tests. Each includes the PostgreSQL cluster main-db."""

from __future__ import annotations

from drkit.drill.snapshot import ClusterSnapshot, NodeInfo, PodInfo, PoolerInfo, PostgresInfo, ServiceInfo

SERVER_ROLES = ("control-plane", "etcd")


def reference() -> ClusterSnapshot:
    """Return one server and two load-balanced workers, with the primary on k3s-w1."""
    nodes = (
        NodeInfo("k3s-mgr", SERVER_ROLES, ("10.0.0.2",), pod_ranges=("10.42.0.0/24",)),
        NodeInfo("k3s-w1", (), ("10.0.0.3",), pod_ranges=("10.42.1.0/24",)),
        NodeInfo("k3s-w2", (), ("10.0.0.4",), pod_ranges=("10.42.2.0/24",)),
    )
    return _with_workload(nodes, "k3s-w1", "k3s-w2", targets=("k3s-w1", "k3s-w2"))


def three_servers(*workers: NodeInfo) -> ClusterSnapshot:
    """Return three etcd servers that also run the workload."""
    nodes = tuple(
        NodeInfo(f"s{number}", SERVER_ROLES, (f"10.0.0.{number + 1}",), pod_ranges=(f"10.42.{number}.0/24",))
        for number in (1, 2, 3)
    )
    return _with_workload((*nodes, *workers), "s1", "s2", targets=("s1", "s2", "s3"))


def _with_workload(
    nodes: tuple[NodeInfo, ...], primary_node: str, replica_node: str, *, targets: tuple[str, ...]
) -> ClusterSnapshot:
    api = tuple(f"{node.addresses[0]}:6443" for node in nodes if node.is_server)
    return ClusterSnapshot(
        nodes,
        pods=(
            *(
                PodInfo("kube-system", f"coredns-{node_name}", node_name, labels={"k8s-app": "kube-dns"})
                for node_name in (primary_node, replica_node)
            ),
            PodInfo("postgres", "main-db-1", primary_node, labels={"cnpg.io/cluster": "main-db"}),
            PodInfo("postgres", "main-db-2", replica_node, labels={"cnpg.io/cluster": "main-db"}),
            *(
                PodInfo("postgres", f"pooler-{node_name}", node_name, labels={"cnpg.io/poolerName": "main-db-pooler"})
                for node_name in (primary_node, replica_node)
            ),
        ),
        postgres=(PostgresInfo("postgres", "main-db", "main-db-1", ("main-db-1", "main-db-2")),),
        poolers=(PoolerInfo("postgres", "main-db-pooler", "main-db"),),
        services=(
            ServiceInfo("kube-system", "kube-dns", "10.43.0.10", (53, 9153), {"k8s-app": "kube-dns"}),
            ServiceInfo("postgres", "main-db-pooler", "10.43.0.21", (5432,)),
            ServiceInfo("postgres", "main-db-ro", "10.43.0.22", (5432,)),
            ServiceInfo("postgres", "main-db-rw", "10.43.0.23", (5432,)),
        ),
        api=api,
        targets=targets,
        health=("https://docfast.example/health", "https://staging.docfast.example/health"),
        servers=(f"https://{api[0]}",),
    )
