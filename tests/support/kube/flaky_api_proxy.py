"""A loopback proxy for a real API server that replaces selected responses with 410, 429 or 500."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.kube.transport import ApiEndpoint, HttpTransport
from drkit.common.clock import SystemClock

_REASONS = {410: "Expired", 429: "TooManyRequests", 500: "InternalError"}
_FORWARDED_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")
_SECONDS = 60.0


@dataclass
class InjectedError:
    """An HTTP error to return instead of the real response.

    Attributes:
        path: a regular expression that is searched for in the path and query.
        times: how many more requests get the error.
    """

    path: str
    status: int
    times: int


@dataclass
class FlakyApi:
    """The state of the proxy that ``kubeconfig`` points to."""

    kubeconfig: Path
    faults: list[InjectedError] = field(default_factory=list)
    injected: list[tuple[int, str]] = field(default_factory=list)
    """The status and path of each injected error."""

    def next_error(self, path: str) -> int:
        """Return the status to inject for ``path``, or 0 to forward the request."""
        for fault in self.faults:
            if fault.times > 0 and re.search(fault.path, path):
                fault.times -= 1
                self.injected.append((fault.status, path))
                return fault.status
        return 0


@contextmanager
def flaky_api(kubeconfig: Path, directory: Path) -> Iterator[FlakyApi]:
    """Run a proxy that uses the server and credentials of ``kubeconfig``."""
    upstream = HttpTransport(load_kubeconfig(kubeconfig), SystemClock()).connection()
    proxy = FlakyApi(directory / "stumbling.kubeconfig")

    with ThreadingHTTPServer(("127.0.0.1", 0), _handler(upstream, proxy)) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        proxy.kubeconfig.write_text(
            json.dumps(
                {
                    "apiVersion": "v1",
                    "kind": "Config",
                    "current-context": "it",
                    "contexts": [{"name": "it", "context": {"cluster": "it", "user": ""}}],
                    "clusters": [{"name": "it", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
                }
            )
        )

        yield proxy
        server.shutdown()


def _handler(upstream: ApiEndpoint, proxy: FlakyApi) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            status = proxy.next_error(self.path)
            if status:
                refusal = {"kind": "Status", "status": "Failure", "reason": _REASONS[status], "code": status}
                self._respond(status, [("Content-Type", "application/json")], json.dumps(refusal).encode())
                return

            connection = HTTPSConnection(upstream.host, upstream.port, timeout=_SECONDS, context=upstream.context)
            request_headers = {name: self.headers[name] for name in _FORWARDED_HEADERS if self.headers[name]}
            connection.request("GET", upstream.prefix + self.path, headers={**upstream.headers, **request_headers})
            response = connection.getresponse()

            names = ("Content-Type", "Content-Encoding")
            response_headers = [(name, value) for name in names if (value := response.headers[name])]
            self._respond(response.status, response_headers, response.read())
            connection.close()

        def _respond(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
            self.send_response(status)
            for name, value in headers:
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None: ...

    return Handler
