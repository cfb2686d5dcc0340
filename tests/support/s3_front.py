"""A stand-in for a provider's front end: it passes requests to a real S3 server, and fails as a test tells it to."""

from __future__ import annotations

import http.client
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

RESET = "reset"
"""The server does the work, and the connection closes without an answer."""
TRUNCATED = "truncated"
"""The connection closes in the middle of the answer."""
REASON = "please reduce your request rate"


class S3Front(ThreadingHTTPServer):
    """Each request uses up the first of ``faults``: one of the above, or a status and a code as in ``503 SlowDown``."""

    def __init__(self, target: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.target = target
        self.faults: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: S3Front

    def do_GET(self) -> None:
        self.close_connection = True
        request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault = self.server.faults.pop(0) if self.server.faults else ""

        if fault not in {"", RESET, TRUNCATED}:
            status, code = fault.split()
            refusal = f"<Error><Code>{code}</Code><Message>{REASON}</Message></Error>".encode()
            self._send_head(int(status), {}, len(refusal))
            self.wfile.write(refusal)
            return

        with closing(http.client.HTTPConnection("127.0.0.1", self.server.target)) as connection:
            connection.request(self.command, self.path, request, dict(self.headers))
            response = connection.getresponse()
            body = response.read()

        if fault != RESET:
            headers = {name: value for name, value in response.getheaders() if name.lower().startswith("x-amz")}
            self._send_head(response.status, headers, len(body))
            self.wfile.write(body[: len(body) // 2] if fault == TRUNCATED else body)

    def do_PUT(self) -> None:
        self.do_GET()

    def _send_head(self, status: int, headers: dict[str, str], length: int) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(length), "Connection": "close"}.items():
            self.send_header(name, value)
        self.end_headers()


@contextmanager
def s3_front(target: int) -> Iterator[S3Front]:
    """Run a front for the server on the loopback port ``target``."""
    with S3Front(target) as front:
        threading.Thread(target=front.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield front
        finally:
            front.shutdown()
