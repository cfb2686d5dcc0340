"""Ports on loopback."""

from __future__ import annotations

import secrets
import socket
from collections import deque
from contextlib import suppress

from drkit.common.errors import DrkitError

_PORTS = range(12000, 30000)
"""The kernel gives none of these to another socket by itself (``ip_local_port_range``), and none is a NodePort."""

_recent: deque[int] = deque(maxlen=100)


def free_port() -> int:
    """Return a random TCP port on loopback that is unused, and that no recent call has returned. It is not reserved."""
    for _ in _PORTS:
        port = secrets.choice(_PORTS)
        if port in _recent:
            continue

        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            _recent.append(port)
            return port

    raise DrkitError("no port on loopback is free")
