"""Interface names, addresses and WireGuard endpoints follow the new machines, and nothing else changes."""

from __future__ import annotations

import base64
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from drkit.cluster.k3s import CONFIG
from drkit.restore.rebuild.cni_settings import cni_patch, is_cni_object, rewrite_manifest_file, with_cni_patch
from drkit.restore.rebuild.node_replacement import OldNode, RebuildSettings
from drkit.restore.rebuild.rewrite_config import rewrite_node_config
from drkit.sources.k3s.file_archive import NodeFile
from drkit.sources.k3s.network.wireguard import rewrite_mesh
from drkit.target.machines import NewNode


def rebuild(*interfaces: str, **settings: Any) -> RebuildSettings:
    """Return two machines that have swapped their addresses."""
    addresses = ("10.0.0.2", "10.0.0.3")
    pairs = tuple(
        (OldNode(old, internal=(old,), interface="ens10"), NewNode(new, "server", (new,), interface=interface))
        for old, new, interface in zip(addresses, reversed(addresses), interfaces, strict=True)
    )
    return RebuildSettings(pairs, etcd=True, token="token", **settings)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("ens10", "enp7s0"),
        ("--iface=ens10", "--iface=enp7s0"),
        ("interface=eth0,ens10", "interface=eth0,enp7s0"),
        ("k8sServiceHost: 10.0.0.2\ndevices: [ens10]", "k8sServiceHost: 10.0.0.3\ndevices: [enp7s0]"),
        ("ens100 ens10.4000 10.0.0.20 10.0.0.0/16", "ens100 ens10.4000 10.0.0.20 10.0.0.0/16"),
    ],
)
def test_complete_names_and_addresses_are_replaced(before: str, after: str) -> None:
    assert rebuild("enp7s0", "enp7s0").replace_network(before) == after


def test_interface_with_different_successors_stays() -> None:
    assert rebuild("enp7s0", "eth1").replace_network("ens10") == "ens10"


def test_object_of_a_network_plugin_is_rewritten_once() -> None:
    metadata = {"namespace": "kube-system", "name": "canal-config"}
    replace = rebuild("eth1", "eth1").replace_network
    obj = {"kind": "ConfigMap", "metadata": metadata, "data": {"canal_iface": "ens10", "api": "10.0.0.2"}}
    rewritten = with_cni_patch(obj, replace, "restore-1")
    assert (is_cni_object(obj), rewritten["data"]) == (True, {"canal_iface": "eth1", "api": "10.0.0.3"})
    assert cni_patch(rewritten, replace, "restore-1") == {}
    assert cni_patch(rewritten, replace, "restore-2")
    for other in ({"namespace": "tenant"}, {"name": "coredns"}):
        assert not is_cni_object({**obj, "metadata": metadata | other})


def test_only_the_documents_of_the_network_plugin_change_in_a_file() -> None:
    document = "---\nkind: ConfigMap\nmetadata:\n  labels: {app: x}\n  name: %s\ndata:\n  iface: %s  # private\n"
    text = document % ("shop", "ens10") + document % ("kube-flannel-cfg", "ens10")
    expected = document % ("shop", "ens10") + document % ("kube-flannel-cfg", "eth1")
    assert rewrite_manifest_file(text, rebuild("eth1", "eth1").replace_network) == expected


@pytest.mark.parametrize("in_file", [True, False])
def test_tailscale_key_is_replaced_and_a_rehearsal_stays_out_of_the_tailnet(in_file: bool) -> None:
    login = "name=tailscale,joinKey=tskey-old,extraArgs=--accept-routes"
    config = "vpn-auth-file: /srv/vpn\n" if in_file else f"vpn-auth: {login}\n"
    old = OldNode("s1", files={CONFIG: NodeFile(config.encode()), "/srv/vpn": NodeFile(login.encode())})
    machine = NewNode("s1", "server", ("10.0.0.2",))

    def rewrite(**settings: Any) -> bytes:
        setup = rewrite_node_config(old, machine, rebuild("eth1", "eth1", **settings))
        assert "tskey" not in str(setup.notes)
        return b"".join(file.content for file in setup.files.values())

    assert login.replace("old", "new").encode() in rewrite(tailscale_key="tskey-new")
    assert b"tskey-old" not in rewrite(tailscale_key="tskey-new") + rewrite(isolated=True)
    assert b"node-ip: 10.0.0.2" in rewrite(isolated=True)


def test_new_machines_dial_each_other_and_no_old_or_foreign_peer() -> None:
    keys = {name: X25519PrivateKey.generate() for name in ("a", "b", "c", "laptop")}

    def config(own: str, **endpoints: str) -> NodeFile:
        private = base64.b64encode(keys[own].private_bytes_raw()).decode()
        text = f"[Interface]\nPrivateKey = {private}\nAddress = 10.8.0.1/24, fd00::1/64 # own\n"
        for peer, endpoint in endpoints.items():
            public = base64.b64encode(keys[peer].public_key().public_bytes_raw()).decode()
            text += f"\n[Peer]\nendpoint={endpoint}\nPublicKey = {public}\n"
        return NodeFile(text.encode())

    files = {
        "a": {"/etc/wireguard/wg0.conf": config("a", b="10.0.0.3:51820", c="c.example:7", laptop="1.2.3.4:51820")},
        "b": {"/etc/wireguard/office.conf": config("b", laptop="1.2.3.4:51820")},
        "c": {"/etc/wireguard/wg0.conf": config("c"), "/etc/wireguard/broken.conf": NodeFile(b"PrivateKey = \xff")},
    }
    machines = {name: NewNode(name, "agent", (f"10.1.0.{n}",), (f"5.6.7.{n}",)) for n, name in enumerate("abc", 1)}
    mesh = rewrite_mesh(files, machines)
    (link,) = mesh["a"]
    assert (link.name, link.addresses, link.undialed) == ("wg0", ("10.8.0.1", "fd00::1"), ("1.2.3.4:51820",))
    endpoints = [line for line in link.config.splitlines() if line.lower().startswith("endpoint")]
    assert (endpoints, mesh["b"]) == (["Endpoint = 10.1.0.2:51820", "Endpoint = 5.6.7.3:7"], [])
