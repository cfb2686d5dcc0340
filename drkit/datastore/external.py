"""Backup of external datastores, etcd and PostgreSQL, through a tunnel to a k3s server.

Both use the client certificate of k3s, whose key stays in memory. The etcd snapshot comes from the HTTP gateway
(``etcdserverpb.Maintenance/Snapshot``; Documentation/dev-guide/api_grpc_gateway.md), so the server needs no tools.
"""

from __future__ import annotations

import base64
import binascii
import http.client
import json
import os
import socket
import ssl
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from drkit.datastore.embedded import examined
from drkit.errors import SourceFailed
from drkit.sources.passing import working

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.cluster.node import Node
    from drkit.datastore.look import Seen
    from drkit.sources.passing import Passing

_ANSWER_SECONDS = 30.0
_LONGEST_LINE = 16 * 1024 * 1024
"""etcd sends chunks of a few tens of kilobytes."""
_OK = 200


@contextmanager
def snapshot(node: Node, seen: Seen) -> Iterator[Passing]:
    """Stream a snapshot from the first healthy etcd endpoint.

    Raises:
        SourceFailed: no endpoint is healthy.
    """
    failures = []
    with ExitStack() as stack:
        context = _context(node, seen)
        for endpoint in seen.settings.endpoint.split(","):
            try:
                with ExitStack() as attempt:
                    connection = attempt.enter_context(_connected(node, endpoint.strip(), context))
                    response = _asked(connection)
                    stack.enter_context(attempt.pop_all())
                break
            except (OSError, http.client.HTTPException, ValueError, SourceFailed) as error:
                failures.append(f"{_host(endpoint)}: {error}")
        else:
            raise SourceFailed("no etcd endpoint is healthy: " + "; ".join(failures), "check the etcd logs")

        def work(write: Callable[[bytes], None]) -> dict[str, Any]:
            return examined(_Blobs(response), write, -1, seen)

        with working(work, lambda: _cut(connection)) as stream:
            yield stream


def _host(endpoint: str) -> str:
    parts = urlsplit(endpoint)
    return f"{parts.hostname}:{parts.port or ''}"


def _context(node: Node, seen: Seen) -> ssl.SSLContext | None:
    """Return a context with the CA and client certificate of k3s, or None for plain HTTP."""
    settings = seen.settings
    if not settings.endpoint.startswith("https:"):
        return None
    context = ssl.create_default_context(cadata=_text(node, settings.cafile) if settings.cafile else None)
    # Certificates of a private CA often omit extensions that Python 3.13 requires by default.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if settings.certfile and settings.keyfile:
        pem = _text(node, settings.certfile) + "\n" + _text(node, settings.keyfile)
        memfd = os.memfd_create("client")
        try:
            os.write(memfd, pem.encode())
            context.load_cert_chain(f"/proc/self/fd/{memfd}")
        except ssl.SSLError as error:
            raise SourceFailed(f"{node.name}: {settings.certfile} and {settings.keyfile}: {error.reason}") from error
        finally:
            os.close(memfd)
    return context


def _text(node: Node, path: str) -> str:
    content = node.read(path)
    if content is None:
        raise SourceFailed(f"{node.name}: {path} not found, but the k3s datastore settings refer to it")
    return content.decode(errors="replace")


class _Connection(http.client.HTTPConnection):
    """An HTTP connection to ``host`` through a forwarded local port."""

    def __init__(self, host: str, way: tuple[str, int], context: ssl.SSLContext | None) -> None:
        super().__init__(host, timeout=_ANSWER_SECONDS)
        self._way, self._context = way, context

    def connect(self) -> None:
        plain = socket.create_connection(self._way, self.timeout)
        self.sock = plain if self._context is None else self._context.wrap_socket(plain, server_hostname=self.host)


@contextmanager
def _connected(node: Node, endpoint: str, context: ssl.SSLContext | None) -> Iterator[_Connection]:
    parts = urlsplit(endpoint)
    if parts.hostname is None:
        raise SourceFailed("not an address")
    port = parts.port or (443 if parts.scheme == "https" else 80)
    with node.forward(parts.hostname, port, private=True) as tunnel:
        connection = _Connection(parts.hostname, tunnel, context)
        try:
            yield connection
        finally:
            connection.close()


def _asked(connection: _Connection) -> http.client.HTTPResponse:
    connection.request("GET", "/health")
    health = connection.getresponse()
    body = health.read(_LONGEST_LINE).decode(errors="replace")
    if health.status != _OK or json.loads(body).get("health") not in {"true", True}:
        raise SourceFailed(f"etcd is not healthy: {body.strip()[:200]}")
    connection.request("POST", "/v3/maintenance/snapshot", body=b"{}", headers={"Content-Type": "application/json"})
    response = connection.getresponse()
    if response.status != _OK:
        raise SourceFailed(f"etcd refused a snapshot: {response.status} {response.read(1000).decode(errors='replace')}")
    return response


def _cut(connection: _Connection) -> None:
    """Unblock the thread that reads the response."""
    if connection.sock is not None:
        try:
            connection.sock.shutdown(socket.SHUT_RDWR)
        except OSError:  # already closed
            return


class _Blobs:
    """A decoder for response lines: ``{"result": {"remaining_bytes": "…", "blob": "<base64>"}}``."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self._response = response
        self._rest = b""
        self._remaining = -1

    def read(self, size: int) -> bytes:
        while not self._rest:
            try:
                line = self._response.readline(_LONGEST_LINE)
            except (OSError, http.client.HTTPException) as error:
                raise SourceFailed(f"etcd stopped in the middle of the snapshot: {error!r}") from error
            if not line:
                if self._remaining:
                    raise SourceFailed("etcd stopped in the middle of the snapshot")
                return b""
            self._rest = self._blob(line)
        block, self._rest = self._rest[:size], self._rest[size:]
        return block

    def _blob(self, line: bytes) -> bytes:
        try:
            document = json.loads(line)
            result = document["result"]
            self._remaining = int(result.get("remaining_bytes", 0))
            return base64.b64decode(result.get("blob", ""), validate=True)
        except (ValueError, KeyError, TypeError, AttributeError, binascii.Error) as error:
            raise SourceFailed(f"etcd did not send a snapshot: {line[:200].decode(errors='replace')}") from error
