"""Watch Kubernetes objects."""

from __future__ import annotations

import http.client
import json
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from drkit import __version__
from drkit.cluster.websocket import authority, cut, open_socket
from drkit.errors import KubeExpired, KubeRefused, KubeUnreachable

if TYPE_CHECKING:
    import socket
    from collections.abc import Iterator

    from drkit.cluster.kube import Object
    from drkit.cluster.transport import Connection, Limits

ERROR: Final = "ERROR"
_GONE: Final = 410
_OK: Final = 200
_BLOCK: Final = 256 * 1024
_LARGEST_LINE: Final = 16 * 1024 * 1024
"""Objects are at most about 2 MB."""
_LARGEST_REFUSAL: Final = 1024 * 1024


class Refusal(Exception):
    """An error response to a watch request."""

    def __init__(self, status: int, kind: str, body: bytes) -> None:
        super().__init__(status)
        self.status, self.kind, self.body = status, kind, body


class ObjectWatch:
    """A ``Watch`` over a streaming HTTP response."""

    def __init__(self, where: Connection, path: str, answer: http.client.HTTPResponse, opened: socket.socket) -> None:
        self._where, self._path, self._answer, self._opened = where, path, answer, opened

    def changes(self) -> Iterator[tuple[str, Object]]:
        for line in self._lines():
            try:
                event = json.loads(line)
                event_type, obj = event["type"], event["object"]
                if not isinstance(event_type, str) or not isinstance(obj, dict):
                    raise TypeError(event_type)  # noqa: TRY301 - handled like a missing key
            except (ValueError, RecursionError, KeyError, TypeError) as error:
                raise self._trouble("malformed event") from error
            if event_type == ERROR:
                raise self._ended(obj)
            yield event_type, obj

    def cut(self) -> None:
        cut(self._opened)

    def _lines(self) -> Iterator[bytes]:
        rest = b""
        while True:
            try:
                block = self._answer.read1(_BLOCK)
            except (OSError, http.client.HTTPException, ValueError) as error:
                raise self._trouble(str(error) or type(error).__name__) from error
            if not block:
                if rest.strip():
                    raise self._trouble("the connection was lost")
                return
            *lines, rest = (rest + block).split(b"\n")
            yield from (line for line in lines if line.strip())
            if len(rest) > _LARGEST_LINE:
                raise self._trouble("event exceeds the size limit")

    def _ended(self, status: Object) -> KubeRefused:
        code, reason = status.get("code"), str(status.get("message") or "no reason given")
        number = code if isinstance(code, int) else 0
        error_type = KubeExpired if number == _GONE else KubeRefused
        return error_type(number, f"the API at {authority(self._where)} ended the watch of {self._path}: {reason}", "", reason)

    def _trouble(self, said: str) -> KubeUnreachable:
        return unreachable(self._where, f"while watching {self._path}: {said}")


def unreachable(where: Connection, said: str) -> KubeUnreachable:
    return KubeUnreachable(f"the API at {authority(where)} is unreachable: {said}", "check the API server")


@contextmanager
def opened(where: Connection, path: str, version: str, limits: Limits) -> Iterator[ObjectWatch]:
    """Watch the collection at ``path`` from a resource version. ``limits`` apply only to opening the watch.

    Raises:
        KubeUnreachable: the connection failed.
        WatchRefused: the API server returned an error.
    """
    query = urlencode({"watch": "true", "resourceVersion": version})
    connection = http.client.HTTPConnection(where.host, where.port)
    try:
        try:
            sock = connection.sock = open_socket(where, limits.connect_seconds)
            sock.settimeout(limits.read_seconds)
            headers = {"Accept": "application/json", "User-Agent": f"drkit/{__version__}", "Host": authority(where)}
            connection.request("GET", f"{where.prefix}{path}?{query}", headers={**headers, **where.headers})
            response = connection.getresponse()
            if response.status != _OK:
                raise Refusal(response.status, response.headers.get("Content-Type", ""), response.read(_LARGEST_REFUSAL))
            sock.settimeout(None)
        except (OSError, http.client.HTTPException) as error:
            raise unreachable(where, str(error) or type(error).__name__) from error
        with response:
            yield ObjectWatch(where, path, response, sock)
    finally:
        connection.close()
