"""The interface of probe clients, and the connections and errors that all of them share.

This code runs in the *prober*, the child process that sends requests during a drill to measure outages.

A ``ProbeClient`` knows one probe's target and opens a ``ProbeConnection``, which sends requests. A ``Dialer`` chooses
the address: the target's own, or the local end of an SSH tunnel that the prober's parent process keeps open.

There are two kinds of error. One of the target or the tunnel is a result, and is recorded with a short reason. A
``LocalProberError`` stops the prober, so that a problem of this machine is not recorded as an outage.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from drkit.availability.drill.record import FailureKind

if TYPE_CHECKING:
    from drkit.availability.drill.probes.prober_config import ProbeAddress


TLS_SHUTDOWN_SECONDS = 1.0
"""Timeout for the peer's TLS shutdown. asyncio's default is 30 seconds."""
_MAX_BUFFER_BYTES = 16 * 1024 * 1024
"""A connection with more unread data is aborted."""

Address = tuple[str, int]
"""A host and a port."""

_LOCAL_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EADDRNOTAVAIL})
"""Errors caused by the prober running out of file descriptors, memory or ports."""
_ERRNO_REASONS = {
    errno.ECONNREFUSED: "refused",
    errno.ECONNRESET: "reset",
    errno.EPIPE: "reset",
    errno.ECONNABORTED: "reset",
    errno.ETIMEDOUT: "timeout",
    errno.EHOSTUNREACH: "no route",
    errno.ENETUNREACH: "no route",
    errno.EHOSTDOWN: "no route",
    errno.ENETDOWN: "no route",
}
_MAX_REASON_LENGTH = 80


class RequestFailed(Exception):
    """A failed probe request, with a short reason such as ``refused`` or ``503``.

    The reason is only shown. The judge decides by ``kind``, which is None for an error that fits any cause.
    """

    def __init__(self, reason: str, kind: FailureKind | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.kind = kind


class LocalProberError(Exception):
    """A fatal error that lies with the prober and not with a target."""


@dataclass(frozen=True)
class ProbeReply:
    """The result of a successful request.

    Attributes:
        server: for SQL, the address of the PostgreSQL server that responded.
        timeline: for SQL, its timeline if it is a primary. Every promotion increments the timeline.
    """

    server: str = ""
    timeline: int | None = None


EMPTY_REPLY = ProbeReply()
"""The reply of all probes other than SQL."""


class ProbeConnection(Protocol):
    """A connection that carries one request at a time. Any call may be canceled."""

    @property
    def in_doubt(self) -> bool:
        """Whether the last request may have taken effect although no response arrived."""
        ...

    @property
    def ended(self) -> bool:
        """Whether the peer has closed the connection or announced that it will."""
        ...

    async def request(self, row: int | None) -> ProbeReply:
        """Send one request and wait for the complete response.

        Args:
            row: the row number, if the probe writes.

        Raises:
            RequestFailed, OSError, EOFError: the response is wrong or incomplete.
        """
        ...

    def close(self) -> None:
        """Close the connection immediately."""
        ...


class ProbeClient(Protocol):
    """A client for one probe's target."""

    @property
    def writes(self) -> bool:
        """Whether each request writes a row."""
        ...

    @property
    def reconnects(self) -> bool:
        """Whether real clients reconnect transparently when the peer closes an idle connection."""
        ...

    async def open(self) -> ProbeConnection:
        """Open a connection. Raises the same errors as ``ProbeConnection.request``."""
        ...


