"""Ways to what the outside does not reach: through nodes that the faults spare, kept up for as long as is asked."""

from __future__ import annotations

import threading
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Self

from drkit.errors import NodeUnreachable, SourceFailed
from drkit.process import DeadlineExceeded

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cluster.node import Node

Address = tuple[str, int]


class _Way:
    def __init__(self, nodes: Sequence[Node], host: str, port: int) -> None:
        self.nodes, self.host, self.port = nodes, host, port
        self.held = ExitStack()
        self.begins: Address | None = None

    def open(self) -> Address:
        """Open the tunnel through the first node that accepts the connection."""
        errors: list[str] = []
        for node in self.nodes:
            with ExitStack() as stack:
                try:
                    self.begins = stack.enter_context(node.forward(self.host, self.port))
                except (SourceFailed, DeadlineExceeded) as error:
                    errors.append(str(error))
                    continue
                self.held = stack.pop_all()
                return self.begins
        raise NodeUnreachable(
            "\n".join([f"cannot open a tunnel to {self.host}:{self.port}:", *errors]),
            "check cluster.servers and cluster.ssh with drkit check",
        )

    def close(self) -> None:
        self.begins = None
        with suppress(SourceFailed, DeadlineExceeded):  # usually broken already
            self.held.close()


class Ways:
    """Named SSH tunnels to targets that only the nodes can reach. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ways: dict[str, _Way] = {}

    def open(self, name: str, nodes: Sequence[Node], host: str, port: int) -> None:
        """Open a tunnel to ``host:port`` through the first of ``nodes`` that works.

        Raises:
            NodeUnreachable: no node can forward the port.
        """
        tunnel = _Way(nodes, host, port)
        tunnel.open()
        with self._lock:
            self._ways[name] = tunnel

    @property
    def now(self) -> dict[str, Address | None]:
        """The current local address of each tunnel."""
        with self._lock:
            return {name: tunnel.begins for name, tunnel in self._ways.items()}

    def reopen(self, name: str) -> Address:
        """Reopen a broken tunnel and return its local address. Raises ``NodeUnreachable``."""
        with self._lock:
            tunnel = self._ways.get(name)
            if tunnel is None:
                raise NodeUnreachable(f"the tunnel {name} was closed")
            tunnel.close()
            return tunnel.open()

    def close(self) -> None:
        with self._lock:
            for tunnel in self._ways.values():
                tunnel.close()
            self._ways.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
