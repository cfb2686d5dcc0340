"""Reach the API server through an SSH tunnel."""

from __future__ import annotations

import atexit
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.clock import SystemClock
from drkit.cluster import kubeconfig
from drkit.cluster.api import HttpApi
from drkit.cluster.k3s import KUBECONFIG, api_port
from drkit.cluster.reach import answers
from drkit.cluster.transport import LARGEST_BYTES, POLITE, Transport
from drkit.errors import ConfigurationError, KubeUnreachable, SourceFailed
from drkit.process import DeadlineExceeded

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.cluster.node import Node
    from drkit.cluster.transport import Answer, Connection, Limits


class Tunnel:
    """A thread-safe ``HttpTransport`` equivalent that tunnels through the first reachable server.

    The tunnel opens on first use and reopens if it breaks. It uses the server's admin kubeconfig, which stays in
    memory.
    """

    def __init__(self, servers: Sequence[Node], limits: Limits = POLITE) -> None:
        self._servers, self.limits = servers, limits
        self._lock = threading.Lock()
        self._cleanup = ExitStack()
        self._made: tuple[Transport, tuple[str, int]] | None = None
        """The transport and the tunnel's local address."""

    @property
    def server(self) -> str:
        return f"the API of {' or '.join(node.name for node in self._servers)}, through SSH"

    def connection(self) -> Connection:
        self._see_way()
        return self._transport().connection()

    def close(self) -> None:
        with self._lock:
            self._forget()

    def request(
        self,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str],
        body: bytes = b"",
        largest: int = LARGEST_BYTES,
        patient: bool = True,
    ) -> Answer:
        """Send a request, and repeat it once if the tunnel broke."""
        transport = self._transport()
        try:
            return transport.request(method, path, headers=headers, body=body, largest=largest, patient=patient)
        except KubeUnreachable:
            self._see_way()
            reopened = self._transport()
            if reopened is transport:
                raise
            return reopened.request(method, path, headers=headers, body=body, largest=largest, patient=patient)

    def _see_way(self) -> None:
        tunnel = self._made
        if tunnel is not None and not answers(*tunnel[1]):
            with self._lock:
                if self._made is tunnel:
                    self._forget()

    def _forget(self) -> None:
        self._made = None
        self._cleanup.close()

    def _transport(self) -> Transport:
        with self._lock:
            if self._made is None:
                self._made = self._open()
            return self._made[0]

    def _open(self) -> tuple[Transport, tuple[str, int]]:
        errors: list[str] = []
        for node in self._servers:
            try:
                return self._through(node)
            except ConfigurationError as error:
                raise KubeUnreachable(f"{node.name}: {error.message}", error.hint) from error
            except (SourceFailed, DeadlineExceeded) as error:
                errors.append(str(error))
        raise KubeUnreachable(
            "\n".join(["cannot reach the API through SSH on any server:", *errors]),
            "check cluster.servers and cluster.ssh, then run: drkit check",
        )

    def _through(self, node: Node) -> tuple[Transport, tuple[str, int]]:
        content = node.read(KUBECONFIG)
        if content is None:
            raise KubeUnreachable(f"{node.name}: {KUBECONFIG} not found; k3s writes it once the API server is up")
        with ExitStack() as stack:
            host, port = stack.enter_context(node.forward("127.0.0.1", api_port(content)))
            access = kubeconfig.parse(Path(KUBECONFIG), content, f"https://{host}:{port}")
            transport = Transport(access, SystemClock(), limits=self.limits)
            stack.callback(transport.close)
            # Exit handlers run in reverse order, so the tunnel closes before its SSH connection.
            atexit.register(self.close)
            stack.callback(atexit.unregister, self.close)
            self._cleanup = stack.pop_all()
        return transport, (host, port)


def connect(servers: Sequence[Node], limits: Limits = POLITE) -> HttpApi:
    """Return a client that opens an SSH tunnel to one of the servers on first use."""
    return HttpApi(Tunnel(servers, limits))
