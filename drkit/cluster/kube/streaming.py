"""Long-lived connections to the API server that another thread can abort: WebSockets and watches.

Watch protocol: https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes
"""

from __future__ import annotations

import json
import logging
import os
import socket
import time
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, cast

from urllib3.exceptions import HTTPError

from drkit.cluster.kube.kubeconfig import UNAUTHORIZED_HINT
from drkit.cluster.kube.transport import keepalive_options, retry_delay
from drkit.common import process
from drkit.common.errors import KubeExpired, KubeRefused, KubeUnreachable, SourceFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

    from urllib3 import HTTPResponse
    from websockets.sync.client import ClientConnection

    from drkit.cluster.kube.api import Object
    from drkit.cluster.kube.transport import ApiEndpoint


PROTOCOLS = ("v5.channel.k8s.io", "v4.channel.k8s.io")
"""The supported exec subprotocols, in order of preference."""
_CONNECT_SECONDS = 15.0
_ATTEMPTS = 3
_TRANSIENT_STATUSES = frozenset({429, 500, 502, 503, 504})
_HINTS = {401: UNAUTHORIZED_HINT, 403: "grant access: kubectl apply -n NAMESPACE -f drkit/cluster/rbac-databases.yaml"}
_CLOSE_SECONDS = 1.0

_BLOCK: Final = 256 * 1024
_MAX_LINE_BYTES: Final = 16 * 1024 * 1024
"""Objects are at most about 2 MB."""

_log = logging.getLogger(__name__)


@contextmanager
def open_websocket(endpoint: ApiEndpoint, path: str) -> Iterator[ClientConnection]:
    """Open a WebSocket, with retries. A program that a failed attempt started exits when its stdin closes.

    Raises:
        KubeUnreachable: the API server is unreachable.
        KubeRefused: access was denied, or ``path`` does not exist.
    """
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            cleanup, websocket = _handshake(endpoint, path)
            break
        except SourceFailed as error:
            if attempt == _ATTEMPTS or not error.transient:
                raise
        process.pause(retry_delay(attempt, ""))
    else:
        raise AssertionError  # the loop breaks or raises
    with cleanup:
        yield websocket


def _handshake(endpoint: ApiEndpoint, path: str) -> tuple[ExitStack, ClientConnection]:
    from websockets.exceptions import InvalidStatus, WebSocketException  # noqa: PLC0415 - slow import
    from websockets.sync.client import connect  # noqa: PLC0415 - slow import
    from websockets.typing import Subprotocol  # noqa: PLC0415 - slow import

    with ExitStack() as stack:
        stack.callback(_log_websocket, endpoint, path, time.monotonic())
        try:
            sock = DeferredCloseSocket(open_socket(endpoint, _CONNECT_SECONDS))
            stack.callback(sock.release)
            opening = connect(
                # ws://, because the socket already does TLS.
                f"ws://{authority(endpoint)}{endpoint.prefix}{path}",
                sock=cast("socket.socket", sock),
                subprotocols=[Subprotocol(name) for name in PROTOCOLS],
                additional_headers=endpoint.headers,
                compression=None,
                proxy=None,
                open_timeout=_CONNECT_SECONDS,
                close_timeout=_CLOSE_SECONDS,
                # A slow reader also blocks pongs, so WebSocketProcess sends its own pings.
                ping_interval=None,
            )
            websocket = opening.__enter__()
            stack.callback(websocket.recv_events_thread.join)
            stack.callback(opening.__exit__, None, None, None)
        except InvalidStatus as error:
            raise _handshake_error(endpoint, error.response.status_code, error.response.body) from error
        except (OSError, WebSocketException) as error:
            raise KubeUnreachable(
                f"{authority(endpoint)} is unreachable: {error}", "check the API server, then run: drkit check"
            ) from error
        return stack.pop_all(), websocket


def _log_websocket(endpoint: ApiEndpoint, path: str, started: float) -> None:
    resource = path.partition("?")[0]  # the query holds scripts
    _log.info("WebSocket %s%s: closed after %.3f s", authority(endpoint), resource, time.monotonic() - started)


