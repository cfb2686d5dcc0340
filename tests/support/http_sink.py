"""An HTTP server that records requests and responds with configurable status codes."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@dataclass(frozen=True)
class RecordedRequest:
    """One request."""

    method: str
    path: str
    body: str


class Sink(ThreadingHTTPServer):
    """A server that responds with each of ``statuses`` in turn, and then with ``status``."""

    daemon_threads = True

    def __init__(self, host: str) -> None:
        super().__init__((host, 0), _Handler)
        self.sent: list[RecordedRequest] = []
        self.status = 200
        self.statuses: list[int] = []

    @property
    def address(self) -> str:
        """The server's ``host:port``."""
        return f"{self.server_address[0]!s}:{self.server_port}"


class _Handler(BaseHTTPRequestHandler):
    server: Sink

    def _record(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0)).decode()
        self.server.sent.append(RecordedRequest(self.command, self.path, body))
        self.send_response(self.server.statuses.pop(0) if self.server.statuses else self.server.status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_GET(self) -> None:
        self._record()

    def do_POST(self) -> None:
        self._record()

    def do_PUT(self) -> None:
        self._record()

    def log_message(self, *_: object) -> None:
        """Suppress the request log."""


@contextmanager
def sink(host: str = "127.0.0.1", *, tls: ssl.SSLContext | None = None) -> Iterator[Sink]:
    """Run a sink in a background thread."""
    with Sink(host) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
