"""Talk to the API server as the owner, and follow a collection without polling it."""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from drkit_lab.k3s.standin.api_clients import NodeApiClient, NodeApiError

Object = dict[str, Any]

_RECONNECT_SECONDS = 0.5
_REQUEST_SECONDS = 60.0
_IDLE_SECONDS = 10.0
"""A watch that is silent for this long starts again, because its network may have failed."""


class OwnersClient(NodeApiClient):
    """Keeps its connection, and writes as kubectl. Its base class writes as k3s, whose objects drkit leaves alone."""

    def __init__(self, server: str, authority: Path, stem: Path) -> None:
        super().__init__(server, authority, stem)
        self._context.check_hostname = False  # a certificate need not name the public address of its server
        self._lock = threading.Lock()
        self._connection = http.client.HTTPSConnection(
            self._host, self._port, timeout=_REQUEST_SECONDS, context=self._context
        )

    def _send(self, method: str, path: str, body: Object | None, content_type: str) -> bytes:
        payload = None if body is None else json.dumps(body)
        headers = {"Content-Type": content_type, "User-Agent": "kubectl"}

        with self._lock:
            try:
                status, content = self._exchange(method, path, payload, headers)
            except (OSError, http.client.HTTPException):  # the API server closes an idle connection
                self._connection.close()
                status, content = self._exchange_again(method, path, payload, headers)

        if status >= http.client.BAD_REQUEST:
            raise NodeApiError(f"{method} {path}: {status} {content.decode()}", status)
        return content

    def _exchange_again(
        self, method: str, path: str, payload: str | None, headers: dict[str, str]
    ) -> tuple[int, bytes]:
        try:
            return self._exchange(method, path, payload, headers)
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise NodeApiError(f"the API server at {self._host} is unreachable: {error}") from error

    def _exchange(self, method: str, path: str, payload: str | None, headers: dict[str, str]) -> tuple[int, bytes]:
        self._connection.request(method, path, payload, headers)
        response = self._connection.getresponse()

        return response.status, response.read()


def watch(api: NodeApiClient, path: str, reconnects: Callable[[], bool] = lambda: True) -> Iterator[tuple[str, Object]]:
    """Yield the type and the object of each change. Each new connection starts with the existing objects.

    Args:
        path: a collection, with the query ``watch=true``.
    """
    while reconnects():
        connection = http.client.HTTPSConnection(api._host, api._port, timeout=_IDLE_SECONDS, context=api._context)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            connection.request("GET", path)

            for line in connection.getresponse():
                change = json.loads(line)
                if change.get("type") in {"ADDED", "MODIFIED", "DELETED"}:
                    yield change["type"], change["object"]

        time.sleep(_RECONNECT_SECONDS)
