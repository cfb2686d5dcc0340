"""Run programs on a node over SSH, and open tunnels through it."""

from __future__ import annotations

import os
import shlex
import subprocess
import threading
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

from drkit.cluster.nodes.port_forward import forward_port
from drkit.cluster.nodes.remote_process import WatchedNode, WatchedProcess, watcher_command
from drkit.common import process
from drkit.common.errors import NodeUnreachable
from drkit.common.streams import widen_pipe, write_all

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from io import FileIO

    from paramiko import Channel

    from drkit.cluster.nodes.ssh_connection import SshConnection
    from drkit.common.config.sections import SshConfig


CONNECT_SECONDS = 15
_BLOCK = 256 * 1024
_STATUS_LOST = -1


class SshNode(WatchedNode):
    """A node reached over SSH. It connects on first use and after a lost connection. Thread-safe."""

    def __init__(self, name: str, address: str, ssh: SshConfig) -> None:
        super().__init__(name)
        self._address, self._ssh = address, ssh
        user = f"{ssh.user}@" if ssh.user else ""
        port = f":{ssh.port}" if ssh.port else ""
        self._label = f"node {name} ({user}{address}{port})"
        self._connect_lock, self._session_lock = threading.Lock(), threading.Lock()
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
    """A ``WatcherChild`` whose pipes are copied from and to an SSH channel, which has no readable descriptor.

    The session opens in a thread, so that the caller's deadline also holds if the node has just lost power.
    """

    def __init__(self, open_session: Callable[[threading.Event], Channel], command: bytes) -> None:
        self._input, self.stdin = _pipe()
        self.stdout, self._output = _pipe()
        self.stderr, self._errors = _pipe()
        widen_pipe(self._output.fileno())
        self._channel: Channel | None = None
        self._status = _STATUS_LOST
        self._killed, self._ended = threading.Event(), threading.Event()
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
