"""A TCP proxy on loopback that counts bytes, and can limit the rate of each connection."""

from __future__ import annotations

import socket
import threading
import time
from collections import Counter
from contextlib import suppress

SENT = "sent"
READ = "read"
_BLOCK_BYTES = 256 * 1024


class CountingProxy:
    """A proxy to the port ``target``.

    Attributes:
        rate: the bytes per second of each connection in each direction, or None for no limit.
    """

    def __init__(self, target: int) -> None:
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        _host, port = self._listener.getsockname()
        self.port: int = port
        self.rate: float | None = None
        self._counts = Counter[str]()
        self._lock = threading.Lock()

        threading.Thread(target=self._accept, daemon=True).start()

    def take_counts(self) -> Counter[str]:
        """Return the bytes that clients have ``SENT`` and ``READ`` since the previous call."""
        with self._lock:
            counts = self._counts
            self._counts = Counter()
        return counts

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)  # otherwise the waiting accept() would keep the port open
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _address = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, socket.create_connection(("127.0.0.1", self._target)) as server:
            responses = threading.Thread(target=self._forward, args=(server, client, READ), daemon=True)
            responses.start()
            self._forward(client, server, SENT)
            responses.join()

    def _forward(self, source: socket.socket, destination: socket.socket, direction: str) -> None:
        with suppress(OSError):
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while block := source.recv(_BLOCK_BYTES):
                with self._lock:
                    self._counts[direction] += len(block)
                if self.rate:
                    time.sleep(len(block) / self.rate)
                destination.sendall(block)

        with suppress(OSError):
            destination.shutdown(socket.SHUT_WR)
