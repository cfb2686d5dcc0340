"""Access a node with OpenSSH over one multiplexed connection, and open tunnels through it."""

from __future__ import annotations

import atexit
import os
import secrets
import shlex
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING

from drkit.cluster.nodes import remote_process
from drkit.cluster.nodes.remote_process import WatchedNode
from drkit.common import host_keys, process
from drkit.common.config.sections import VaultSsh
from drkit.common.errors import NodeUnreachable
from drkit.common.state import workspace

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.common.config.sections import SshConfig


CONNECT_SECONDS = 15
ALIVE_SECONDS = 10
ALIVE_COUNT = 3

UNKNOWN_KEY = "unknown"
CHANGED_KEY = "changed"
REFUSED = "refused"
NO_RESPONSE = "silent"

_MAX_SOCKET_PATH = 90
"""Unix socket paths are limited to 108 bytes, and ssh appends a temporary suffix."""
_SHORT_DIRECTORY = Path("/tmp")  # noqa: S108 - only the parent of a private directory
_READY_SECONDS = 2 * CONNECT_SECONDS
"""Includes jump hosts."""
_FORWARD_SECONDS = 15.0
_PORT_ATTEMPTS = 5

_BLOCK = 256 * 1024


def base_command(ssh: SshConfig) -> list[str]:
    """Return ssh with no config file, no prompts, strict host key checking and timeouts."""
    settings = [
        "BatchMode=yes",
        "StrictHostKeyChecking=yes",
        "UpdateHostKeys=no",
        f"ConnectTimeout={CONNECT_SECONDS}",
        f"ServerAliveInterval={ALIVE_SECONDS}",
        f"ServerAliveCountMax={ALIVE_COUNT}",
        "Compression=no",
        "ForwardAgent=no",
        "ForwardX11=no",
        "EscapeChar=none",
        "PermitLocalCommand=no",
        "RequestTTY=no",
        *host_keys.trust_options(ssh),
    ]
    argv = ["ssh", "-F", "none"]
    for option in settings:
        argv += ["-o", option]
    return argv


def connect_command(ssh: SshConfig, address: str) -> list[str]:
    """Return the ssh command line up to and including the host.

    Jump hosts use ``ProxyCommand``, because ``ProxyJump`` would ignore drkit's options for them.
    """
    base = base_command(ssh)
    proxy_options: list[str] = []
    for hop in ssh.jump.split(",") if ssh.jump else ():
        destination = hop if "://" in hop else f"ssh://{hop}"
        # ssh expands %h and %p to the next host and port, and %% to %.
        escaped = [word.replace("%", "%%") for word in (*base, *proxy_options)]
        proxy_command = shlex.join([*escaped, "-W", "[%h]:%p", "--", destination.replace("%", "%%")])
        proxy_options = ["-o", f"ProxyCommand={proxy_command}"]
    argv = [*base, *proxy_options]
    if ssh.port is not None:
        argv += ["-p", str(ssh.port)]
    if ssh.user is not None:
        argv += ["-l", ssh.user]
    return [*argv, "--", address]


def multiplexed_command(argv: Sequence[str], control_path: Path, *extra_options: str) -> list[str]:
    """Add a control socket and further options to an ssh command line."""
    return [argv[0], "-S", str(control_path), *extra_options, *argv[1:]]


def classify_ssh_error(stderr: str) -> str:
    """Return ``CHANGED_KEY``, ``UNKNOWN_KEY``, ``REFUSED``, ``NO_RESPONSE`` or an empty string."""
    if "REMOTE HOST IDENTIFICATION HAS CHANGED" in stderr:
        return CHANGED_KEY
    if "Host key verification failed" in stderr or "host key is known for" in stderr:
        return UNKNOWN_KEY
    if "Permission denied" in stderr or "Too many authentication failures" in stderr:
        return REFUSED
    network_errors = (
        "timed out",
        "Connection refused",
        "No route to host",
        "Network is unreachable",
        "Could not resolve",
    )
    return NO_RESPONSE if any(phrase in stderr for phrase in network_errors) else ""


