"""Roles, labels, addresses and versions of nodes."""

from __future__ import annotations

import re

import pytest

from tests.support.k3s.machines import REAL
from tests.support.k3s.nodes import Node
from tests.support.stages import not_applicable

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


def test_nodes_have_roles_labels_taints_and_ranges(server: Node) -> None:
    first = server.get("node", "srv1")
    worker = server.get("node", "w1")
    assert {"node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/etcd"} <= set(first["metadata"]["labels"])
    assert first["spec"]["taints"][0]["key"] == "node-role.kubernetes.io/control-plane"
    assert worker["metadata"]["labels"]["tier"] == "worker"
    assert "node-role.kubernetes.io/control-plane" not in worker["metadata"]["labels"]
    assert re.fullmatch(r"10\.42\.\d+\.0/24", worker["spec"]["podCIDR"])
    addresses = {address["type"]: address["address"] for address in first["status"]["addresses"]}
    assert addresses["InternalIP"] == server.address


def test_stand_in_identifies_itself_in_version_and_log(server: Node) -> None:
    if REAL:
        not_applicable("the machines run the real k3s")
    version = server.ok("k3s", "--version")
    log = server.log()
    assert "drkit's stand-in for k3s, not k3s itself" in version
    assert "drkit's stand-in for k3s" in log
    kubelet = server.get("node", "srv1")["status"]["nodeInfo"]["kubeletVersion"]
    assert version.startswith(f"k3s version {kubelet}+standin ")