def open_socket(endpoint: ApiEndpoint, timeout: float) -> socket.socket:
    """Open a TCP connection with keepalive, and with TLS if the endpoint uses it.

    Raises:
        OSError: the connection failed or took more than ``timeout`` seconds.
    """
    plain = socket.create_connection((endpoint.host, endpoint.port), timeout=timeout)
    try:
        for option in keepalive_options():
            plain.setsockopt(*option)
        sock = endpoint.context.wrap_socket(plain, server_hostname=endpoint.server_name) if endpoint.context else plain
    except BaseException:
        plain.close()
        raise
    sock.settimeout(None)
    return sock


class DeferredCloseSocket:
    """A socket that keeps its file descriptor after ``close``, until ``release``.

    The websockets library closes a socket while its thread may still be reading. The next opened file would reuse the
    descriptor, and OpenSSL would write its 24-byte alert into that file.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def close(self) -> None:
        shutdown_socket(self._socket)

    def release(self) -> None:
        """Close the descriptor. No thread may be using it."""
        self._socket.close()


def shutdown_socket(sock: socket.socket) -> None:
    """Shut a connection down, so that readers get EOF. Thread-safe."""
    with suppress(OSError):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)  # below TLS, whose state the reader may be using


def authority(endpoint: ApiEndpoint) -> str:
    """Return ``host:port`` for use in a URL."""
    host = f"[{endpoint.host}]" if ":" in endpoint.host else endpoint.host
    return f"{host}:{endpoint.port}"


def _handshake_error(endpoint: ApiEndpoint, status: int, body: bytes | bytearray | None) -> KubeRefused:
    try:
        reason = str(json.loads(body or b"")["message"])
    except (ValueError, KeyError, TypeError):
        reason = (body or b"").decode(errors="replace")[:200]
    message = f"{authority(endpoint)}: exec failed: {status} {reason}"
    return KubeRefused(status, message, _HINTS.get(status, ""), transient=status in _TRANSIENT_STATUSES)


class ObjectWatch:
    """A ``Watch`` over a streaming response of the official client.

    ``kubernetes.watch.Watch`` cannot be aborted before it is iterated, and buffers events of any size.
    Protocol: https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes
    """

    def __init__(self, server: str, path: str, response: HTTPResponse) -> None:
        self._server, self._path, self._response = server, path, response
        # A duplicate, because urllib3 may close its socket while another thread aborts the watch.
        self._socket = socket.socket(fileno=os.dup(response.fileno()))

    def close(self) -> None:
        self._socket.close()

    def changes(self) -> Iterator[tuple[str, Object]]:
        for line in self._lines():
            try:
                event = json.loads(line)
                event_type, obj = event["type"], event["object"]
                if not isinstance(event_type, str) or not isinstance(obj, dict):
                    raise TypeError(event_type)  # noqa: TRY301 - handled like a missing key
            except (ValueError, RecursionError, KeyError, TypeError) as error:
                raise self._stream_error("malformed event") from error
            if event_type == "ERROR":
                raise self._status_error(obj)
            yield event_type, obj

    def abort(self) -> None:
        shutdown_socket(self._socket)

    def _lines(self) -> Iterator[bytes]:
        rest = b""
        while True:
            try:
                block = self._response.read1(_BLOCK)
            except (OSError, HTTPError, ValueError) as error:
                raise self._stream_error(str(error) or type(error).__name__) from error
            if not block:
                if rest.strip():
                    raise self._stream_error("the connection was lost")
                return
            *lines, rest = (rest + block).split(b"\n")
            yield from (line for line in lines if line.strip())
            if len(rest) > _MAX_LINE_BYTES:
                raise self._stream_error("event exceeds the size limit")

    def _status_error(self, status: Object) -> KubeRefused:
        code, reason = status.get("code"), str(status.get("message") or "no reason given")
        number = code if isinstance(code, int) else 0
        error_type = KubeExpired if number == HTTPStatus.GONE else KubeRefused
        return error_type(number, f"the API at {self._server} ended the watch of {self._path}: {reason}", "", reason)

    def _stream_error(self, reason: str) -> KubeUnreachable:
        return KubeUnreachable(
            f"the API at {self._server} is unreachable: while watching {self._path}: {reason}", "check the API server"
        )