class SshNode(WatchedNode):
    """A node reached over SSH. It connects on first use, and the caller must ``close`` it."""

    def __init__(self, name: str, address: str, ssh: SshConfig) -> None:
        super().__init__(name)
        self._address, self._ssh = address, ssh
        self._argv = connect_command(ssh, address)
        self._lock = threading.Lock()
        self._master: subprocess.Popen[bytes] | None = None
        self._master_stderr: process.TailReader | None = None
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
        ssh_argv = self._ensure_connected()
        unix_socket = self._control_path().with_name(secrets.token_hex(4)) if private else None
        tcp_port, spec = self._open_forward(ssh_argv, host, port, unix_socket)
        try:
            with nullcontext(tcp_port) if unix_socket is None else private_port(unix_socket) as local_port:
                yield "127.0.0.1", local_port
        finally:
            if self._socket is not None:  # otherwise the tunnel closed with the connection
                argv = multiplexed_command(ssh_argv, self._socket, "-O", "cancel", "-L", spec)
                process.run(argv, deadline=_FORWARD_SECONDS, env=process.clean_environment())

    def _open_forward(self, ssh_argv: Sequence[str], host: str, port: int, unix_socket: Path | None) -> tuple[int, str]:
        """Return the local port and the argument of ``ssh -L``."""
        stderr = ""
        for _ in range(_PORT_ATTEMPTS):
            with socket.create_server(("127.0.0.1", 0)) as probe:
                tcp_port = int(probe.getsockname()[1])
            local_end = unix_socket or f"127.0.0.1:{tcp_port}"
            spec = f"{local_end}:[{host}]:{port}"
            argv = multiplexed_command(ssh_argv, self._control_path(), "-O", "forward", "-L", spec)
            result = process.run(argv, deadline=_FORWARD_SECONDS, env=process.clean_environment())
            if result.status == 0:
                return tcp_port, spec
            stderr = result.stderr  # usually another process took the port
        raise NodeUnreachable(
            f"{self._label}: cannot open a tunnel to {host}:{port}\n{process.tail(stderr)}",
            "allow TCP forwarding on the node (sshd_config: AllowTcpForwarding local)",
        )

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> remote_process.WatchedProcess:
        ssh_argv = self._ensure_connected()
        # The login shell splits this into arguments again, and "exec" replaces that shell.
        remote = "exec " + shlex.join(remote_process.watcher_command(argv, size=size, deadline=deadline))
        child = process.spawn(
            [*multiplexed_command(ssh_argv, self._control_path()), remote],
            env=process.clean_environment(),
            stdin=subprocess.PIPE,
        )
        return remote_process.WatchedProcess(child, f"{self.name}: {argv[0]}", self._lost_status_error)

    def _control_path(self) -> Path:
        assert self._socket is not None  # noqa: S101 - set by _connect()
        return self._socket

    def _ensure_connected(self) -> list[str]:
        """Connect or reconnect if necessary, and return the ssh command line."""
        with self._lock:
            if self._master is None or self._master.poll() is not None:
                self._connect()
        return self._argv

    def _connect(self) -> None:
        if self._master is not None:
            process.stop(self._master)
            self._master = None
        if self._socket is None:
            self._socket = self._make_directory() / "ssh"
            atexit.register(self.close)
        self._socket.unlink(missing_ok=True)
        argv = multiplexed_command(self._argv, self._socket, "-M", "-N", "-o", "ExitOnForwardFailure=yes")
        master = process.spawn(argv, env=process.clean_environment(), stdout=subprocess.DEVNULL)
        assert master.stderr is not None  # noqa: S101 - spawn's default is a pipe
        stderr = process.TailReader(master.stderr)
        deadline = time.monotonic() + _READY_SECONDS
        while not self._socket.exists():
            if master.poll() is not None or time.monotonic() > deadline:
                timed_out = "" if master.poll() is not None else "timed out"
                process.stop(master)
                raise self._connect_error(f"{stderr.text()}\n{timed_out}")
            time.sleep(0.005)  # the control socket is ssh's only sign of readiness
        self._master, self._master_stderr = master, stderr

    def _make_directory(self) -> Path:
        directory = self._cleanup.enter_context(workspace(Path(gettempdir())))
        if len(str(directory / "ssh")) > _MAX_SOCKET_PATH:
            directory = self._cleanup.enter_context(workspace(_SHORT_DIRECTORY))
        return directory

    @property
    def _label(self) -> str:
        user = f"{self._ssh.user}@" if self._ssh.user else ""
        port = f":{self._ssh.port}" if self._ssh.port else ""
        return f"node {self.name} ({user}{self._address}{port})"

    def _lost_status_error(self, stderr: str) -> NodeUnreachable:
        if self._master is not None and self._master.poll() is not None and self._master_stderr is not None:
            stderr += self._master_stderr.text()
        return NodeUnreachable(
            f"{self._label}: the connection broke, or no program could be run\n{process.tail(stderr)}",
            "check that the node is up, and that its user can log in and has a POSIX shell",
        )

    def _connect_error(self, stderr: str) -> NodeUnreachable:
        kind = classify_ssh_error(stderr)
        if kind in {UNKNOWN_KEY, CHANGED_KEY}:
            return self._host_key_error(kind)
        if kind == REFUSED:
            problem = "rejected the SSH key"
            hint = "add the public key to the user's authorized_keys on the node, or change cluster.ssh (user, key)"
        elif kind == NO_RESPONSE:
            problem = "is unreachable"
            hint = "check that the node is up, and check its address, cluster.ssh.port and the firewall"
        else:
            problem, hint = "did not accept the SSH login", "try ssh by hand with the settings in cluster.ssh"
        return NodeUnreachable(f"{self._label} {problem}\n{process.tail(stderr)}", hint)

    def _host_key_error(self, kind: str) -> NodeUnreachable:
        url = f"ssh://{self._address}:{self._ssh.port or 22}"
        lines = [f"{self._label}: its host key {'has changed' if kind == CHANGED_KEY else 'is unknown'}"]
        lines += [f"  offered now: {key.fingerprint} ({key.kind})" for key in host_keys.scan_host_keys(url)]
        known_keys = host_keys.known_host_keys(url, VaultSsh(known_hosts=self._ssh.known_hosts))
        lines += [f"  known_hosts: {key.fingerprint} ({key.kind})" for key in known_keys]
        file = self._ssh.known_hosts or "~/.ssh/known_hosts"
        hint = f"compare the fingerprint with the one on the node's console; if they match, add the key to {file}"
        attack = "; a changed key can be an attack" if kind == CHANGED_KEY else ""
        return NodeUnreachable("\n".join(lines), hint + attack)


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
