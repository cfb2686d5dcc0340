"""Access a node with OpenSSH, over one multiplexed connection."""

from __future__ import annotations

import atexit
import secrets
import shlex
import socket
import subprocess
import threading
import time
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster import ssh_command, watched
from drkit.cluster.private_port import private_port
from drkit.cluster.watched_node import WatchedNode
from drkit.config.model import VaultSsh
from drkit.errors import NodeUnreachable
from drkit.vault import hostkeys
from drkit.workspace import workspace

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.config.model import Ssh

_LONGEST_SOCKET_PATH = 90
"""Unix socket paths are limited to 108 bytes, and ssh appends a temporary suffix."""
_SHORT_DIRECTORY = Path("/tmp")  # noqa: S108 - only the parent of a private directory
_READY_SECONDS = 2 * ssh_command.CONNECT_SECONDS
"""Includes jump hosts."""
_FORWARD_SECONDS = 15.0
_PORT_ATTEMPTS = 5


class SshNode(WatchedNode):
    """A node reached over SSH. It connects on first use, and the caller must ``close`` it."""

    def __init__(self, name: str, address: str, ssh: Ssh) -> None:
        super().__init__(name)
        self._address, self._ssh = address, ssh
        self._plain = ssh_command.connection(ssh, address)
        self._lock = threading.Lock()
        self._master: subprocess.Popen[bytes] | None = None
        self._said: process.TailReader | None = None
        self._socket: Path | None = None
        self._cleanup = ExitStack()

    def close(self) -> None:
        with self._lock:
            if self._master is not None:
                process.stop(self._master)
                self._master = None
            self._cleanup.close()
            self._socket = None

    @contextmanager
    def forward(self, host: str, port: int, *, private: bool = False) -> Iterator[tuple[str, int]]:
        ssh_argv = self._line()
        unix_socket = self._where().with_name(secrets.token_hex(4)) if private else None
        tcp_port, spec = self._open_forward(ssh_argv, host, port, unix_socket)
        try:
            with nullcontext(tcp_port) if unix_socket is None else private_port(unix_socket) as local_port:
                yield "127.0.0.1", local_port
        finally:
            if self._socket is not None:  # otherwise the tunnel closed with the connection
                argv = ssh_command.sharing(ssh_argv, self._socket, "-O", "cancel", "-L", spec)
                process.run(argv, deadline=_FORWARD_SECONDS, env=process.clean_environment())

    def _open_forward(self, line: Sequence[str], host: str, port: int, unix_socket: Path | None) -> tuple[int, str]:
        """Return the local port and the argument of ``ssh -L``."""
        stderr = ""
        for _ in range(_PORT_ATTEMPTS):
            with socket.create_server(("127.0.0.1", 0)) as probe:
                tcp_port = int(probe.getsockname()[1])
            local_end = unix_socket or f"127.0.0.1:{tcp_port}"
            spec = f"{local_end}:[{host}]:{port}"
            argv = ssh_command.sharing(line, self._where(), "-O", "forward", "-L", spec)
            result = process.run(argv, deadline=_FORWARD_SECONDS, env=process.clean_environment())
            if result.status == 0:
                return tcp_port, spec
            stderr = result.stderr  # usually another process took the port
        raise NodeUnreachable(
            f"{self._title}: cannot open a tunnel to {host}:{port}\n{process.tail(stderr)}",
            "allow TCP forwarding on the node (sshd_config: AllowTcpForwarding local)",
        )

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> watched.Running:
        ssh_argv = self._line()
        # The login shell splits this into arguments again, and "exec" replaces that shell.
        remote = "exec " + shlex.join(watched.command(argv, size=size, deadline=deadline))
        child = process.spawn(
            [*ssh_command.sharing(ssh_argv, self._where()), remote],
            env=process.clean_environment(),
            stdin=subprocess.PIPE,
        )
        return watched.Running(child, f"{self.name}: {argv[0]}", self._lost)

    def _where(self) -> Path:
        assert self._socket is not None  # noqa: S101 - set by _connect()
        return self._socket

    def _line(self) -> list[str]:
        """Connect or reconnect if necessary, and return the ssh command line."""
        with self._lock:
            if self._master is None or self._master.poll() is not None:
                self._connect()
        return self._plain

    def _connect(self) -> None:
        if self._master is not None:
            process.stop(self._master)
            self._master = None
        if self._socket is None:
            self._socket = self._make_directory() / "ssh"
            atexit.register(self.close)
        self._socket.unlink(missing_ok=True)
        argv = ssh_command.sharing(self._plain, self._socket, "-M", "-N", "-o", "ExitOnForwardFailure=yes")
        master = process.spawn(argv, env=process.clean_environment(), stdout=subprocess.DEVNULL)
        assert master.stderr is not None  # noqa: S101 - spawn's default is a pipe
        stderr = process.TailReader(master.stderr)
        deadline = time.monotonic() + _READY_SECONDS
        while not self._socket.exists():
            if master.poll() is not None or time.monotonic() > deadline:
                timed_out = "" if master.poll() is not None else "timed out"
                process.stop(master)
                raise self._unreachable(f"{stderr.text()}\n{timed_out}")
            time.sleep(0.005)  # the control socket is ssh's only sign of readiness
        self._master, self._said = master, stderr

    def _make_directory(self) -> Path:
        directory = self._cleanup.enter_context(workspace(Path(gettempdir())))
        if len(str(directory / "ssh")) > _LONGEST_SOCKET_PATH:
            directory = self._cleanup.enter_context(workspace(_SHORT_DIRECTORY))
        return directory

    @property
    def _title(self) -> str:
        user = f"{self._ssh.user}@" if self._ssh.user else ""
        port = f":{self._ssh.port}" if self._ssh.port else ""
        return f"node {self.name} ({user}{self._address}{port})"

    def _lost(self, said: str) -> NodeUnreachable:
        if self._master is not None and self._master.poll() is not None and self._said is not None:
            said += self._said.text()
        return NodeUnreachable(
            f"{self._title}: the connection broke, or no program could be run\n{process.tail(said)}",
            "check that the node is up, and that its user can log in and has a POSIX shell",
        )

    def _unreachable(self, said: str) -> NodeUnreachable:
        kind = ssh_command.meaning(said)
        if kind in {ssh_command.UNKNOWN_KEY, ssh_command.CHANGED_KEY}:
            return self._wrong_host_key(kind)
        if kind == ssh_command.REFUSED:
            problem = "rejected the SSH key"
            hint = "add the public key to the user's authorized_keys on the node, or change cluster.ssh (user, key)"
        elif kind == ssh_command.SILENT:
            problem = "is unreachable"
            hint = "check that the node is up, and check its address, cluster.ssh.port and the firewall"
        else:
            problem, hint = "did not accept the SSH login", "try ssh by hand with the settings in cluster.ssh"
        return NodeUnreachable(f"{self._title} {problem}\n{process.tail(said)}", hint)

    def _wrong_host_key(self, kind: str) -> NodeUnreachable:
        url = f"ssh://{self._address}:{self._ssh.port or 22}"
        lines = [f"{self._title}: its host key {'has changed' if kind == ssh_command.CHANGED_KEY else 'is unknown'}"]
        lines += [f"  offered now: {key.fingerprint} ({key.kind})" for key in hostkeys.offered(url)]
        known_keys = hostkeys.pinned(url, VaultSsh(known_hosts=self._ssh.known_hosts))
        lines += [f"  known_hosts: {key.fingerprint} ({key.kind})" for key in known_keys]
        file = self._ssh.known_hosts or "~/.ssh/known_hosts"
        hint = f"compare the fingerprint with the one on the node's console; if they match, add the key to {file}"
        attack = "; a changed key can be an attack" if kind == ssh_command.CHANGED_KEY else ""
        return NodeUnreachable("\n".join(lines), hint + attack)
