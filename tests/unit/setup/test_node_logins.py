"""How ``drkit init`` finds the address of a node. The only machine that answers is this one."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from drkit.cluster.views.nodes import CONTROL_PLANE_LABEL, INTERNAL_IP, NodeAddress, NodeView
from drkit.common.findings import Finding
from drkit.setup.discover import DiscoveredCluster
from drkit.setup.node_logins import SshLogin, candidate_addresses, find_address, login_subject
from drkit.setup.questions import ask_for_addresses

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="a login to this machine is not one as root")


def node(*addresses: str, is_server: bool = True) -> NodeView:
    labels = {CONTROL_PLANE_LABEL: "true"} if is_server else {}
    entries = tuple(NodeAddress(type=INTERNAL_IP, address=address) for address in addresses)

    return NodeView(name="a-node-in-no-ssh-config", labels=labels, addresses=entries)


def test_providers_address_comes_before_those_that_kubernetes_has() -> None:
    server = node("10.0.0.2", "2001:db8::1")

    candidates = candidate_addresses(server, at_provider="192.0.2.1", api_host="api.example.org")

    assert candidates == ["192.0.2.1", "10.0.0.2", "2001:db8::1", "api.example.org"]
    assert candidate_addresses(server, at_provider="", api_host="127.0.0.1") == ["10.0.0.2", "2001:db8::1"]
    assert candidate_addresses(node("10.0.0.3", is_server=False), at_provider="", api_host="192.0.2.9") == ["10.0.0.3"]


@needs_root
def test_address_counts_only_if_it_leads_to_that_very_node() -> None:
    assert find_address(node("127.0.0.1"), ["localhost"], SshLogin()) == "localhost"

    refusal = find_address(node("198.51.100.77"), ["localhost"], SshLogin())

    assert isinstance(refusal, Finding)
    assert refusal.message == "localhost is another machine"


@needs_root
def test_user_is_asked_if_no_address_works() -> None:
    server = node("127.0.0.1")
    failure = Finding(subject=login_subject(server), message="no route")
    discovery = DiscoveredCluster(name="k3s", machines=(server,), missing=(failure,))

    answered = ask_for_addresses(discovery, Mock(ask=Mock(return_value="localhost")))

    assert (answered.address_of(server), answered.ssh_error(server)) == ("localhost", "")
