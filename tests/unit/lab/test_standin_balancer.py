"""Tests for the k3s stand-in's agent load balancer and saved server list."""

from __future__ import annotations

import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from drkit_lab.k3s.standin import node_state
from drkit_lab.k3s.standin.networking import ApiServerProxy, is_dropped
from drkit_lab.ports import free_port

_TIMEOUT_SECONDS = 30.0


class Server(socketserver.ThreadingTCPServer):
    """A server that sends its name to each client."""

    daemon_threads = True

    def __init__(self, name: bytes) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.name = name
        self.address = f"127.0.0.1:{self.server_address[1]}"

    def finish_request(self, request: socket.socket, _: object) -> None:  # type: ignore[override]
        """Keep the connection open until the client closes it."""
        request.sendall(self.name)
        request.recv(1)


@contextmanager
def serving(name: bytes) -> Iterator[Server]:
    server = Server(name)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


@pytest.mark.parametrize(
    ("failures", "dropped"), [([], False), ([99.0], False), ([80.0, 99.0], False), ([91.0, 99.0], True)]
)
def test_a_server_is_dropped_after_more_than_one_failure_in_ten_seconds(failures: list[float], dropped: bool) -> None:
    """This is the rule that k3s uses."""
    assert is_dropped(failures, now=100.0) is dropped


def test_clients_of_a_failed_server_are_disconnected_and_rerouted() -> None:
    port = free_port()

    def connect() -> tuple[bytes, socket.socket]:
        client = socket.create_connection(("127.0.0.1", port), _TIMEOUT_SECONDS)
        return client.recv(1), client

    with serving(b"b") as second:
        with serving(b"a") as first:
            ApiServerProxy([first.address, second.address], port).start()
            name, connection = connect()
            assert name == b"a"
        with connection:
            assert connection.recv(1) == b""
        name, client = connect()
        client.close()
        assert name == b"b"


def test_saved_state_survives_an_interrupted_write(tmp_path: Path) -> None:
    file = tmp_path / "agent" / "api-servers.json"
    assert node_state.read_json(file, []) == []
    node_state.write_json(file, ["10.0.0.2:6443"])
    file.with_name("api-servers.json.new").write_text('["10.0.')
    assert node_state.read_json(file, []) == ["10.0.0.2:6443"]
    node_state.write_json(file, [])
    file.write_text("")
    assert node_state.read_json(file, ["none"]) == ["none"]
