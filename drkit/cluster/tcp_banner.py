"""Checks of services that do not speak HTTP, such as mail: connect, and wait for an expected text."""

from __future__ import annotations

import socket
import ssl
import time
from contextlib import ExitStack
from urllib.parse import urlsplit

from drkit.config.health_section import HealthUrl

MAX_BANNER_BYTES = 64 * 1024
_SHOWN_BYTES = 80


class WrongBanner(OSError):
    """The service has answered, but not with the expected text."""


def proxy_header(source: tuple[str, int], destination: tuple[str, int]) -> bytes:
    """Return the first line of a connection in version 1 of the PROXY protocol (haproxy, doc/proxy-protocol.txt)."""
    family = "TCP6" if ":" in source[0] else "TCP4"
    return f"PROXY {family} {source[0]} {destination[0]} {source[1]} {destination[1]}\r\n".encode()


def require_banner(check: HealthUrl, address: str, seconds: float) -> None:
    """Connect to the check's port at ``address``, and read until the expected text. TLS is verified for its host.

    Raises:
        WrongBanner: other text has arrived.
        OSError: nothing has arrived. A load balancer accepts connections even if it has no target.
    """
    parts = urlsplit(check.url)
    deadline = time.monotonic() + seconds
    received = b""
    with ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection((address, parts.port or 0), timeout=seconds))
        if check.proxy_protocol:
            connection.sendall(proxy_header(connection.getsockname(), connection.getpeername()))
        if parts.scheme == "tls":
            context = ssl.create_default_context()
            connection = stack.enter_context(context.wrap_socket(connection, server_hostname=parts.hostname))
        connection.sendall(check.send.encode())
        try:
            while check.expect.encode() not in received:
                connection.settimeout(max(deadline - time.monotonic(), 0.001))
                if len(received) > MAX_BANNER_BYTES or not (block := connection.recv(4096)):
                    raise ConnectionError("the connection ended without a banner")
                received += block
        except OSError as error:
            if received:
                raise WrongBanner(f"answers {received[:_SHOWN_BYTES]!r}, expected {check.expect!r}") from error
            raise
