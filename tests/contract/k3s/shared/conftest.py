"""The shared cluster and its pods, which are removed before other tests start machines."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.k3s.cluster import OLD_SNAPSHOTS, SECRET, SNAPSHOTS, TAINT, Cluster, pod, pods_running
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, until


@pytest.fixture(scope="package")
def cluster(machines: Machines) -> Iterator[Cluster]:
    """Run one server and two agents. Tests must revert their changes."""
    first, *agents = machines.add("srv1", "w1", "w2")
    for old in OLD_SNAPSHOTS:
        first.write(f"{SNAPSHOTS}/{old}", "of an earlier life")
    schedule = {"etcd_snapshot_schedule_cron": "* * * * *", "etcd_snapshot_retention": 2}
    first.configure(cluster_init=True, token=SECRET, node_taint=[TAINT], **schedule)
    first.start()
    for agent in agents:
        agent.join(first, SECRET, node_label=["tier=worker"])
    until(lambda: first.ready_nodes() == {"srv1", "w1", "w2"}, what="three ready nodes")
    yield Cluster(first, tuple(agents))
    machines.remove(first, *agents)


@pytest.fixture(scope="package")
def server(cluster: Cluster) -> Node:
    return cluster.server


@pytest.fixture(scope="package")
def server_with_pods(server: Node) -> Node:
    """Start a pod and a Service for every node, and return the server."""
    for name in ("srv1", "w1", "w2"):
        server.apply(*pod(f"on-{name}", name))
    until(lambda: {"on-srv1", "on-w1", "on-w2"} <= pods_running(server), what="a running pod on each node")
    return server
