"""The preflight check that probes can reach PostgreSQL and DNS through their tunnels."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.availability.drill import measurement
from drkit.availability.drill.resolved_scenario import Probe, ProbeOptions
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.base import Node
from tests.support.cluster_views import views_of
from tests.support.drill.sample_clusters import reference
from tests.support.kube.api_server import memory_api, resource

POLICIES = resource("networkpolicies", "NetworkPolicy", "networking.k8s.io")
LABELS = {"cnpg.io/poolerName": "main-db-pooler"}
OBJECTS: dict[str, list[dict[str, Any]]] = {
    "Service": [{"metadata": {"namespace": "postgres", "name": "main-db-pooler"}, "spec": {"selector": LABELS}}],
    "Pod": [{"metadata": {"namespace": "postgres", "name": "pooler-1", "labels": LABELS}}],
}
SQL_OPTIONS = {"service": "postgres/main-db-pooler", "address": "10.43.0.21:5432", "via": "unaffected"}
DNS_OPTIONS = {"service": "kube-system/kube-dns", "address": "10.43.0.10:53", "host": "kubernetes.default"}


class Backend(socketserver.ThreadingTCPServer):
    """The server at the far end of a tunnel.

    Args:
        turns: a repeating pattern with one character per connection. ``+`` responds. ``-`` closes the connection, as
            ssh does when the destination is unreachable.
    """

    daemon_threads = True

    def __init__(self, turns: str) -> None:
        self.turns = turns
        self.connections = 0
        super().__init__(("127.0.0.1", 0), _Handler)


class _Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        backend = cast("Backend", self.server)
        backend.connections += 1
        if backend.turns[backend.connections % len(backend.turns)] == "+" and self.request.recv(64):
            self.request.sendall(b"S")


class FakeNode:
    """A node that forwards every connection to the backend."""

    name = "k3s-mgr"

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    @contextmanager
    def forward(self, host: str, port: int) -> Iterator[tuple[str, int]]:  # noqa: ARG002 - there is only one backend
        yield "127.0.0.1", self._backend.server_address[1]


def reachability_errors(kind: str, options: dict[str, str], turns: str, *policies: dict[str, Any]) -> str:
    """Check one probe through the control plane node, and return the joined error messages."""
    parsed = ProbeOptions.model_validate(options)
    probe = Probe(name=f"{kind}/x", kind=kind, where="somewhere", every=0.2, timeout=2.0, window=10.0, options=parsed)
    with memory_api() as api, Backend(turns) as backend:
        api.resources = [POLICIES]
        api.add(POLICIES, *policies)
        thread = threading.Thread(target=backend.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        nodes = [cast("Node", FakeNode(backend))]
        errors = measurement.unreachable_services(
            connect(api.access), reference().with_objects(views_of(OBJECTS)), [probe], nodes, ()
        )
        backend.shutdown()
        thread.join()
    return " ".join(errors)


def policy(name: str, selector: dict[str, Any], *types: str) -> dict[str, Any]:
    """Return a NetworkPolicy in the postgres namespace."""
    return {
        "metadata": {"namespace": "postgres", "name": name},
        "spec": {"podSelector": selector, "policyTypes": [*types]},
    }


@pytest.fixture(autouse=True)
def counted_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the check time out after a number of attempts, however long they take."""
    monkeypatch.setattr("drkit.common.waiting.time", SimpleNamespace(monotonic=count(step=0.25).__next__))
    monkeypatch.setattr(measurement, "_PAUSE_SECONDS", 0.01)


def test_reachable_services_report_no_error() -> None:
    assert reachability_errors("sql-write", SQL_OPTIONS, "+") == reachability_errors("dns", DNS_OPTIONS, "+") == ""


@pytest.mark.parametrize("turns", ["-", "-+"])
def test_blocking_network_policy_is_reported_with_fix(turns: str) -> None:
    """The policy lets a node reach only its local pods, so some connections may succeed."""
    blocking = policy("allow-docfast", {"matchLabels": LABELS}, "Ingress")
    others = policy("of-others", {"matchLabels": {"app": "x"}}), policy("out", {}, "Egress")
    message = reachability_errors("sql-write", SQL_OPTIONS, turns, blocking, *others)
    assert "postgres/main-db-pooler is unreachable from k3s-mgr" in message
    assert "NetworkPolicy postgres/allow-docfast admits" in message
    assert "ipBlock 10.42.0.0/32, 10.0.0.2/32 lets" in message


def test_ssh_forwarding_is_suggested_if_no_policy_applies() -> None:
    assert "AllowTcpForwarding" in reachability_errors("sql-write", SQL_OPTIONS, "-")


def test_http_probes_need_no_tunnel() -> None:
    assert reachability_errors("http", {"url": "http://docfast.example"}, "-") == ""
