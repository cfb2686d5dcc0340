"""A loopback port that only drkit's own user can use.

Every local user can connect to a port that ``ssh -L`` opens. So ssh listens on a Unix socket in a private directory,
and this relay offers it as a TCP port, which libpq needs for TLS.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

_BLOCK = 256 * 1024


@contextmanager
def private_port(target: Path) -> Iterator[int]:
    """Yield a port on 127.0.0.1 that relays only this user's connections to the Unix socket ``target``.

    Every local user can connect to a port that ``ssh -L`` opens. So ssh listens on a private Unix socket, and this
    relay offers that socket as a TCP port, which libpq needs for TLS.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=_accept, args=(listener, target), name="private port", daemon=True)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def _accept(listener: socket.socket, target: Path) -> None:
    with suppress(OSError):  # the listener was shut down
        while True:
            client, _ = listener.accept()
            threading.Thread(target=_relay, args=(client, target), name="relay", daemon=True).start()


def _relay(client: socket.socket, target: Path) -> None:
    with client, socket.socket(socket.AF_UNIX) as server, suppress(OSError):
        if not _is_own_user(client):
            return
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server.connect(str(target))
        upstream = threading.Thread(target=_copy, args=(client, server), name="relay", daemon=True)
        upstream.start()
        _copy(server, client)
        upstream.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while block := source.recv(_BLOCK):
            sink.sendall(block)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


def _is_own_user(client: socket.socket) -> bool:
    ends = (_kernel_address(*client.getpeername()), _kernel_address(*client.getsockname()))
    # The kernel may skip a row while other sockets come and go.
    for _ in range(3):
        for row in Path("/proc/net/tcp").read_text().splitlines()[1:]:
            _slot, local, remote, *_state, uid, _timeout, inode = row.split()[:10]
            if (local, remote) == ends:
                # A socket that its owner has closed is listed with uid 0 and no inode.
                return int(uid) == os.geteuid() and inode != "0"
    return False


def _kernel_address(host: str, port: int) -> str:
    return f"{int.from_bytes(socket.inet_aton(host), sys.byteorder):08X}:{port:04X}"
