"""Probes of kind ``dns``: one question to one server, over UDP or TCP, answered with at least one record."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

import dns.exception
import dns.flags
import dns.message
import dns.rcode

from drkit.drill.probes.doors import Door
from drkit.drill.probes.port import ANSWERED, Failed, Reply
from drkit.drill.probes.streams import StreamLine

if TYPE_CHECKING:
    from drkit.drill.probes.doors import Ways
    from drkit.drill.probes.streams import Stream
    from drkit.drill.probes.wanted import Dns

_LENGTH_BYTES = 2
"""Size of the length prefix of each message over TCP (RFC 1035, 4.2.2)."""


class DnsKind:
    """Client of ``dns`` probes: looks up one name on one server and expects at least one record.

    Over TCP, a server may close an idle connection at any time (RFC 7766, 6.2.3).
    """

    writes = False
    reopens = True

    def __init__(self, wanted: Dns, ways: Ways) -> None:
        self._wanted = wanted
        self._door = Door(wanted.server, ways)

    async def open(self) -> DnsOverTcp | DnsOverUdp:
        if self._wanted.tcp:
            return DnsOverTcp(await self._door.connect(), self._wanted)
        loop = asyncio.get_running_loop()
        _, connection = await loop.create_datagram_endpoint(
            lambda: DnsOverUdp(self._wanted), remote_addr=self._door.address()
        )
        return connection


class DnsOverTcp(StreamLine):
    """A TCP connection to a DNS server."""

    def __init__(self, stream: Stream, wanted: Dns) -> None:
        super().__init__(stream)
        self._wanted = wanted

    async def ask(self, row: int | None) -> Reply:  # noqa: ARG002 - required by the protocol
        query = _question(self._wanted)
        wire = query.to_wire()
        self._stream.write(len(wire).to_bytes(_LENGTH_BYTES, "big") + wire)
        await self._stream.need(_LENGTH_BYTES)
        size = int.from_bytes(self._stream.take(_LENGTH_BYTES), "big")
        await self._stream.need(size)
        return _judged(query, self._stream.take(size))


class DnsOverUdp(asyncio.DatagramProtocol):
    """A UDP socket connected to one DNS server."""

    in_doubt = False
    ended = False

    def __init__(self, wanted: Dns) -> None:
        self._wanted = wanted
        self._transport: asyncio.DatagramTransport | None = None
        self._waiting: asyncio.Future[bytes] | None = None
        self._identity = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # In Python 3.11, the transport does not inherit from DatagramTransport.
        self._transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, addr: object) -> None:  # noqa: ARG002 - the socket is connected
        """Accept the response to the current query and ignore late responses to earlier ones."""
        if self._waiting is not None and not self._waiting.done() and data[: len(self._identity)] == self._identity:
            self._waiting.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_exception(exc)

    async def ask(self, row: int | None) -> Reply:  # noqa: ARG002 - required by the protocol
        """Send the query once. A lost datagram counts as a failure."""
        assert self._transport is not None  # noqa: S101 - set by connection_made
        query = _question(self._wanted)
        wire = query.to_wire()
        self._identity = wire[:2]
        self._waiting = asyncio.get_running_loop().create_future()
        self._transport.sendto(wire)
        return _judged(query, await self._waiting)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _question(wanted: Dns) -> dns.message.QueryMessage:
    return dns.message.make_query(wanted.name, wanted.record)


def _judged(question: dns.message.Message, wire: bytes) -> Reply:
    """Raise ``RequestFailed`` unless the response matches the query and contains a record."""
    try:
        response = dns.message.from_wire(wire, ignore_trailing=True)
    except dns.exception.DNSException as error:
        raise Failed("invalid DNS") from error
    if not question.is_response(response):
        raise Failed("unexpected response")
    if response.rcode() != dns.rcode.NOERROR:
        raise Failed(dns.rcode.to_text(response.rcode()))
    if response.flags & dns.flags.TC:
        raise Failed("truncated")
    if not response.answer:
        raise Failed("no record")
    return ANSWERED