class ProbeStream(asyncio.Protocol):
    """A buffered TCP connection, with or without TLS. Created by ``Dialer.connect``.

    asyncio's own streams do not report a closed connection while unread data remains, which is exactly the case after a
    peer's final error message.

    Attributes:
        buffer: bytes received and not yet consumed.
        ended: whether the peer closed the connection or it broke.
    """

    def __init__(self) -> None:
        self.buffer = b""
        self.ended = False
        self._error: Exception | None = None
        self._transport: asyncio.Transport | None = None
        self._waiter: asyncio.Future[None] | None = None

    @property
    def transport(self) -> asyncio.Transport:
        assert self._transport is not None  # noqa: S101 - set before the stream is handed out
        return self._transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)  # noqa: S101 - guaranteed by asyncio
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        if len(self.buffer) > _MAX_BUFFER_BYTES:
            self.transport.abort()
        self._notify_waiter()

    def eof_received(self) -> None:
        self.ended = True
        self._notify_waiter()

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended = True
        self._error = exc
        self._notify_waiter()

    def _notify_waiter(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def write(self, data: bytes) -> None:
        """Send data. Errors surface on the next receive."""
        self.transport.write(data)

    async def receive(self) -> None:
        """Wait until more data arrives.

        Raises:
            EOFError: the peer closed the connection.
            OSError: the connection broke.
        """
        if not self.ended:
            size_before = len(self.buffer)
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

            # The wait also ends if the connection does.
            if len(self.buffer) > size_before:
                return

        raise self._error or EOFError

    async def receive_at_least(self, size: int) -> None:
        """Wait until the buffer holds ``size`` bytes. Raises the same errors as ``receive``."""
        while len(self.buffer) < size:
            await self.receive()

    def take(self, size: int | None = None) -> bytes:
        """Remove and return the first ``size`` bytes of the buffer, or all of it."""
        data = self.buffer if size is None else self.buffer[:size]
        self.buffer = self.buffer[len(data) :]
        return data

    def close(self) -> None:
        """Abort the connection and discard unsent data, so that a hanging peer ties up no resources."""
        self.transport.abort()


class StreamConnection:
    """Base class of probe connections over a stream whose requests have no side effects."""

    in_doubt = False

    def __init__(self, stream: ProbeStream) -> None:
        self._stream = stream

    @property
    def ended(self) -> bool:
        return self._stream.ended

    def close(self) -> None:
        self._stream.close()


def create_tls_context(authority: str = "") -> ssl.SSLContext:
    """Return a TLS context that verifies peers against ``authority`` (PEM) or the system trust store.

    Raises:
        ValueError: ``authority`` is not valid PEM.
    """
    try:
        context = ssl.create_default_context(cadata=authority or None)
    except ssl.SSLError as error:
        raise ValueError(f"the certificate authority is not valid PEM: {error.reason}") from error

    # Cluster CAs often omit the key identifiers that newer Python versions require.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def sanitize_reason(text: str) -> str:
    """Reduce text from a target to one short, printable line."""
    beginning = text[: 4 * _MAX_REASON_LENGTH]  # more than needed, because runs of white space shrink
    printable = "".join(char if char.isprintable() else " " for char in beginning)
    line = " ".join(printable.split())
    return line[:_MAX_REASON_LENGTH]


def failure_reason(error: BaseException) -> str:
    """Return a short reason for a failed request, such as ``refused``. An unexpected error is raised again.

    Raises:
        LocalProberError: the cause lies on this machine and not with the target.
    """
    if isinstance(error, RequestFailed):
        return error.reason
    if isinstance(error, EOFError):
        return "closed"

    # These are subclasses of OSError, so they must come before it.
    if isinstance(error, ssl.SSLCertVerificationError):
        return sanitize_reason(f"certificate: {error.verify_message}")
    if isinstance(error, ssl.SSLError):
        detail = getattr(error, "reason", None) or error
        return sanitize_reason(f"TLS: {detail}")
    if isinstance(error, TimeoutError):
        return "timeout"

    if isinstance(error, OSError):
        if error.errno in _LOCAL_ERRNOS:
            raise LocalProberError(f"the prober ran out of local resources: {error.strerror}") from error

        short_reason = _ERRNO_REASONS.get(error.errno or 0)
        return short_reason or sanitize_reason(error.strerror or str(error))

    raise error


def failure_kind(error: BaseException) -> FailureKind | None:
    """Return what the error of a request shows about its cause, or None if it fits any."""
    if isinstance(error, RequestFailed):
        return error.kind
    if isinstance(error, ssl.SSLCertVerificationError):
        return FailureKind.REJECTED
    return None


class TunnelAddresses:
    """The current local addresses of the tunnels. The parent process reopens tunnels that are reported broken.

    Args:
        addresses: by the tunnel's name; None while a tunnel is broken.
        on_broken: called with the name of a tunnel, once each time that it breaks.
    """

    def __init__(self, addresses: dict[str, Address | None], on_broken: Callable[[str], None]) -> None:
        self.addresses = addresses
        self._on_broken = on_broken

    def lookup(self, tunnel: str) -> Address:
        """Return the local address of a tunnel. Raises ``RequestFailed`` if the tunnel is broken."""
        address = self.addresses.get(tunnel)
        if address is None:
            raise RequestFailed("tunnel", FailureKind.TUNNEL)
        return address

    def mark_broken(self, tunnel: str, address: Address) -> None:
        """Report a tunnel to the parent as broken, unless its address has changed in the meantime."""
        if self.addresses.get(tunnel) == address:
            self.addresses[tunnel] = None
            self._on_broken(tunnel)


class Dialer:
    """A factory for connections to one target, directly or through a tunnel.

    Raises:
        LocalProberError: the host name cannot be resolved.
    """

    def __init__(self, target: ProbeAddress, tunnels: TunnelAddresses) -> None:
        self._tunnel = target.tunnel
        self._tunnels = tunnels

        # The name is resolved only once. Connections then use its addresses in turn.
        direct_addresses: Sequence[Address] = ()
        if not target.tunnel:
            direct_addresses = resolve_host(target.host, target.port)
        self._direct_addresses = itertools.cycle(direct_addresses)

    @contextmanager
    def attempt(self) -> Iterator[Address]:
        """Yield the address to connect to. Connect inside the context, so that a broken tunnel is noticed.

        Raises:
            RequestFailed: the tunnel is broken.
        """
        if not self._tunnel:
            yield next(self._direct_addresses)
            return

        address = self._tunnels.lookup(self._tunnel)
        try:
            yield address
        except ConnectionRefusedError as error:
            # The local end of a working tunnel accepts every connection, even if the target is down.
            self._tunnels.mark_broken(self._tunnel, address)
            raise RequestFailed("tunnel", FailureKind.TUNNEL) from error

    async def connect(self, context: ssl.SSLContext | None = None, server_name: str | None = None) -> ProbeStream:
        """Open a TCP connection, with TLS if ``context`` is given.

        Raises:
            RequestFailed: the tunnel is broken.
            OSError: the connection fails.
        """
        with self.attempt() as (host, port):
            _, stream = await asyncio.get_running_loop().create_connection(
                ProbeStream,
                host,
                port,
                ssl=context,
                server_hostname=server_name,
                ssl_shutdown_timeout=None if context is None else TLS_SHUTDOWN_SECONDS,
            )

        return stream


def resolve_host(host: str, port: int) -> Sequence[Address]:
    """Return a host's addresses in the address family that this machine prefers.

    Raises:
        LocalProberError: the host name cannot be resolved.
    """
    try:
        results = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
    except OSError as error:
        message = f"cannot resolve {host}: {error.strerror}; configure an address to connect to"
        raise LocalProberError(message) from error

    # getaddrinfo sorts its results by preference.
    preferred_family, *_ = results[0]

    addresses: list[Address] = []
    for family, _, _, _, socket_address in results:
        ip_address, resolved_port = socket_address[:2]  # IPv6 has two more fields
        address = (str(ip_address), int(resolved_port))
        if family == preferred_family and address not in addresses:
            addresses.append(address)

    return addresses
