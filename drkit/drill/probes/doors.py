"""Where the prober connects to, and what a connection that fails is called."""

from __future__ import annotations

import asyncio
import errno
import itertools
import socket
import ssl
from typing import TYPE_CHECKING

from drkit.drill.probes.port import Failed, OwnTrouble
from drkit.drill.probes.streams import SHUTDOWN_SECONDS, Stream
from drkit.drill.record import TUNNEL

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from drkit.drill.probes.wanted import Place

Address = tuple[str, int]

_OWN = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EADDRNOTAVAIL})
"""Errors caused by the prober running out of file descriptors, memory or ports."""
_SAID = {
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
_LONGEST = 80


def plain(text: str) -> str:
    """Reduce text from a target to one short, printable line."""
    cleaned = "".join(char if char.isprintable() else " " for char in text[: 4 * _LONGEST])
    return " ".join(cleaned.split())[:_LONGEST]


def said(error: BaseException) -> str:
    """Return a short reason for a failed request.

    Raises:
        LocalProberError: the cause lies on this machine and not with the target.
    """
    if isinstance(error, Failed):
        return error.said
    if isinstance(error, ssl.SSLCertVerificationError):
        return plain(f"certificate: {error.verify_message}")
    if isinstance(error, ssl.SSLError):
        return plain(f"TLS: {getattr(error, 'reason', None) or error}")
    if isinstance(error, TimeoutError):
        return "timeout"
    if isinstance(error, EOFError):
        return "closed"
    if isinstance(error, OSError):
        if error.errno in _OWN:
            raise OwnTrouble(f"the prober ran out of local resources: {error.strerror}") from error
        return _SAID.get(error.errno or 0) or plain(error.strerror or str(error))
    raise error


class Ways:
    """The current local addresses of the tunnels. The parent reopens tunnels that are reported broken."""

    def __init__(self, now: dict[str, Address | None], tell: Callable[[str], None]) -> None:
        self.now, self._tell = now, tell

    def begin(self, way: str) -> Address:
        """Return the local address of a tunnel. Raises ``RequestFailed`` if the tunnel is broken."""
        address = self.now.get(way)
        if address is None:
            raise Failed(TUNNEL)
        return address

    def broken(self, way: str, where: Address) -> None:
        """Report a tunnel to the parent as broken, unless its address has changed in the meantime."""
        if self.now.get(way) == where:
            self.now[way] = None
            self._tell(way)


class Door:
    """A factory for connections to one target, directly or through a tunnel.

    Raises:
        LocalProberError: the host name cannot be resolved.
    """

    def __init__(self, place: Place, ways: Ways) -> None:
        self._way, self._ways = place.way, ways
        self._turns = itertools.cycle([] if place.way else resolved(place.host, place.port))

    def address(self) -> Address:
        """Return the address for the next request. Raises ``RequestFailed`` if the tunnel is broken."""
        return self._ways.begin(self._way) if self._way else next(self._turns)

    async def connect(self, context: ssl.SSLContext | None = None, server_name: str | None = None) -> Stream:
        """Open a TCP connection, with TLS if ``context`` is given.

        Raises:
            RequestFailed: the tunnel is broken.
            OSError: the connection fails.
        """
        address = self.address()
        try:
            _, stream = await asyncio.get_running_loop().create_connection(
                Stream,
                *address,
                ssl=context,
                server_hostname=server_name,
                ssl_shutdown_timeout=None if context is None else SHUTDOWN_SECONDS,
            )
        except ConnectionRefusedError as error:
            if not self._way:
                raise
            self._ways.broken(self._way, address)
            raise Failed(TUNNEL) from error
        return stream


def resolved(host: str, port: int) -> Sequence[Address]:
    """Return a host's addresses in the address family that this machine prefers.

    Raises:
        LocalProberError: the host name cannot be resolved.
    """
    try:
        results = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
    except OSError as error:
        raise OwnTrouble(f"cannot resolve {host}: {error.strerror}; configure an address to connect to") from error
    family = results[0][0]
    return list(dict.fromkeys((str(address[0]), int(address[1])) for kind, _, _, _, address in results if kind == family))
