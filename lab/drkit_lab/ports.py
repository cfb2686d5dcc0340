"""Ports on loopback."""

from __future__ import annotations

import socket


def free_port() -> int:
    """Return a TCP port on loopback that is currently unused. It is not reserved, so another process may take it."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        _address, port = probe.getsockname()
        return int(port)
