"""A restore against the stand-in for Hetzner's API, and a web site that plays a live cluster. Loopback only."""

from __future__ import annotations

import http.server
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from drkit_lab.hetzner_api.project_state import ReservedAddresses
from tests.support.hetzner.cutover import TOKEN
from tests.support.hetzner.hetzner_memory import MemoryBackend


class LoopbackMachines(MemoryBackend):
    """Machines whose public addresses are on loopback, so that a test can listen on them."""

    def reserve(self, name: str) -> ReservedAddresses:  # noqa: ARG002 - addresses are assigned in order
        """Return the next free addresses."""
        number = next(self._numbers)
        return ReservedAddresses(f"127.0.9.{number}", f"10.0.0.{number + 1}", f"2001:db8:0:{number:x}::/64")


@contextmanager
def project(directory: Path) -> Iterator[HetznerStandIn]:
    """Serve an empty Hetzner project. Connections to anything but loopback time out without sending a packet."""
    connect = socket.create_connection

    def loopback_only(address: tuple[str, int], *args: Any, **kwargs: Any) -> socket.socket:
        if not address[0].startswith("127."):
            raise TimeoutError
        return connect(address, *args, **kwargs)

    with pytest.MonkeyPatch.context() as patch, serve_api(LoopbackMachines(), TOKEN) as api:
        patch.setattr(socket, "create_connection", loopback_only)
        patch.chdir(directory)
        patch.setenv("XDG_STATE_HOME", str(directory / "state"))
        patch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
        patch.setenv("HCLOUD_ENDPOINT", api.endpoint)
        patch.setenv("HCLOUD_TOKEN", TOKEN)
        yield api


@contextmanager
def website(status: int = 200, address: str = "127.0.0.1") -> Iterator[str]:
    """Answer every request with ``status``, and yield the health URL."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(status)
            self.end_headers()

    with http.server.ThreadingHTTPServer((address, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://{address}:{server.server_address[1]}/health"
        finally:
            server.shutdown()
