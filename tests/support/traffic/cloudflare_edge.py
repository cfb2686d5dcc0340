"""Stand-ins for Cloudflare's proxy and for the connector of a tunnel. They speak plain HTTP, and not its protocols.

As the real proxy does, this one looks up a request's host in the account's records. It answers 522 if the origin is
unreachable, and 530 if a tunnel has no connector. Like cloudflared, the connector only opens connections.

Usage as a connector: ``python -m tests.support.traffic.cloudflare_edge ADDRESS_OF_THE_PROXY LOCAL_PORT``
"""

from __future__ import annotations

import queue
import re
import socket
import socketserver
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from drkit_lab.cloudflare_api import CloudflareStandIn

_TUNNEL_PORT = 7844
_SECONDS = 3.0
_MAX_REQUEST_BYTES = 65536


class CloudflareEdge:
    """``on_connector`` gets the address of each connector that connects."""

    def __init__(self, account: CloudflareStandIn) -> None:
        self._account = account
        self._connections = queue.LifoQueue[socket.socket]()
        self.on_connector: Callable[[str], object] = lambda _address: None

    def accept_connector(self, connection: socket.socket, peer: tuple[str, int], _server: object) -> None:
        address, _port = peer
        self.on_connector(address)
        self._connections.put(socket.socket(fileno=connection.detach()))

    def accept_user(self, connection: socket.socket, _peer: object, _server: object) -> None:
        request = connection.recv(_MAX_REQUEST_BYTES)
        (host,) = re.findall(r"(?i)\nhost: (\S+)", request.decode())
        request = request.replace(b"HTTP/1.1", b"HTTP/1.0", 1)  # the origin then closes the connection
        origins = self._account.values(host, "A")

        response = b""
        with suppress(OSError, queue.Empty):
            if origins:
                response = _exchange(socket.create_connection((origins[0], 80), _SECONDS), request)
            else:
                response = _exchange(self._connections.get(timeout=1), request)

        with suppress(OSError):
            connection.sendall(response or f"HTTP/1.0 {522 if origins else 530} Error\r\n\r\n".encode())

    def close_connections(self) -> None:
        while not self._connections.empty():
            self._connections.get().close()


@contextmanager
def serve_edge(account: CloudflareStandIn, address: str) -> Iterator[CloudflareEdge]:
    """Listen on port 80 and for connectors, so use a network namespace."""
    edge = CloudflareEdge(account)

    with ExitStack() as stack:
        stack.callback(edge.close_connections)
        for port, handler in ((80, edge.accept_user), (_TUNNEL_PORT, edge.accept_connector)):
            server = stack.enter_context(socketserver.ThreadingTCPServer((address, port), handler))  # type: ignore[arg-type]  # it only calls the handler
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(server.shutdown)

        yield edge


def _exchange(connection: socket.socket, request: bytes) -> bytes:
    with connection, connection.makefile("rb") as response:
        connection.settimeout(_SECONDS)
        connection.sendall(request)
        return response.read()


def _run_connector(proxy: str, local_port: int) -> None:
    while True:
        with socket.create_connection((proxy, _TUNNEL_PORT)) as tunnel, suppress(OSError):
            request = tunnel.recv(_MAX_REQUEST_BYTES)
            tunnel.sendall(_exchange(socket.create_connection(("127.0.0.1", local_port)), request))


if __name__ == "__main__":
    _run_connector(sys.argv[1], int(sys.argv[2]))
