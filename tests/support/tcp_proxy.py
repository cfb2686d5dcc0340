"""A loopback TCP proxy that drops connections mid-transfer."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_BLOCK = 65536


class CuttingProxy:
    """A proxy to port ``target`` that drops connections after ``limit`` bytes in total in one direction.

    Changing ``target`` affects only new connections.
    """

    def __init__(self, target: int, port: int = 0) -> None:
        self.target = target
        self._listener = socket.create_server(("127.0.0.1", port))
        _host, bound_port = self._listener.getsockname()
        self.port: int = bound_port

        self.limit: int | None = None
        self._forwarded = 0
        self._counts_upstream = True
        self._is_cut_once = False
        self.on_limit: Callable[[], object] | None = None
        """Called once instead of dropping the connection, which waits meanwhile."""
        self.cuts = 0

        threading.Thread(target=self._accept, daemon=True).start()

    def write_known_hosts(self, original: Path, directory: Path) -> Path:
        """Copy the target's known_hosts file into ``directory``, with the proxy's port, and return the copy."""
        copy = directory / "known_hosts_of_proxy"
        copy.write_text(original.read_text().replace(f"]:{self.target} ", f"]:{self.port} "))
        return copy

    def cut_after(self, limit: int, *, downstream: bool = False) -> None:
        """Drop connections after ``limit`` more bytes upstream, or downstream if requested."""
        self._forwarded = 0
        self._counts_upstream = not downstream
        self._is_cut_once = False
        self.limit = limit

    def cut_once_after(self, limit: int, *, downstream: bool = False) -> None:
        """Like ``cut_after``, but the next connection works."""
        self.cut_after(limit, downstream=downstream)
        self._is_cut_once = True

    @property
    def forwarded(self) -> int:
        """The bytes since ``cut_after``, in its direction."""
        return self._forwarded

    def heal(self) -> None:
        self.limit = None

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)  # otherwise the waiting accept() would keep the port open
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.create_connection(("127.0.0.1", self.target))
                threading.Thread(target=self._forward, args=(client, server, True), daemon=True).start()
                threading.Thread(target=self._forward, args=(server, client, False), daemon=True).start()

    def _forward(self, source: socket.socket, destination: socket.socket, upstream: bool) -> None:
        with suppress(OSError):
            while block := source.recv(_BLOCK):
                if upstream is self._counts_upstream:
                    self._forwarded += len(block)
                    is_at_limit = self.limit is not None and self._forwarded > self.limit

                    if is_at_limit and self.on_limit:
                        self.limit = None
                        self.on_limit()
                    elif is_at_limit:
                        self.cuts += 1
                        if self._is_cut_once:
                            self.heal()
                        break

                destination.sendall(block)

        for end in (source, destination):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


@contextmanager
def cutting_proxy(target: int, *, port: int = 0) -> Iterator[CuttingProxy]:
    proxy = CuttingProxy(target, port)
    try:
        yield proxy
    finally:
        proxy.close()
