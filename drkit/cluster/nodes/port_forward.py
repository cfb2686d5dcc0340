"""Local port forwarding over SSH, like ``ssh -L``, which paramiko does not include."""

from __future__ import annotations

import errno
import logging
import os
import socket
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from paramiko import Channel

    from drkit.cluster.nodes.ssh_connection import SshConnection


_RELAY_BLOCK = 256 * 1024
_ACCEPT_RETRY_SECONDS = 0.1

_log = logging.getLogger(__name__)


@contextmanager
def forward_port(connection: SshConnection, target: tuple[str, int], *, private: bool) -> Iterator[int]:
    """Yield a port on 127.0.0.1 that is forwarded to ``target``, like ``ssh -L``, which paramiko does not offer.

    A ``private`` port refuses other local users. The port closes with the SSH connection, which lets callers
    distinguish a broken tunnel from a target that is down.
    """

    def accept() -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError as error:
                if error.errno in {errno.EINVAL, errno.EBADF}:  # the listener was shut down
                    return
                time.sleep(_ACCEPT_RETRY_SECONDS)
            else:
                threading.Thread(target=serve, args=(client,), name="relay", daemon=True).start()

    def serve(client: socket.socket) -> None:
        with client:
            try:
                if not private or _is_own_user(client):
                    _relay(client, connection.open_tcp(target))
            except OSError as error:
                _log.info("tunnel to %s:%d: %s", *target, error)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        thread = threading.Thread(target=accept, name="tunnel", daemon=True)
        thread.start()
        try:
            connection.attach(listener)
            yield port
        finally:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def _relay(client: socket.socket, channel: Channel) -> None:
    downstream = threading.Thread(target=_copy, args=(channel, client), name="relay", daemon=True)
    # No client of drkit half-closes. Waiting for a frozen target would cost a descriptor per abandoned probe request.
    with closing(channel):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        downstream.start()
        _copy(client, channel)
    downstream.join()


def _copy(source: socket.socket | Channel, sink: socket.socket | Channel) -> None:
    with suppress(OSError):
        while block := source.recv(_RELAY_BLOCK):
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
