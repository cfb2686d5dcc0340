"""A small read-only stub of the Hetzner Cloud API on loopback, with pagination, errors and record sets."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

from drkit.target.providers.hetzner.project import ProjectResources

TOKEN = "a-token-for-tests"
READ_ONLY_TOKEN = "a-token-that-only-reads"


class Api(ThreadingHTTPServer):
    """A server for one project, with token authentication."""

    def __init__(self, project: ProjectResources) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.project = project
        self.queued_errors: dict[str, list[tuple[int, str]]] = {}
        """Queued errors by path, one per request: the HTTP status and the API's error code."""
        self.request_counts: Counter[str] = Counter()

    @property
    def endpoint(self) -> str:
        """The endpoint URL for ``hcloud``."""
        return f"http://127.0.0.1:{self.server_port}/v1"


class _Handler(BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        parts = urlsplit(self.path)
        path = parts.path.removeprefix("/v1")
        self.server.request_counts[path] += 1
        if self.headers["Authorization"] not in {f"Bearer {TOKEN}", f"Bearer {READ_ONLY_TOKEN}"}:
            self._send_error(401, "unauthorized")
        elif self.server.queued_errors.get(path):
            self._send_error(*self.server.queued_errors[path].pop(0))
        else:
            self._send_page(path, {"page": 1} | {key: int(values[0]) for key, values in parse_qs(parts.query).items()})

    def do_POST(self) -> None:
        """Reject every request: as forbidden for the read-only token, otherwise as invalid."""
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if self.headers["Authorization"] == f"Bearer {READ_ONLY_TOKEN}":
            self._send_error(403, "forbidden")
        elif self.headers["Authorization"]:
            self._send_error(422, "invalid_input")
        else:
            self._send_error(401, "unauthorized")

    def _send_page(self, path: str, query: dict[str, int]) -> None:
        _, collection, *rest = path.split("/")
        listed: list[dict[str, Any]] = self.server.project[collection]
        key = collection
        if rest:
            zone_id, key, *_ = rest
            zone = next(item for item in listed if str(item["id"]) == zone_id)
            listed = zone["rrsets"]

        page = query["page"]
        size = query["per_page"]
        next_page = page + 1 if page * size < len(listed) else None
        items = [{name: value for name, value in item.items() if name != "rrsets"} for item in listed]
        pagination = {"page": page, "per_page": size, "next_page": next_page, "total_entries": len(listed)}
        self._send_json(200, {key: items[(page - 1) * size : page * size], "meta": {"pagination": pagination}})

    def _send_error(self, status: int, code: str) -> None:
        self._send_json(status, {"error": {"code": code, "message": f"refused: {code}", "details": {}}})

    def _send_json(self, status: int, document: dict[str, Any]) -> None:
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - named by the base class
        """Suppress the request log."""


@contextmanager
def serving(project: ProjectResources) -> Iterator[Api]:
    """Serve the API in a background thread."""
    with Api(project) as api:
        thread = threading.Thread(target=api.serve_forever, args=(0.02,), daemon=True)
        thread.start()
        try:
            yield api
        finally:
            api.shutdown()
            thread.join()
