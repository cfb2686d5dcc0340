"""A stand-in for the zones and DNS records of Cloudflare's API (https://developers.cloudflare.com/api/resources/dns/).

It lists zones, and lists, creates, overwrites and deletes records. It refuses every other request, and every filter.
``tests/contract/providers/test_cloudflare_stand_in.py`` checks it with Cloudflare's own library, which is generated
from the OpenAPI document. That document has no error codes: those here are the ones that users have reported.
"""

from __future__ import annotations

import json
import math
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import IPv4Address, IPv6Address
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

Document = dict[str, Any]

BANNER = "drkit-lab-stand-in-for-cloudflare"
"""The value of the ``Server`` header."""
AUTOMATIC_TTL = 1
RECORD_FIELDS = frozenset({"name", "type", "content", "ttl", "proxied", "comment", "tags", "settings", "priority"})
"""What a request may set."""

_VERSION = "/client/v4"
_TTL_RANGE = range(60, 86401)
_PROXIABLE_TYPES = frozenset({"A", "AAAA", "CNAME"})
_SHUTDOWN_POLL_SECONDS = 0.02


class _PageSizes(NamedTuple):
    default: int
    allowed: range


_ZONE_PAGES = _PageSizes(20, range(5, 51))
_RECORD_PAGES = _PageSizes(100, range(1, 5_000_001))


