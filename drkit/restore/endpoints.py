"""Requests to health URLs: at a chosen address before DNS points there, or wherever users reach them now."""

from __future__ import annotations

import http.client
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Iterable

_SECONDS = 10.0
_WELL = range(200, 400)
_FAILURES = (OSError, http.client.HTTPException, ValueError)


class Endpoint(NamedTuple):
    """A URL and one of the addresses of its host."""

    url: str
    address: str

    def __str__(self) -> str:
        # User information and query may hold credentials.
        parts = urlsplit(self.url)
        return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path} at {self.address}"


def problem(url: str, address: str) -> str:
    """Request ``url`` from ``address`` and return the error, or an empty string for a 2xx or 3xx status.

    TLS is verified for the URL's host name.
    """
    try:
        status = _status(url, address)
    except _FAILURES as error:
        return f"{url} at {address}: {error!r}"
    return "" if status in _WELL else f"{url} at {address} answers {status}"


def answering(urls: Iterable[str]) -> tuple[Endpoint, ...]:
    """Return the endpoints at which a cluster answers users now, healthy or not.

    Statuses from 502 up do not count: load balancers and CDNs send them when the cluster behind them is gone.
    """
    with ThreadPoolExecutor(16, "health") as pool:
        candidates = [endpoint for resolved in pool.map(_resolve, urls) for endpoint in resolved]
        answers = pool.map(_answers, candidates)
        return tuple(endpoint for endpoint, answered in zip(candidates, answers, strict=True) if answered)


def _resolve(url: str) -> list[Endpoint]:
    try:
        records = socket.getaddrinfo(urlsplit(url).hostname, None, type=socket.SOCK_STREAM)
    except _FAILURES:
        return []
    return sorted({Endpoint(url, str(record[4][0])) for record in records})


def _answers(endpoint: Endpoint) -> bool:
    try:
        return _status(endpoint.url, endpoint.address) < http.client.BAD_GATEWAY
    except ssl.SSLCertVerificationError:
        return True  # a cluster with an expired certificate or a private CA is still running
    except _FAILURES:
        return False


def _status(url: str, address: str) -> int:
    parts = urlsplit(url)
    host, secure = parts.hostname or "", parts.scheme == "https"
    port = parts.port or (443 if secure else 80)
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    with closing(http.client.HTTPConnection(host, port, timeout=_SECONDS)) as connection:
        connection.sock = socket.create_connection((address, port), timeout=_SECONDS)
        if secure:
            connection.sock = ssl.create_default_context().wrap_socket(connection.sock, server_hostname=host)
        connection.request("GET", path, headers={"Host": parts.netloc.rpartition("@")[2], "Connection": "close"})
        return connection.getresponse().status
