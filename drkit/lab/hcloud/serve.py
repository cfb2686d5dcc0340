"""The stand-in's HTTP server and request routing."""

from __future__ import annotations

import json
import secrets
import threading
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, urlsplit

from drkit.lab.hcloud import routes
from drkit.lab.hcloud.project import Project
from drkit.lab.hcloud.refused import Refused
from drkit.lab.hcloud.trouble import Lost

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.lab.hcloud.machines import Machines

BANNER = "drkit-lab-stand-in-for-hetzner-cloud"
HEADER = "X-Drkit-Stand-In"
TROUBLE = "/stand-in/trouble"
"""Accepts an authenticated ``PUT`` with a JSON document for ``InjectedErrors.configure``."""
_VERSION = "/v1"
_LARGEST_BODY = 1024 * 1024


class StandIn(ThreadingHTTPServer):
    """An HTTP server for one project.

    Args:
        token: the API token with read and write access.
        address: the listen address: loopback, or a lab's gateway.
    """

    daemon_threads = True

    def __init__(self, machines: Machines, token: str, address: str = "127.0.0.1") -> None:
        super().__init__((address, 0), _Handler)
        self.token = token
        self.read_only_token = secrets.token_hex(32)
        self.project = Project(machines)
        self.asked: list[tuple[str, str]] = []
        """All requests so far: method and path."""

    @property
    def endpoint(self) -> str:
        """The base URL for ``hcloud`` and ``$HCLOUD_ENDPOINT``."""
        host, port = self.server_address[:2]
        return f"http://{host!s}:{port}{_VERSION}"


@contextmanager
def serving(machines: Machines, token: str, address: str = "127.0.0.1") -> Iterator[StandIn]:
    """Run the stand-in in a background thread for the duration of the context."""
    with StandIn(machines, token, address) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
            server.project.close()


class _Handler(BaseHTTPRequestHandler):
    server: StandIn
    protocol_version = "HTTP/1.1"
    timeout = 60
    # Buffer the response: two writes stall for 40 ms on Nagle's algorithm and delayed ACKs (RFC 896, RFC 1122).
    wbufsize = -1

    def version_string(self) -> str:
        return BANNER

    def do_GET(self) -> None:
        self._serve()

    def do_POST(self) -> None:
        self._serve()

    def do_PUT(self) -> None:
        self._serve()

    def do_DELETE(self) -> None:
        self._serve()

    def _serve(self) -> None:
        try:
            status, document = self._answered()
        except Refused as error:
            # An error without a code imitates a proxy, which sends no JSON body.
            status, document = error.status, error.document() if error.code else None
        except Lost:
            self.close_connection = True
            return
        body = b"" if document is None else json.dumps(document).encode()
        self.send_response(status)
        self.send_header(HEADER, "true")
        if status != HTTPStatus.NO_CONTENT:
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _answered(self) -> routes.Answer:
        document = self._body()
        parts = urlsplit(self.path)
        if self.headers["Authorization"] == f"Bearer {self.server.read_only_token}":
            if self.command != "GET":
                raise Refused(403, "forbidden", "insufficient permissions for this request")
        elif self.headers["Authorization"] != f"Bearer {self.server.token}":
            raise Refused(401, "unauthorized", "unable to authenticate")
        project = self.server.project
        if parts.path == TROUBLE and self.command == "PUT":
            with project.lock:
                project.trouble.order(document)
            return 200, {"stand_in": routes.WELCOME}
        path = parts.path.removeprefix(_VERSION)
        self.server.asked.append((self.command, path))
        fault = project.trouble.before(self.command, path)
        with project.lock:
            response = routes.answer(project, self.command, path, parse_qs(parts.query), document)
            # Copy under the lock, because other threads may change the resource.
            copied = None if response[1] is None else json.loads(json.dumps(response[1]))
        if fault is not None:
            fault.strike()
        return response[0], copied

    def _body(self) -> dict[str, Any]:
        length = int(self.headers["Content-Length"] or 0)
        if length > _LARGEST_BODY:
            self.close_connection = True
            raise Refused(413, "invalid_input", "the request is too large")
        text = self.rfile.read(length)
        try:
            document = json.loads(text) if text else {}
        except ValueError:
            document = None
        if not isinstance(document, dict):
            raise Refused(400, "json_error", "invalid JSON")
        return document

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class's signature
        """Suppress the access log. The server records requests instead."""
