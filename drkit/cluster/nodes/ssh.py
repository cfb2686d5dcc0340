"""Run programs on a node over SSH, and open tunnels through it."""

from __future__ import annotations

import errno
import logging
import os
import shlex
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.cluster.nodes.base import WatchedNode, WatchedProcess, watcher_command
from drkit.common import process
from drkit.common.errors import NodeUnreachable
from drkit.common.streams import widen_pipe, write_all
from drkit.config.sections import SshConfig

if TYPE_CHECKING:
    from paramiko import Channel

    from drkit.cluster.nodes.ssh_connection import SshConnection


CONNECT_SECONDS = 15
_BLOCK = 256 * 1024
_STATUS_LOST = -1


_RELAY_BLOCK = 256 * 1024
_ACCEPT_RETRY_SECONDS = 0.1

_log = logging.getLogger(__name__)


class SshNode(WatchedNode):
    """A node reached over SSH. It connects on first use and after a lost connection. Thread-safe."""

    def __init__(self, name: str, address: str, ssh: SshConfig) -> None:
        super().__init__(name)
        self._address = address
        self._ssh = ssh
        user = f"{ssh.user}@" if ssh.user else ""
        port = f":{ssh.port}" if ssh.port else ""
        self._label = f"node {name} ({user}{address}{port})"
        self._connect_lock = threading.Lock()
        self._session_lock = threading.Lock()
        self._connections: list[SshConnection] = []

    def close(self) -> None:
        """Disconnect, which ends all programs and tunnels."""
        for connection in self._connections:
            connection.close()

    @contextmanager
    def forward(self, host: str, port: int, *, private: bool = False) -> Iterator[tuple[str, int]]:
        with forward_port(self._connect(), (host, port), private=private) as local_port:
            yield "127.0.0.1", local_port

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> WatchedProcess:
        # The login shell splits this into arguments again, and "exec" replaces that shell.
        command = "exec " + shlex.join(watcher_command(argv, size=size, deadline=deadline))
        self._connect()
        child = _RemoteCommand(self._open_session, os.fsencode(command))
        return WatchedProcess(child, self.name, argv, self._lost_status_error)

    def _connect(self, *, avoid: Sequence[SshConnection] = ()) -> SshConnection:
        """Return an open connection that is not in ``avoid``, logging in if there is none."""
        from drkit.cluster.nodes.ssh_connection import SshConnection  # noqa: PLC0415 - paramiko is slow to import

        with self._connect_lock:
            self._connections = [connection for connection in self._connections if connection.is_open]
            for connection in self._connections:
                if connection not in avoid:
                    return connection
            connection = SshConnection(self._label, self._address, self._ssh, timeout=CONNECT_SECONDS)
            self._connections.append(connection)
            return connection

    def _open_session(self, killed: threading.Event) -> Channel:
        """Open a session, on a new connection if the others are at sshd's MaxSessions or predate a reboot."""
        with self._session_lock:
            existing = tuple(self._connections)
            for connection in existing:
                with suppress(ConnectionError):
                    return connection.open_session()
            if killed.is_set():
                raise ConnectionAbortedError
            return self._connect(avoid=existing).open_session()

    def _lost_status_error(self, stderr: str) -> NodeUnreachable:
        return NodeUnreachable(
            f"{self._label}: the connection broke, or no program could be run\n{process.tail(stderr)}",
            "check that the node is up, and that its user can log in and has a POSIX shell",
        )


class _RemoteCommand:
    """A ``WatcherChild`` whose pipes are copied from and to an SSH channel, which has no file descriptor.

    The session opens in a thread, so that the caller's deadline also holds if the node has just lost power.
    """

    def __init__(self, open_session: Callable[[threading.Event], Channel], command: bytes) -> None:
        self._input, self.stdin = _pipe()
        self.stdout, self._output = _pipe()
        self.stderr, self._errors = _pipe()
        widen_pipe(self._output.fileno())
        self._channel: Channel | None = None
        self._status = _STATUS_LOST
        self._killed = threading.Event()
        self._ended = threading.Event()
        threading.Thread(target=self._run, args=(open_session, command), name="ssh stdout", daemon=True).start()

    def poll(self) -> int | None:
        return self._status if self._ended.is_set() else None

    def wait(self, timeout: float) -> int:
        if not self._ended.wait(timeout):
            raise subprocess.TimeoutExpired("ssh", timeout)
        return self._status

    def kill(self) -> None:
        self._killed.set()
        self._ended.set()
        if self._channel is not None:
            self._channel.close()

    def _run(self, open_session: Callable[[threading.Event], Channel], command: bytes) -> None:
        try:
            with closing(open_session(self._killed)) as channel:
                self._channel = channel
                if self._killed.is_set() or self.stdin.closed:
                    raise ConnectionAbortedError  # noqa: TRY301 - a program must not start after its caller gave up
                channel.exec_command(command)
                self._status = self._copy_streams(channel)
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - the caller reports it as a lost status
            self._input.close()
            with suppress(OSError):
                self._errors.write(str(error).encode(errors="replace"))
        finally:
            self._errors.close()
            self._ended.set()
            self._output.close()

    def _copy_streams(self, channel: Channel) -> int:
        threading.Thread(target=self._send_input, args=(channel,), name="ssh stdin", daemon=True).start()
        errors = threading.Thread(
            target=_receive, args=(channel.recv_stderr, self._errors), name="ssh stderr", daemon=True
        )
        errors.start()
        _receive(channel.recv, self._output)
        errors.join()
        status = channel.recv_exit_status()
        # sshd may send the status before the last output. Only EOF proves that the output is complete.
        return status if channel.eof_received else _STATUS_LOST

    def _send_input(self, channel: Channel) -> None:
        with self._input, suppress(OSError):
            while block := self._input.read(_BLOCK):
                channel.sendall(block)
            channel.shutdown_write()


def _pipe() -> tuple[FileIO, FileIO]:
    reader, writer = os.pipe()
    return os.fdopen(reader, "rb", buffering=0), os.fdopen(writer, "wb", buffering=0)


def _receive(receive: Callable[[int], bytes], pipe: FileIO) -> None:
    with suppress(BrokenPipeError):
        while block := receive(_BLOCK):
            write_all(pipe.fileno(), memoryview(block))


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
    # No client of drkit half-closes. Waiting for a frozen target would cost a socket per abandoned probe request.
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
