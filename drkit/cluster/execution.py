"""Run programs in containers over a WebSocket: https://kubernetes.io/docs/reference/using-api/websockets/.

Each message starts with a channel number: 0 stdin, 1 stdout, 2 stderr, 3 exit status (JSON). Protocol version 5 adds
255, which closes a channel.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import threading
from collections import deque
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from drkit import process
from drkit.cluster.pod_watch import watched
from drkit.cluster.websocket import PROTOCOLS, connected
from drkit.errors import SourceFailed, StartAgain
from drkit.sources.passing import widen_pipe

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from websockets.sync.client import ClientConnection

    from drkit.cluster.transport import Connection

_INPUT, _OUTPUT, _ERRORS, _STATUS, _END = 0, 1, 2, 3, 255
_PING_SECONDS = 20.0
_BLOCK = 32 * 1024
_LARGEST_STATUS = 64 * 1024
_LARGEST_ERRORS = 64 * 1024
_ASKED = re.compile(r'\w+ "https?://([^/"]*)/exec/[^"]*"')
"""The exec URL in an error message, which contains the entire command line."""
# Errors seen with Kubernetes 1.34 while a node is down or has not restarted its containers yet.
_AWAY = re.compile(
    r"error sending request: |error dialing backend: "
    r"|unable to upgrade connection: (pod does not exist|container not found)"
)


@contextmanager
def execute(
    where: Connection, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False
) -> Iterator[PodExecution]:
    """Start a program in a container; see ``PodExecutor.execute``.

    Without ``stdin``, the program is wrapped by ``terminate_on_eof``, and its output is complete only if a marker
    follows.

    Raises:
        KubeUnreachable: the API server is unreachable.
        KubeRefused: access was denied, or the pod or container does not exist.
    """
    marker = "" if stdin else secrets.token_hex(16)
    command = list(argv) if stdin else watched(argv, marker)
    query = [("container", container), ("stdin", "true"), ("stdout", "true"), ("stderr", "true")]
    path = f"/api/v1/namespaces/{namespace}/pods/{pod}/exec"
    address = f"{path}?{urlencode([*query, *(('command', argument) for argument in command)])}"
    with ExitStack() as stack:
        connection = stack.enter_context(connected(where, address))
        running = PodExecution(connection, f"{argv[0]} in {namespace}/{pod}", marker.encode())
        stack.callback(running.close)
        yield running


class PodExecution:
    """A ``PodProcess`` whose output goes through a pipe, so that a slow reader applies backpressure."""

    def __init__(self, connected: ClientConnection, what: str, marker: bytes) -> None:
        self._connected, self._what = connected, what
        self._output = _Output(marker)
        self._errors: deque[bytes] = deque()
        self._errors_size = 0
        self._status = b""
        self._trouble = ""
        self._was_cut = False
        self._reading, write_fd = os.pipe()
        widen_pipe(write_fd)
        self._closed = threading.Event()
        self._pump = threading.Thread(target=self._receive, args=(write_fd,), name=what, daemon=True)
        self._pump.start()
        threading.Thread(target=self._keep_alive, name=f"{what}: alive", daemon=True).start()

    def fileno(self) -> int:
        return self._reading

    def write(self, data: bytes) -> None:
        view = memoryview(data)
        for offset in range(0, len(view), _BLOCK):
            self._send(bytes([_INPUT]) + view[offset : offset + _BLOCK])

    def end_input(self) -> None:
        if self._connected.subprotocol != PROTOCOLS[0]:
            raise SourceFailed(
                f"{self._what}: this API server does not support closing stdin",
                "upgrade to Kubernetes 1.30 or newer",
            )
        self._send(bytes([_END, _INPUT]))

    def finish(self) -> None:
        """Check the exit status. Call this after reading the output.

        Raises:
            StartAgain: the program succeeded but its output was truncated, which happens on busy nodes
                (github.com/kubernetes/kubernetes/issues/124571).
            SourceFailed: the program failed.
        """
        self._pump.join()
        result = Verdict(self._trouble, self._was_cut) if self._trouble else verdict(self._status)
        if not result.wrong and not self._output.whole:
            raise StartAgain(f"{self._what}: its output was truncated in transit")
        if result.wrong:
            stderr = process.tail(b"".join(self._errors).decode(errors="replace"))
            message = f"{self._what}: {result.wrong}" + (f"\n{stderr}" if stderr else "")
            raise SourceFailed(message, passes=result.passes)

    def cut(self) -> None:
        self._closed.set()
        # The library's close() waits for senders, which may be blocked on a node that lost power.
        self._connected.socket.close()

    def close(self) -> None:
        """Terminate the program and close its output."""
        os.close(self._reading)
        self.cut()
        self._pump.join()

    def _send(self, message: bytes) -> None:
        from websockets.exceptions import ConnectionClosed  # noqa: PLC0415 - slow import

        try:
            self._connected.send(message)
        except (ConnectionClosed, OSError) as error:
            raise SourceFailed(f"{self._what}: the connection was lost: {error}", passes=True) from error

    def _keep_alive(self) -> None:
        """Send pings, because load balancers and firewalls drop idle connections."""
        with suppress(Exception):  # the receiving thread reports a closed connection
            while not self._closed.wait(_PING_SECONDS):
                self._connected.ping()

    def _receive(self, writing: int) -> None:
        from websockets.exceptions import ConnectionClosed, ConnectionClosedOK  # noqa: PLC0415 - slow import

        try:
            with os.fdopen(writing, "wb", buffering=0) as pipe, suppress(ConnectionClosedOK):
                while not self._trouble:
                    self._take(self._connected.recv(), pipe.fileno())
        except ConnectionClosed as error:
            if not self._status:
                self._trouble, self._was_cut = f"the connection was lost: {error}", True
        except OSError as error:  # the reader closed the pipe
            self._trouble = f"cannot forward its output: {error.strerror}"

    def _take(self, message: str | bytes, pipe: int) -> None:
        if isinstance(message, str) or not message:
            self._trouble = "the API sent an invalid message"
            return
        channel, data = message[0], message[1:]
        if channel == _OUTPUT:
            _write(pipe, self._output.passed(data))
        elif channel == _ERRORS:
            self._errors.append(data)
            self._errors_size += len(data)
            while self._errors_size > _LARGEST_ERRORS:
                self._errors_size -= len(self._errors.popleft())
        elif channel == _STATUS and len(self._status) + len(data) <= _LARGEST_STATUS:
            self._status += data
        elif channel != _END:
            self._trouble = f"the API sent an invalid message on channel {channel}"


class _Output:
    """Removes the end marker from a program's output."""

    def __init__(self, marker: bytes) -> None:
        self._marker = marker
        self._held = b""

    def passed(self, data: bytes) -> bytes:
        """Return the bytes that cannot be part of the marker."""
        if not self._marker:
            return data
        buffered = self._held + data
        self._held = buffered[-len(self._marker) :]
        return buffered[: -len(self._marker)]

    @property
    def whole(self) -> bool:
        return self._held == self._marker


def _write(descriptor: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


class Verdict(NamedTuple):
    """The outcome of a program in a container."""

    wrong: str
    """Empty on success."""
    passes: bool = False
    """Whether the exit status was lost, or the node or container is temporarily unavailable."""


def verdict(status: bytes) -> Verdict:
    """Interpret the JSON ``Status`` that ends an exec stream."""
    if not status:
        return Verdict("its exit status never arrived", passes=True)
    try:
        document: dict[str, Any] = json.loads(status)
        if document["status"] == "Success":
            return Verdict("")
        causes = (document.get("details") or {}).get("causes") or []
        codes = [cause["message"] for cause in causes if cause.get("reason") == "ExitCode"]
        if codes:
            return Verdict(f"it ended with status {codes[0]}")
        message = _ASKED.sub(r"\1", str(document.get("message")))
        return Verdict(f"it failed: {message}", _AWAY.search(message) is not None)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return Verdict("its exit status is malformed")
