"""Tests for addressing new servers, checking the old cluster and listing manual follow-up steps."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from drkit.config.model import Cluster, Server, Ssh
from drkit.providers.port import HEALTHY, UNHEALTHY, Fenced, TargetHealth
from drkit.providers.port import Server as Made
from drkit.restore import alive, reissue
from drkit.restore.etcd.values import Machine
from drkit.restore.leading import unwell
from drkit.restore.machines import from_result, public_half, to_result, way
from drkit.restore.making import placed

HETZNER = {
    "interfaces": [
        {"name": "eth0", "addresses": ["198.51.100.9/32", "2001:db8:1::1/64"]},
        {"name": "enp7s0", "addresses": ["10.0.0.3/32"]},
    ],
    "routes": [{"dst": "default", "gateway": "172.31.1.1", "dev": "eth0"}],
}
TOPOLOGY: dict[str, Any] = {
    "nodes": [
        {
            "name": "k3s-mgr",
            "labels": {"node-role.kubernetes.io/control-plane": "true"},
            "addresses": [{"type": "InternalIP", "address": "10.0.0.2"}],
        },
        {"name": "k3s-w1", "labels": {}, "addresses": [{"type": "ExternalIP", "address": "198.51.100.7"}]},
    ]
}


@pytest.mark.parametrize(
    ("public", "private", "expected"),
    [
        (
            ("198.51.100.9", "2001:db8:1::1"),
            ("10.0.0.3",),
            (("10.0.0.3",), ("198.51.100.9", "2001:db8:1::1"), "enp7s0"),
        ),
        (
            ("198.51.100.9", "2001:db8:1::1"),
            (),
            (("198.51.100.9", "2001:db8:1::1"), ("198.51.100.9", "2001:db8:1::1"), "eth0"),
        ),
        # Behind NAT, the server's own addresses on the default route are used.
        (("203.0.113.5",), (), (("198.51.100.9", "2001:db8:1::1"), ("203.0.113.5",), "eth0")),
        (("s1.example.org",), (), (("198.51.100.9", "2001:db8:1::1"), (), "eth0")),
    ],
)
def test_machines_of_a_cluster_know_each_other_by_their_private_addresses(
    public: tuple[str, ...], private: tuple[str, ...], expected: tuple[Any, ...]
) -> None:
    found = placed(Made("k3s-w1-r1", "k3s-w1", public[0], public, private), "agent", HETZNER)
    assert found == Machine("k3s-w1-r1", "agent", *expected)


def test_a_private_address_that_is_not_there_yet_is_waited_for() -> None:
    assert placed(Made("a", "a", "198.51.100.9", ("198.51.100.9",), ("10.0.0.4",)), "agent", HETZNER) is None


def test_what_a_step_leaves_is_read_back() -> None:
    server = Made("a-r1", "a", "192.0.2.1", ("192.0.2.1",), ("10.0.0.1",), ("ssh-ed25519 AAAA",), "cax11", "nbg1")
    server = replace(server, provider_id="hcloud://42")
    assert from_result(to_result(server, Machine("a-r1", "server", ("10.0.0.1",)))) == server


def test_the_way_in_is_the_targets_else_the_clusters() -> None:
    """A newly created server inherits the key but not the user or port."""
    own, old = Ssh(key=None, port=2222), Ssh(user="admin", port=2200, key=Path("id"), jump="bastion")
    assert way(own, old, makes=True) == Ssh(user="root", port=2222)
    assert way(Ssh(), old, makes=True) == Ssh(user="root", key=Path("id"), jump="bastion")
    assert way(Ssh(), old, makes=False) == old
    assert way(Ssh(), Ssh(), makes=False) == Ssh()


def test_a_public_half_beside_the_key_is_taken(tmp_path: Path) -> None:
    (tmp_path / "id.pub").write_text("ssh-ed25519 AAAA me\n")
    assert public_half(tmp_path / "id", "clusters.new.ssh.key") == "ssh-ed25519 AAAA me"


def itself(host: str) -> frozenset[str]:
    return frozenset({host})


def test_the_old_clusters_doors_are_those_that_backups_knew() -> None:
    cluster = Cluster(servers=[Server(name="k3s-mgr", address="192.0.2.1")], ssh=Ssh(port=2222))
    found = alive.doors(cluster, "https://k3s.example.org:6443", TOPOLOGY, itself)
    assert [str(endpoint) for endpoint in found] == [
        "k3s-mgr at 192.0.2.1:2222",
        "k3s-mgr at 192.0.2.1:6443",
        "k3s-w1 at 198.51.100.7:2222",
        "the API at k3s.example.org:6443",
    ]
    dns = {"k3s.example.org": frozenset({"192.0.2.1"})}
    again = alive.doors(cluster, "https://k3s.example.org:6443", TOPOLOGY, lambda host: dns.get(host, itself(host)))
    assert [endpoint.node for endpoint in again] == ["k3s-mgr", "k3s-mgr", "k3s-w1"]


def test_this_machine_is_no_door_of_the_old_api() -> None:
    """A leftover tunnel or the new cluster could answer there."""
    found = alive.doors(Cluster(), "https://localhost:6443", TOPOLOGY, lambda host: frozenset({host, "127.0.0.1"}))
    assert "" not in {endpoint.node for endpoint in found}


def test_behind_a_host_on_the_way_silence_proves_nothing() -> None:
    """A timeout could mean that only the jump host is down."""
    assert alive.doors(Cluster(ssh=Ssh(jump="bastion")), "", TOPOLOGY, itself) == ()


def test_a_load_balancer_is_no_door() -> None:
    """A load balancer accepts connections even if all its targets are dead."""
    balancer = {"public_net": {"ipv4": {"ip": "203.0.113.9"}}, "private_net": []}
    known = {**TOPOLOGY, "hetzner": {"load_balancers": [balancer]}}
    found = alive.doors(Cluster(), "https://203.0.113.9:6443", known, itself)
    assert "203.0.113.9" not in {endpoint.host for endpoint in found}


def test_only_what_the_provider_has_can_be_switched_off() -> None:
    endpoints = [door(name, "192.0.2.1") for name in ("there", "gone", "")]
    known = [Fenced("there", off=False, there=True, addresses=frozenset({"198.51.100.1"})), Fenced("gone", off=True)]
    assert [endpoint.node for endpoint in alive.unheld(endpoints, known)] == ["gone", ""]
    assert alive.unheld([door("", "198.51.100.1")], known) == ()


def door(node: str, host: str) -> alive.Door:
    return alive.Door(node, host, 22, itself(host))


SILENT = door("w1", "192.0.2.1")
ON, OFF = Fenced("w1", off=False, there=True), Fenced("w1", off=True, there=True)
UNKNOWN, DELETED = Fenced("w1", off=False), Fenced("w1", off=True)


@pytest.mark.parametrize(
    ("seen", "refused", "helps"),
    [
        (alive.Seen((SILENT,), (), (OFF,)), "", ""),
        (alive.Seen((SILENT,), (), (UNKNOWN,)), "", ""),
        (alive.Seen((), (), (DELETED,)), "", ""),
        (alive.Seen((), (), (UNKNOWN,), renewed=True), "", ""),
        (alive.Seen((), (), (UNKNOWN,)), "cannot determine", "--old-is-dead"),
        (alive.Seen((), (), ()), "cannot determine", "--old-is-dead"),
        (alive.Seen((SILENT,), (SILENT,), (UNKNOWN,)), "w1 at 192.0.2.1:22 answers", "--old-is-dead"),
        (alive.Seen((SILENT,), (SILENT,), (ON,)), "w1: running according to the provider", "--switch-off"),
        (alive.Seen((SILENT,), (), (ON,)), "w1: running according to the provider", "--old-is-dead"),
    ],
)
def test_a_restore_goes_on_where_the_old_cluster_is_dead(seen: alive.Seen, refused: str, helps: str) -> None:
    refusal = alive.objection(seen, may_switch_off=False, at_once=False)
    assert (refusal is None) == (not refused)
    assert refusal is None or (refused in refusal[0] and helps in refusal[1])
    refusal_with_fencing = alive.objection(seen, may_switch_off=True, at_once=False)
    assert (refusal_with_fencing is None) is (not refused or ON in seen.known)


def test_targets_that_are_not_healthy_are_named() -> None:
    known = [TargetHealth("a", 80, HEALTHY), TargetHealth("a", 443, UNHEALTHY)]
    assert unwell(known, ["a", "b"]) == ["a port 443 unhealthy", "b unknown"]


def test_what_names_an_old_address_is_listed() -> None:
    assert list(reissue.of_machine("w1", ["10.0.0.2"], ["10.0.0.2"])) == []
    assert "w1 (10.0.0.2): now at 10.0.0.9" in next(reissue.of_machine("w1", ["10.0.0.2"], ["10.0.0.9"]))
    assert any("new certificates" in line for line in reissue.of_cluster("manifests", ["10.0.0.9"]))
    assert not any("new certificates" in line for line in reissue.of_cluster("etcd", ["10.0.0.9"]))
