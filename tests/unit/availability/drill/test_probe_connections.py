"""How each probe of a drill connects to its target."""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import pytest

from drkit.availability.drill.measurement import ProbeContext, connect_probes
from drkit.availability.drill.probes.prober import TunnelPool
from drkit.availability.drill.probes.prober_config import (
    ControlRequest,
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProbeAddress,
    SqlRequest,
    TcpRequest,
)
from drkit.availability.drill.resolved_scenario import CONTROL_PROBE, Probe, ProbeOptions
from drkit.cluster.kube.kubeconfig import ApiAccess, KubeCredentials
from drkit.cluster.nodes.base import Node
from drkit.cluster.sql.connection import scram_verifier
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit_lab.plugin import find_stand_ins
from tests.support.cluster_views import snapshot_of

ACCESS = ApiAccess("https://192.0.2.10:6443", b"", "", KubeCredentials(token="secret"))
SQL = {
    "cluster": "postgres/main-db",
    "service": "postgres/main-db-rw",
    "address": "10.43.7.7:5432",
    "database": "drkit_drill",
    "via": "unaffected",
}


class FakeNode:
    """A node whose local forwarding port is derived from the destination port."""

    def __init__(self, name: str) -> None:
        self.name = name

    @contextmanager
    def forward(self, host: str, port: int) -> Iterator[tuple[str, int]]:  # noqa: ARG002 - the host is irrelevant
        yield "127.0.0.1", 40_000 + port


def cluster_access(
    *, ingress: str = "", unaffected: tuple[str, ...] = ("w2",), affected: tuple[str, ...] = ("w1",)
) -> ProbeContext:
    """Return access to a cluster with one affected and one unaffected node."""
    nodes = [[cast("Node", FakeNode(name)) for name in names] for names in (unaffected, affected)]
    passwords = {Ref.parse("postgres/main-db"): "p4ssw0rd"}
    return ProbeContext("run", ACCESS, ingress, passwords, nodes[0], nodes[1])


def probe(kind: str, **options: str) -> Probe:
    parsed = ProbeOptions.model_validate(options)
    return Probe(name=f"{kind}/x", kind=kind, where="somewhere", every=0.2, timeout=2.0, window=10.0, options=parsed)


def connection_for(spec: Probe, access: ProbeContext, tunnels: TunnelPool | None = None) -> Any:
    return connect_probes([spec], access, tunnels or TunnelPool())[0].request


def test_probe_address_overrides_ingress_address_which_overrides_dns() -> None:
    page = probe("http", url="http://docfast.example/health")
    assert connection_for(page, cluster_access()) == HttpRequest("http://docfast.example/health", None)
    assert connection_for(page, cluster_access(ingress="10.0.0.4")).connect == ProbeAddress("10.0.0.4", 80)
    secure = probe("http", url="https://docfast.example/health")
    assert connection_for(secure, cluster_access(ingress="10.0.0.4")).connect == ProbeAddress("10.0.0.4", 443)
    with_address = probe("http", url="https://docfast.example/", address="[2001:db8::1]:8443")
    assert connection_for(with_address, cluster_access(ingress="10.0.0.4")).connect == ProbeAddress("2001:db8::1", 8443)
    on_node = probe("http", url="http://10.0.0.2:8080/")
    assert connection_for(on_node, cluster_access(ingress="10.0.0.4")).connect is None


def test_internal_services_share_tunnels_through_unaffected_node() -> None:
    tunnels = TunnelPool()
    read = probe("sql-read", **SQL)
    write = probe("sql-write", **SQL)
    dns = probe("dns", service="kube-system/kube-dns", address="10.43.0.10:53", host="kubernetes.default")
    connections: list[Any] = [
        config.request for config in connect_probes([read, write, dns], cluster_access(), tunnels)
    ]
    assert [type(config) for config in connections] == [SqlRequest, SqlRequest, DnsRequest]
    assert set(tunnels.addresses) == {"10.43.7.7:5432 by w2", "10.43.0.10:53 by w2"}
    assert connections[0].connect == ProbeAddress("10.43.7.7", 5432, "10.43.7.7:5432 by w2")


def test_probe_can_tunnel_through_affected_node() -> None:
    assert (
        connection_for(probe("sql-write", **{**SQL, "via": "affected"}), cluster_access()).connect.tunnel
        == "10.43.7.7:5432 by w1"
    )


def test_tunnel_without_unaffected_node_fails_preflight() -> None:
    with pytest.raises(PreflightFailed, match="every node is affected"):
        connection_for(probe("sql-read", **SQL), cluster_access(unaffected=()))


def test_kubeconfig_server_needs_no_tunnel() -> None:
    tunnels = TunnelPool()
    assert connection_for(probe("kube-api", server=ACCESS.server), cluster_access(), tunnels) == KubeApiRequest(ACCESS)
    assert not tunnels.addresses


def test_firewalled_api_is_probed_through_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server URL is unchanged, because the certificate must match it."""
    monkeypatch.setattr("drkit.availability.drill.measurement.is_port_open", lambda *_: False)
    connection = connection_for(probe("kube-api", server="https://10.0.0.2:6443"), cluster_access())
    assert (connection.access.server, connection.connect.tunnel) == ("https://10.0.0.2:6443", "10.0.0.2:6443 by w2")


def test_agent_api_proxy_is_probed_through_affected_node() -> None:
    connection = connection_for(probe("kube-api", server="https://127.0.0.1:6444", via="affected"), cluster_access())
    assert (connection.access.server, connection.connect.tunnel) == ("https://127.0.0.1:6444", "127.0.0.1:6444 by w1")


def test_tcp_and_control_probes_connect_directly() -> None:
    assert connection_for(probe("tcp", address="192.0.2.7:25"), cluster_access()) == TcpRequest(
        ProbeAddress("192.0.2.7", 25)
    )
    assert connection_for(CONTROL_PROBE, cluster_access()) == ControlRequest()


def test_password_verifier_matches_rfc_7677() -> None:
    secret = scram_verifier("pencil", base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ=="), iterations=4096)
    stored, server = (base64.b64decode(part) for part in secret.rpartition("$")[2].split(":"))
    nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    auth_message = (
        f"n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096,c=biws,r={nonce}"
    ).encode()
    signature = hmac.digest(server, auth_message, "sha256")
    assert base64.b64encode(signature) == b"6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    client_proof = base64.b64decode("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    key = bytes(a ^ b for a, b in zip(client_proof, hmac.digest(stored, auth_message, "sha256"), strict=True))
    assert hashlib.sha256(key).digest() == stored


def test_stand_ins_are_detected_by_name_or_label() -> None:

    def workload(name: str, **labels: str) -> dict[str, Any]:
        return {"metadata": {"namespace": "kube-system", "name": name, "labels": labels}}

    objects = {
        "Deployment": [workload("cnpg-stand-in-controller-manager"), workload("coredns")],
        "DaemonSet": [workload("ingress", app="ingress-stand-in")],
    }
    assert find_stand_ins(snapshot_of(objects).workloads) == (
        "kube-system/cnpg-stand-in-controller-manager",
        "kube-system/ingress",
    )
