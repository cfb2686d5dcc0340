"""Checks of services that do not speak HTTP, such as mail: connect, and wait for an expected text.

That text is the *banner*, such as the ``220`` greeting of a mail server. It is set as ``expect`` for each ``tcp://`` or
``tls://`` health URL in drkit.yaml.
"""

from __future__ import annotations

import socket
import ssl
import time
from contextlib import ExitStack
from urllib.parse import urlsplit

from drkit.config.health_section import HealthUrl

MAX_BANNER_BYTES = 64 * 1024
_BLOCK_BYTES = 4096
_SHOWN_BYTES = 80
_MIN_TIMEOUT_SECONDS = 0.001
"""A timeout of zero would make the socket non-blocking."""


class WrongBanner(OSError):
    """The service has answered, but not with the expected text."""


def proxy_header(source: tuple[str, int], destination: tuple[str, int]) -> bytes:
    """Return the first line of a connection in version 1 of the PROXY protocol (haproxy, doc/proxy-protocol.txt)."""
    # The address of an IPv6 socket has two more fields.
    source_host, source_port = source[:2]
    destination_host, destination_port = destination[:2]

    family = "TCP6" if ":" in source_host else "TCP4"
    return f"PROXY {family} {source_host} {destination_host} {source_port} {destination_port}\r\n".encode()


def require_banner(check: HealthUrl, address: str, seconds: float) -> None:
    """Connect to the check's port at ``address``, and read until the expected text arrives.

    Connecting alone proves nothing, because a load balancer accepts connections even if it has no target.
    A TLS certificate is verified for the host in the check's URL, not for ``address``.

    Raises:
        WrongBanner: other text has arrived.
        OSError: nothing has arrived.
    """
    url = urlsplit(check.url)
    deadline = time.monotonic() + seconds

    with ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection((address, url.port or 0), timeout=seconds))
        if check.proxy_protocol:
            connection.sendall(proxy_header(connection.getsockname(), connection.getpeername()))

        if url.scheme == "tls":
            context = ssl.create_default_context()
            connection = stack.enter_context(context.wrap_socket(connection, server_hostname=url.hostname))

        connection.sendall(check.send.encode())
        _read_until(connection, check.expect, deadline)


def _read_until(connection: socket.socket, expected: str, deadline: float) -> None:
    """Read until the text arrives, or until the monotonic ``deadline``."""
    received = b""
    try:
        while expected.encode() not in received:
            connection.settimeout(max(deadline - time.monotonic(), _MIN_TIMEOUT_SECONDS))

            is_too_long = len(received) > MAX_BANNER_BYTES
            block = b"" if is_too_long else connection.recv(_BLOCK_BYTES)
            if not block:
                raise ConnectionError("the connection ended without a banner")
            received += block
    except OSError as error:  # includes a timeout, and the ConnectionError above
        if received:
            raise WrongBanner(f"answers {received[:_SHOWN_BYTES]!r}, expected {expected!r}") from error
        raise
