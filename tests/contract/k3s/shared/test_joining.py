"""Token and node name checks when an agent joins."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.support.k3s.cluster import SECRET
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def spare_nodes(machines: Machines) -> Iterator[list[Node]]:
    """Boot two machines that belong to no cluster."""
    nodes = machines.add("outside-1", "outside-2")
    yield nodes
    machines.remove(*nodes)


@pytest.mark.parametrize(
    ("number", "token", "reason"),
    [
        (0, f"K10{'0' * 64}::node:{SECRET}", "hash"),
        (1, "another-token", "nauthorized|not authorized|token"),
    ],
    ids=["another-ca", "another-password"],
)
def test_agent_cannot_join_with_a_wrong_token(
    server: Node, spare_nodes: list[Node], number: int, token: str, reason: str
) -> None:
    joining_node = spare_nodes[number]
    joining_node.join(server, token, node_name="stranger")
    until(lambda: re.search(reason, joining_node.log("k3s-agent")), what="the refusal")
    assert not server.kubectl("get", "node/stranger").succeeded
    joining_node.stop("k3s-agent")


def test_node_name_is_protected_until_its_password_secret_is_deleted(server: Node, spare_nodes: list[Node]) -> None:
    original, impostor = spare_nodes
    original.join(server, SECRET, node_name="w3")
    try:
        until(lambda: "w3" in server.ready_nodes(), what="the node itself")

        original.power_off()
        impostor.join(server, SECRET, node_name="w3")
        until(lambda: "Node password rejected" in impostor.log("k3s-agent"), what="the refusal")

        server.ok("k3s", "kubectl", "delete", "--namespace=kube-system", "secret/w3.node-password.k3s")
        server.ok("k3s", "kubectl", "delete", "node/w3")
        until(lambda: address_of(server, "w3") == impostor.address, what="the node on its new machine")
    finally:
        impostor.power_off()
        server.ok("k3s", "kubectl", "delete", "--ignore-not-found", "node/w3")
        server.ok(
            "k3s", "kubectl", "delete", "--namespace=kube-system", "--ignore-not-found", "secret/w3.node-password.k3s"
        )


def address_of(server: Node, name: str) -> str:
    """Return a node's internal IP, or an empty string if the node does not exist."""
    jsonpath = '--output=jsonpath={.status.addresses[?(@.type=="InternalIP")].address}'
    result = server.kubectl("get", f"node/{name}", jsonpath)
    return result.output if result.succeeded else ""
