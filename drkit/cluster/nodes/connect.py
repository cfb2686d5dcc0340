"""Connect to a node: directly if it is this machine, otherwise over SSH."""

from __future__ import annotations

import socket
import subprocess
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit.cluster.nodes.remote_process import WatchedNode, WatchedProcess, watcher_command
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.errors import NodeUnreachable

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.cluster.nodes.node import Node
    from drkit.common.config.sections import SshConfig


_PROBE_SECONDS = 3.0


def is_local_address(address: str) -> bool:
    """Return whether a host name or IP address belongs to this machine."""
    try:
        candidates = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False
    return any(_can_listen(family, sockaddr) for family, _, _, _, sockaddr in candidates)


def _can_listen(family: int, sockaddr: tuple[object, ...]) -> bool:
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(sockaddr)  # port 0 picks a free port
    except OSError:
        return False
    return True


class LocalNode(WatchedNode):
    """The node that drkit itself runs on."""

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> WatchedProcess:
        # The kernel kills drkit's direct children when drkit dies. Forking lets the watcher survive to clean up.
        command = ["setsid", "--fork", "--wait", *watcher_command(argv, size=size, deadline=deadline)]
        child = process.spawn(command, env=process.clean_environment(), stdin=subprocess.PIPE)
        return WatchedProcess(child, self.name, argv, self._lost_status_error)

    def _lost_status_error(self, stderr: str) -> NodeUnreachable:
        return NodeUnreachable(f"{self.name}: a program's exit status was lost\n{process.tail(stderr)}")

    @contextmanager
    def forward(self, host: str, port: int, *, private: bool = False) -> Iterator[tuple[str, int]]:  # noqa: ARG002 - opens no port
        yield host, port


def connect_node(name: str, address: str, ssh: SshConfig) -> Node:
    """Return a node that connects on first use."""
    # Behind a jump host, the address belongs to another network, even if this machine has the same one.
    return LocalNode(name) if not ssh.jump and is_local_address(address) else SshNode(name, address, ssh)


def is_port_open(host: str, port: int) -> bool:
    """Return whether a TCP connection succeeds."""
    try:
        with socket.create_connection((host, port), _PROBE_SECONDS):
            return True
    except OSError:
        return False
