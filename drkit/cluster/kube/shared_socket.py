"""A socket that one thread may read while others write to it or close it, as the websockets library does.

pod_exec.py gives it to that library for each program that it runs in a pod.
"""

from __future__ import annotations

import select
import socket
import ssl
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from drkit.cluster.kube.transport import shutdown_socket

_Result = TypeVar("_Result")
_RECHECK_MILLISECONDS = 500
"""The longest single wait. TLS can make a writer wait for incoming data, which the reader may consume first."""


class SharedSocket:
    """A blocking socket, with or without TLS, that is safe to use from several threads. The owner must ``release`` it.

    OpenSSL allows one thread at a time in a connection (openssl-threads(7)), and Python does not enforce that. A
    request that is sent while the reader handles a TLS 1.3 session ticket can get lost. The wrapped socket is
    therefore non-blocking. Each read or write holds a lock, and the waiting happens outside the lock.

    ``close`` keeps the file descriptor. Otherwise the next opened file would reuse it, and a reader that is still in
    OpenSSL would write a 24-byte alert into that file.
    """

    def __init__(self, sock: socket.socket) -> None:
        sock.settimeout(0)
        self._socket = sock
        self._lock = threading.Lock()
        self._timeout: float | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def recv(self, size: int) -> bytes:
        try:
            return self._retry(partial(self._socket.recv, size), select.POLLIN)
        except BrokenPipeError:
            # At the end of the data, OpenSSL tries to send an alert. Python 3.13 raises if that is no longer possible.
            return b""

    def sendall(self, data: bytes) -> None:
        unsent = memoryview(data)
        while unsent:
            sent_bytes = self._retry(partial(self._socket.send, unsent), select.POLLOUT)
            unsent = unsent[sent_bytes:]

    def shutdown(self, how: int) -> None:
        socket.socket.shutdown(self._socket, how)  # below TLS: SSLSocket.shutdown would switch decryption off

    def close(self) -> None:
        shutdown_socket(self._socket)

    def release(self) -> None:
        """Close the file descriptor. No thread may be reading from it."""
        with self._lock:
            self._socket.close()

    def _retry(self, operation: Callable[[], _Result], plain_event: int) -> _Result:
        """Repeat a non-blocking operation until it succeeds.

        Args:
            plain_event: what to wait for without TLS. With TLS, OpenSSL reports what it needs.
        """
        started = time.monotonic()
        while True:
            poll = select.poll()
            with self._lock:
                try:
                    return operation()
                except ssl.SSLWantReadError:
                    poll.register(self._socket, select.POLLIN)
                except ssl.SSLWantWriteError:
                    poll.register(self._socket, select.POLLOUT)
                except BlockingIOError:
                    poll.register(self._socket, plain_event)

            if self._timeout is not None and time.monotonic() - started >= self._timeout:
                raise TimeoutError("timed out")
            poll.poll(_RECHECK_MILLISECONDS)
