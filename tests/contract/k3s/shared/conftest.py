"""The shared cluster, which is removed before other tests start machines."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.k3s.cluster import SECRET, TAINT, Cluster
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, until


@pytest.fixture(scope="package")
def cluster(machines: Machines) -> Iterator[Cluster]:
    """Run one server and two agents. Tests must revert their changes."""
    first, *agents = machines.add("srv1", "w1", "w2")
    first.configure(cluster_init=True, token=SECRET, node_taint=[TAINT])
    first.start()
    for agent in agents:
        agent.join(first, SECRET, node_label=["tier=worker"])
    until(lambda: first.ready_nodes() == {"srv1", "w1", "w2"}, what="three ready nodes")
    yield Cluster(first, tuple(agents))
    machines.remove(first, *agents)


@pytest.fixture(scope="package")
def server(cluster: Cluster) -> Node:
    return cluster.server
