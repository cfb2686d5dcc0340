"""Three servers and an agent: quorum, server loss, and rejoining after a cluster reset."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from tests.support.k3s.cluster import SECRET, heartbeat
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, power_on, run_in_parallel, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]

NAMES = ("srv1", "srv2", "srv3")
AGENT = "w1"
KNOWN_SERVERS = "cat /var/lib/rancher/k3s/agent/etc/*.json"


@pytest.fixture(scope="module")
def members(machines: Machines) -> Iterator[list[Node]]:
    """Run three servers and an agent that joined through the first."""
    *nodes, agent = machines.add(*NAMES, AGENT)
    first, *others = nodes
    first.configure(cluster_init=True, token=SECRET)
    for other in others:
        other.configure(server=f"https://{first.address}:6443", token=SECRET)
    for node in nodes:
        node.start()
    agent.join(first, SECRET)
    wait_all_ready(nodes)
    yield [*nodes, agent]
    machines.remove(*nodes, agent)


@pytest.fixture
def servers(members: list[Node]) -> list[Node]:
    return members[:3]


def wait_all_ready(servers: list[Node]) -> None:
    """Wait until every server sees all nodes as ready, and all servers have the etcd role."""
    until(
        lambda: all(node.ready_nodes() == {*NAMES, AGENT} for node in servers),
        what="all nodes ready, seen by each server",
    )
    until(lambda: etcd_nodes(servers[0]) == set(NAMES), what="three nodes with a role in etcd")


def etcd_nodes(server: Node) -> set[str]:
    listing = server.get("nodes", "--selector=node-role.kubernetes.io/etcd=true")
    return {item["metadata"]["name"] for item in listing["items"]}


def write_marker(server: Node, name: str) -> bool:
    """Create a ConfigMap and return whether the write was acknowledged."""
    return server.kubectl("create", "configmap", name).succeeded


def has_marker(server: Node, name: str) -> bool:
    return server.kubectl("get", f"configmap/{name}").succeeded


def test_writes_continue_with_one_server_down(servers: list[Node]) -> None:
    first, second, third = servers
    assert write_marker(first, "before")
    third.power_off()
    until(lambda: write_marker(first, "while-one-is-off"), what="a write with one server off")
    until(lambda: write_marker(second, "by-the-second"), what="a write through the second server")
    power_on(third)
    until(lambda: has_marker(third, "by-the-second"), what="the third server to catch up")
    wait_all_ready(servers)


def test_nodes_can_restart_while_the_server_they_joined_is_down(members: list[Node]) -> None:
    first, second, third, agent = members
    until(lambda: second.address in agent.sh(KNOWN_SERVERS), what="the agent to discover the other servers")
    first.power_off()
    until(lambda: write_marker(second, "without-the-first"), what="a write without the first server")
    agent.ok("systemctl", "restart", "--no-block", "k3s-agent")
    third.ok("systemctl", "restart", "k3s")
    before = heartbeat(second, AGENT)
    until(lambda: heartbeat(second, AGENT) > before, what="the agent's heartbeat without the first server")
    until(lambda: has_marker(third, "without-the-first"), what="a restart without the first server")
    power_on(first)
    until(lambda: has_marker(first, "without-the-first"), what="the first server to catch up")
    wait_all_ready(members[:3])


def test_servers_rejoin_after_a_reset_only_with_an_empty_database(servers: list[Node]) -> None:
    first, second, third = servers
    assert write_marker(first, "in-the-snapshot")
    first.ok("k3s", "etcd-snapshot", "save", "--name", "point")
    assert write_marker(first, "after-the-snapshot")

    run_in_parallel(Node.stop, servers)
    snapshot = first.sh("ls /var/lib/rancher/k3s/server/db/snapshots/point-*")
    result = first.ok("k3s", "server", "--cluster-reset", f"--cluster-reset-restore-path={snapshot}")
    assert "Managed etcd cluster membership has been reset" in result
    first.start()
    until(lambda: has_marker(first, "in-the-snapshot"), what="the restored objects")
    assert not has_marker(first, "after-the-snapshot")

    second.start()
    until(lambda: "not a member of the etcd cluster" in second.log(), what="the second server's refusal")

    for node in (second, third):
        node.stop()
        node.sh("rm -rf /var/lib/rancher/k3s/server/db")
        node.start()
    for node in (second, third):
        until(partial(has_marker, node, "in-the-snapshot"), what=f"{node.name} joining again")
    wait_all_ready(servers)
    assert not has_marker(second, "after-the-snapshot")


def test_reset_is_refused_while_a_server_url_is_set(servers: list[Node]) -> None:
    second = servers[1]
    second.stop()
    refused = second.run("k3s", "server", "--cluster-reset")
    assert not refused.succeeded
    assert "cannot perform cluster-reset while server URL is set" in refused.output
    second.start()
    wait_all_ready(servers)


def test_deleting_a_server_removes_its_member(servers: list[Node]) -> None:
    """A server whose node is deleted leaves etcd, and joins again with an empty database."""
    first, second, third = servers
    third.stop()
    third.sh("rm -rf /var/lib/rancher/k3s/server/db")
    third.start()
    until(lambda: "duplicate node name found" in third.log(), what="the refusal of the old name")
    third.stop()
    first.ok("k3s", "kubectl", "delete", "node/srv3")
    third.start()
    wait_all_ready(servers)
    assert write_marker(second, "with-the-third-again")
