"""The preflight check that probes can reach PostgreSQL and DNS through their tunnels."""

from __future__ import annotations

import socketserver
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, cast

import pytest

from drkit.cluster.api import connect
from drkit.drill import reached
from drkit.drill.look import SERVICE
from drkit.drill.values import Probe
from drkit.drill.whole import POD
from tests.contract.api_server import memory_api, resource
from tests.unit.drill.clusters import reference

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.node import Node

POLICIES = resource("networkpolicies", "NetworkPolicy", "networking.k8s.io")
LABELS = {"cnpg.io/poolerName": "main-db-pooler"}
FOUND: dict[str, list[dict[str, Any]]] = {
    SERVICE: [{"metadata": {"namespace": "postgres", "name": "main-db-pooler"}, "spec": {"selector": LABELS}}],
    POD: [{"metadata": {"namespace": "postgres", "name": "pooler-1", "labels": LABELS}}],
}
WRITE = {"service": "postgres/main-db-pooler", "address": "10.43.0.21:5432", "via": "spared"}
NAMES = {"service": "kube-system/kube-dns", "address": "10.43.0.10:53", "host": "kubernetes.default"}


class Behind(socketserver.ThreadingTCPServer):
    """The server at the far end of a tunnel.

    Args:
        turns: a repeating pattern with one character per connection. ``+`` responds. ``-`` closes the connection, as
            ssh does when the destination is unreachable.
    """

    daemon_threads = True

    def __init__(self, turns: str) -> None:
        self.turns, self.taken = turns, 0
        super().__init__(("127.0.0.1", 0), _Handler)


class _Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        backend = cast("Behind", self.server)
        backend.taken += 1
        if backend.turns[backend.taken % len(backend.turns)] == "+" and self.request.recv(64):
            self.request.sendall(b"S")


class Gate:
    """A node that forwards every connection to the backend."""

    name = "k3s-mgr"

    def __init__(self, behind: Behind) -> None:
        self._behind = behind

    @contextmanager
    def forward(self, host: str, port: int) -> Iterator[tuple[str, int]]:  # noqa: ARG002 - there is only one backend
        yield "127.0.0.1", self._behind.server_address[1]


def silent(kind: str, options: dict[str, str], turns: str, *policies: dict[str, Any]) -> str:
    """Check one probe through the control plane node, and return the joined error messages."""
    probe = Probe(f"{kind}/x", kind, "somewhere", 0.2, 2.0, 10.0, options=options)
    with memory_api() as api, Behind(turns) as backend:
        api.resources = [POLICIES]
        api.add(POLICIES, *policies)
        thread = threading.Thread(target=backend.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        nodes = [cast("Node", Gate(backend))]
        errors = reached.silent(connect(api.access), FOUND, reference(), [probe], nodes, ())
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
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the timeout of the check."""
    monkeypatch.setattr(reached, "_PATIENCE_SECONDS", 0.5)
    monkeypatch.setattr(reached, "_PAUSE_SECONDS", 0.01)


def test_what_answers_is_not_spoken_of() -> None:
    assert silent("sql-write", WRITE, "+") == silent("dns", NAMES, "+") == ""


@pytest.mark.parametrize("turns", ["-", "-+"])
def test_a_network_policy_that_keeps_probes_out_is_named(turns: str) -> None:
    """The policy lets a node reach only its local pods, so some connections may succeed."""
    blocking = policy("allow-docfast", {"matchLabels": LABELS}, "Ingress")
    others = policy("of-others", {"matchLabels": {"app": "x"}}), policy("out", {}, "Egress")
    message = silent("sql-write", WRITE, turns, blocking, *others)
    assert "postgres/main-db-pooler is unreachable from k3s-mgr" in message
    assert "NetworkPolicy postgres/allow-docfast admits" in message
    assert "ipBlock 10.42.0.0/32, 10.0.0.2/32 lets" in message


def test_without_a_policy_other_causes_are_named() -> None:
    assert "AllowTcpForwarding" in silent("sql-write", WRITE, "-")


def test_probes_of_pages_need_no_node() -> None:
    assert silent("http", {"url": "http://docfast.example"}, "-") == ""