class Refusal(Exception):
    """An error response, with the HTTP status and Cloudflare's own code."""

    def __init__(self, status: int, code: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


@dataclass(frozen=True, kw_only=True)
class _Scope:
    zones: tuple[str, ...]
    read_only: bool

    def includes(self, zone: Document) -> bool:
        return not self.zones or zone["name"] in self.zones


class CloudflareStandIn(ThreadingHTTPServer):
    """An HTTP server for one account, on a free port."""

    daemon_threads = True

    def __init__(self, address: str = "127.0.0.1") -> None:
        super().__init__((address, 0), _Handler)

        self._lock = threading.RLock()
        self._scopes: dict[str, _Scope] = {}
        self._zones: dict[str, Document] = {}
        self._records: dict[str, dict[str, Document]] = {}
        """By the id of the zone, and then of the record."""

        self.token = self.add_token()
        """May edit the records of all zones."""
        self.changes: list[tuple[str, str]] = []
        """The requests that have changed a record, such as ``("PUT", "www.example.com")``."""
        self.before_request: Callable[[str], None] = lambda _method: None
        """Gets the method of each request. It may block, or raise ``Refusal``."""

    @property
    def endpoint(self) -> str:
        """The base URL for ``$CLOUDFLARE_BASE_URL``."""
        host, port = self.server_address[:2]
        return f"http://{host!s}:{port}{_VERSION}"

    @property
    def env(self) -> dict[str, str]:
        """The environment variables that lead a client here."""
        return {"CLOUDFLARE_BASE_URL": self.endpoint, "CLOUDFLARE_API_TOKEN": self.token}

    def add_token(self, *zones: str, read_only: bool = False) -> str:
        """Return a new token with the permission DNS for the named zones, or for all if none is named."""
        token = secrets.token_urlsafe(30)
        self._scopes[token] = _Scope(zones=zones, read_only=read_only)
        return token

    def add_zone(self, name: str) -> None:
        """Add an active zone without records."""
        zone_id = secrets.token_hex(16)
        with self._lock:
            self._records[zone_id] = {}
            self._zones[zone_id] = {
                "id": zone_id,
                "name": name,
                "status": "active",
                "type": "full",
                "account": {"name": BANNER},
                "owner": {"type": "user"},
                "plan": {"legacy_id": "free"},
                "meta": {},
                "development_mode": 0,
                "name_servers": ["ns1.stand-in.invalid", "ns2.stand-in.invalid"],
                "created_on": _now(),
                "modified_on": _now(),
            }

    def add_record(self, name: str, kind: str, content: str, **fields: object) -> None:
        """Add a record to the most specific zone of ``name``. ``fields`` are the API's, such as ``proxied``."""
        with self._lock:
            containing = [zone for zone in self._zones.values() if _is_in_zone(name, zone)]
            zone = max(containing, key=lambda zone: len(zone["name"]))
            self._store(zone, secrets.token_hex(16), {"name": name, "type": kind, "content": content, **fields})

    def records(self, name: str | None = None, kind: str | None = None) -> list[Document]:
        """Return the records as the API does: all, or those with this name and type."""
        with self._lock:
            stored = [record for records in self._records.values() for record in records.values()]

        return [record for record in stored if name in {None, record["name"]} and kind in {None, record["type"]}]

    def values(self, name: str, kind: str) -> list[str]:
        """Return the sorted contents of the records with this name and type."""
        return sorted(record["content"] for record in self.records(name, kind))

    def answer(self, method: str, url: str, authorization: str, body: Document) -> Document:
        """Return ``result``, and for a list also ``result_info``, or raise ``Refusal``."""
        self.before_request(method)

        scope = self._scopes.get(authorization.removeprefix("Bearer "))
        if scope is None or not authorization.startswith("Bearer "):
            raise Refusal(HTTPStatus.FORBIDDEN, 9109, "Invalid access token")

        address = urlsplit(url)
        query = dict(parse_qsl(address.query))

        with self._lock:
            match address.path.removeprefix(f"{_VERSION}/").split("/"):
                case ["zones"] if method == "GET":
                    visible = [zone for zone in self._zones.values() if scope.includes(zone)]
                    return _page(visible, query, _ZONE_PAGES)
                case ["zones", zone_id, "dns_records"] if method == "GET":
                    self._authorize(scope, zone_id, method)
                    return _page(list(self._records[zone_id].values()), query, _RECORD_PAGES)
                case ["zones", zone_id, "dns_records"] if method == "POST":
                    zone = self._authorize(scope, zone_id, method)
                    return self._change(method, zone, secrets.token_hex(16), body)
                case ["zones", zone_id, "dns_records", record_id] if method in {"PUT", "DELETE"}:
                    zone = self._authorize(scope, zone_id, method)
                    return self._change(method, zone, record_id, body)
                case _:
                    raise Refusal(HTTPStatus.FORBIDDEN, 9109, "Unauthorized to access requested resource")

    def _authorize(self, scope: _Scope, zone_id: str, method: str) -> Document:
        zone = self._zones.get(zone_id)
        is_forbidden_write = scope.read_only and method != "GET"
        if zone is None or not scope.includes(zone) or is_forbidden_write:
            raise Refusal(HTTPStatus.FORBIDDEN, 10000, "Authentication error")
        return zone

    def _change(self, method: str, zone: Document, record_id: str, body: Document) -> Document:
        records = self._records[zone["id"]]
        if method != "POST" and record_id not in records:
            raise Refusal(HTTPStatus.NOT_FOUND, 81044, "Record does not exist.")

        if method == "DELETE":
            self.changes.append((method, records.pop(record_id)["name"]))
            return {"result": {"id": record_id}}

        record = self._store(zone, record_id, body)
        self.changes.append((method, record["name"]))
        return {"result": record}

    def _store(self, zone: Document, record_id: str, body: Document) -> Document:
        """Create or overwrite a record. Fields that the body omits get their defaults."""
        records = self._records[zone["id"]]
        record = _parse_record(zone, body)

        for other in records.values():
            if other["name"] == record["name"] and other["id"] != record_id:
                _refuse_conflict(record, other)

        created_on = records.get(record_id, {}).get("created_on", _now())
        records[record_id] = {**record, "id": record_id, "meta": {}, "created_on": created_on, "modified_on": _now()}
        return records[record_id]


@contextmanager
def serve_cloudflare(address: str = "127.0.0.1") -> Iterator[CloudflareStandIn]:
    """Serve an account without zones from a background thread for the duration of the context."""
    with CloudflareStandIn(address) as stand_in:
        thread = threading.Thread(target=stand_in.serve_forever, args=(_SHUTDOWN_POLL_SECONDS,), daemon=True)
        thread.start()

        try:
            yield stand_in
        finally:
            stand_in.shutdown()
            thread.join()


def _parse_record(zone: Document, body: Document) -> Document:
    if not {"name", "type", "content"} <= body.keys() <= RECORD_FIELDS:
        raise Refusal(HTTPStatus.BAD_REQUEST, 9207, "Request body is invalid.")

    record = {"ttl": AUTOMATIC_TTL, "proxied": False, "comment": None, "tags": [], "settings": {}, **body}
    record["content"] = _parse_content(body["type"], body["content"])
    record["proxiable"] = body["type"] in _PROXIABLE_TYPES

    name = body["name"].rstrip(".").lower()
    record["name"] = name if _is_in_zone(name, zone) else f"{name}.{zone['name']}"

    if record["ttl"] != AUTOMATIC_TTL and record["ttl"] not in _TTL_RANGE:
        raise Refusal(HTTPStatus.BAD_REQUEST, 9021, "TTL must be between 60 and 86400 seconds, or 1 for Automatic.")

    if record["proxied"]:
        if not record["proxiable"]:
            raise Refusal(HTTPStatus.BAD_REQUEST, 9004, "This record type cannot be proxied.")
        record["ttl"] = AUTOMATIC_TTL

    return record


def _parse_content(kind: str, content: str) -> str:
    """Return the content as it is stored. Unlike Cloudflare, the stand-in proxies the lab's private addresses too."""
    try:
        if kind == "A":
            return str(IPv4Address(content))
        if kind == "AAAA":
            return str(IPv6Address(content))
    except ValueError as error:
        code = 9005 if kind == "A" else 9006
        raise Refusal(HTTPStatus.BAD_REQUEST, code, f"Content for {kind} record is invalid.") from error

    return content.rstrip(".").lower() if kind == "CNAME" else content


def _refuse_conflict(record: Document, other: Document) -> None:
    if (record["type"], record["content"]) == (other["type"], other["content"]):
        raise Refusal(HTTPStatus.BAD_REQUEST, 81058, "An identical record already exists.")
    if record["type"] == "CNAME" and other["proxiable"]:
        raise Refusal(HTTPStatus.BAD_REQUEST, 81053, "An A, AAAA, or CNAME record with that host already exists.")
    if other["type"] == "CNAME" and record["proxiable"]:
        raise Refusal(HTTPStatus.BAD_REQUEST, 81054, "A CNAME record with that host already exists.")


def _page(items: list[Document], query: dict[str, str], sizes: _PageSizes) -> Document:
    number = int(query.get("page", 1))
    size = int(query.get("per_page", sizes.default))
    has_filter = bool(query.keys() - {"page", "per_page"})
    if has_filter or number < 1 or size not in sizes.allowed:
        raise Refusal(HTTPStatus.BAD_REQUEST, 1001, f"the stand-in does not accept the query {query}")

    start = (number - 1) * size
    result = items[start : start + size]
    info = {
        "page": number,
        "per_page": size,
        "count": len(result),
        "total_count": len(items),
        "total_pages": math.ceil(len(items) / size),
    }
    return {"result": result, "result_info": info}


def _is_in_zone(name: str, zone: Document) -> bool:
    return f".{name}".endswith(f".{zone['name']}")


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


class _Handler(BaseHTTPRequestHandler):
    server: CloudflareStandIn
    timeout = 60

    def version_string(self) -> str:
        return BANNER

    def log_message(self, *_arguments: object) -> None:
        """Log nothing."""

    def _serve(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        request = json.loads(self.rfile.read(length) or "{}")

        status: int = HTTPStatus.OK
        try:
            answer = self.server.answer(self.command, self.path, self.headers.get("Authorization", ""), request)
        except Refusal as refusal:
            status = refusal.status
            answer = {"result": None, "errors": [{"code": refusal.code, "message": str(refusal)}]}

        body = json.dumps({"success": status == HTTPStatus.OK, "errors": [], "messages": [], **answer}).encode()

        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = _serve  # noqa: N815 - the names that http.server calls
