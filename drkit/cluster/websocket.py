"""Long-lived connections to the API server that another thread can abort: WebSockets and watches.

Watch protocol: https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes
"""

from __future__ import annotations

import json
import socket
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, cast

from drkit import process
from drkit.cluster.credentials import NOT_ACCEPTED
from drkit.cluster.transport import wait_before
from drkit.errors import KubeRefused, KubeUnreachable, SourceFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

    from websockets.sync.client import ClientConnection

    from drkit.cluster.transport import Connection

PROTOCOLS = ("v5.channel.k8s.io", "v4.channel.k8s.io")
"""The supported exec subprotocols, in order of preference."""
_CONNECT_SECONDS = 15.0
_ATTEMPTS = 3
_PASSING = frozenset({429, 500, 502, 503, 504})
_HINTS = {401: NOT_ACCEPTED, 403: "grant access: kubectl apply -n NAMESPACE -f drkit/cluster/rbac-databases.yaml"}
_CLOSE_SECONDS = 1.0
_SILENCE = {socket.TCP_KEEPIDLE: 15, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 6}
"""Drop an idle connection after 45 s without a keepalive reply.

Unacknowledged data is still retransmitted for about 15 minutes (tcp_retries2 in tcp(7)), so a database load survives a
network outage of several minutes.
"""


@contextmanager
def connected(where: Connection, address: str) -> Iterator[ClientConnection]:
    """Open a WebSocket, with retries. A program that a failed attempt started exits when its stdin closes.

    Raises:
        KubeUnreachable: the API server is unreachable.
        KubeRefused: access was denied, or ``path`` does not exist.
    """
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            cleanup, websocket = _handshake(where, address)
            break
        except SourceFailed as error:
            if attempt == _ATTEMPTS or not error.passes:
                raise
        process.pause(wait_before(attempt, ""))
    else:
        raise AssertionError  # the loop breaks or raises
    with cleanup:
        yield websocket


def _handshake(where: Connection, address: str) -> tuple[ExitStack, ClientConnection]:
    from websockets.exceptions import InvalidStatus, WebSocketException  # noqa: PLC0415 - slow import
    from websockets.sync.client import connect  # noqa: PLC0415 - slow import
    from websockets.typing import Subprotocol  # noqa: PLC0415 - slow import

    with ExitStack() as stack:
        try:
            sock = Held(open_socket(where, _CONNECT_SECONDS))
            stack.callback(sock.release)
            opening = connect(
                # ws://, because the socket already does TLS.
                f"ws://{authority(where)}{where.prefix}{address}",
                sock=cast("socket.socket", sock),
                subprotocols=[Subprotocol(name) for name in PROTOCOLS],
                additional_headers=where.headers,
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
            raise _refused(where, error.response.status_code, error.response.body) from error
        except (OSError, WebSocketException) as error:
            raise KubeUnreachable(
                f"{authority(where)} is unreachable: {error}", "check the API server, then run: drkit check"
            ) from error
        return stack.pop_all(), websocket


def open_socket(where: Connection, seconds: float) -> socket.socket:
    """Open a TCP connection with keepalive, and with TLS if the endpoint uses it.

    Raises:
        OSError: the connection failed or took more than ``timeout`` seconds.
    """
    plain = socket.create_connection((where.host, where.port), timeout=seconds)
    try:
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _SILENCE.items():
            plain.setsockopt(socket.IPPROTO_TCP, option, value)
        sock = where.context.wrap_socket(plain, server_hostname=where.server_name) if where.context else plain
    except BaseException:
        plain.close()
        raise
    sock.settimeout(None)
    return sock


class Held:
    """A socket that keeps its file descriptor after ``close``, until ``release``.

    The websockets library closes a socket while its thread may still be reading. The next opened file would reuse the
    descriptor, and OpenSSL would write its 24-byte alert into that file.
    """

    def __init__(self, real: socket.socket) -> None:
        self._real = real

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def close(self) -> None:
        cut(self._real)

    def release(self) -> None:
        """Close the descriptor. No thread may be using it."""
        self._real.close()


def cut(opened: socket.socket) -> None:
    """Shut a connection down, so that readers get EOF. Thread-safe."""
    with suppress(OSError):
        socket.socket.shutdown(opened, socket.SHUT_RDWR)  # below TLS, whose state the reader may be using


def authority(where: Connection) -> str:
    """Return ``host:port`` for use in a URL."""
    host = f"[{where.host}]" if ":" in where.host else where.host
    return f"{host}:{where.port}"


def _refused(where: Connection, status: int, body: bytes | bytearray | None) -> KubeRefused:
    try:
        reason = str(json.loads(body or b"")["message"])
    except (ValueError, KeyError, TypeError):
        reason = (body or b"").decode(errors="replace")[:200]
    message = f"{authority(where)}: exec failed: {status} {reason}"
    return KubeRefused(status, message, _HINTS.get(status, ""), passes=status in _PASSING)
