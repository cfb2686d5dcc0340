"""Connect to a node: directly if it is this machine, otherwise over SSH."""

from __future__ import annotations

import socket
import subprocess
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster import watched
from drkit.cluster.watched_node import WatchedNode
from drkit.errors import NodeUnreachable

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


def is_here(address: str) -> bool:
    """Return whether a host name or IP address belongs to this machine."""
    try:
        candidates = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False
    return any(_can_listen(family, sockaddr) for family, _, _, _, sockaddr in candidates)


def _can_listen(family: int, where: tuple[object, ...]) -> bool:
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind(where)  # port 0 picks a free port
    except OSError:
        return False
    return True


class LocalNode(WatchedNode):
    """The node that drkit itself runs on."""

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> watched.Running:
        # The kernel kills drkit's direct children when drkit dies. Forking lets the watcher survive to clean up.
        command = ["setsid", "--fork", "--wait", *watched.command(argv, size=size, deadline=deadline)]
        child = process.spawn(command, env=process.clean_environment(), stdin=subprocess.PIPE)
        return watched.Running(child, f"{self.name}: {argv[0]}", self._lost)

    def _lost(self, said: str) -> NodeUnreachable:
        return NodeUnreachable(f"{self.name}: a program's exit status was lost\n{process.tail(said)}")

    @contextmanager
    def forward(self, host: str, port: int, *, private: bool = False) -> Iterator[tuple[str, int]]:  # noqa: ARG002 - opens no port
        yield host, port
